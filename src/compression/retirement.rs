//! Decides when the newest dictionary is replaced by an empty one, so that it can be dropped.

use super::dictionary_format::may_contain_secrets;
use crate::proto::command::Revision;
use crate::proto::compression::DICTIONARIES_MAX;
use crate::store::{DictionarySet, Reader};

/// The number of the newest dictionary, and the revision at which this node first saw it.
#[derive(Default)]
pub struct Retirement(Option<(u8, Revision)>);

impl Retirement {
    /// Whether the newest dictionary may contain secrets, or has outlived all its values. A new
    /// dictionary has no values yet, so it is kept until later revisions have been compacted.
    pub fn is_due(&mut self, reader: &Reader, used: DictionarySet) -> bool {
        let Some((number, content)) = reader.dictionaries().newest() else { return false };
        self.0.take_if(|(known, _)| *known != number);
        let (_, since) = *self.0.get_or_insert((number, reader.revision()));
        let is_unused = !content.is_empty() && !used.contains(number) && reader.oldest() > since;
        (is_unused || may_contain_secrets(content)) && usize::from(number) + 1 < DICTIONARIES_MAX
    }
}

//! Decides when the newest dictionary is replaced by an empty one, so that it can be dropped.

use super::dictionary_format::may_contain_secrets;
use crate::proto::command::Revision;
use crate::proto::compression::DICTIONARIES_MAX;
use crate::store::{DictionarySet, Reader};

/// What this node has seen since the newest dictionary was added.
#[derive(Default)]
pub struct Retirement(Option<Lifetime>);

struct Lifetime {
    number: u8,
    since: Revision,
    keys_max: u64,
    /// A revision at which the store had lost many of `keys_max`.
    shrunk_at: Option<Revision>,
}

impl Retirement {
    /// Whether the newest dictionary may contain secrets, has outlived all its values, or may have
    /// been trained on the values of a large delete that has left the history. A new dictionary has
    /// no values yet, so it is kept until later revisions have been compacted.
    pub fn is_due(&mut self, reader: &Reader, used: DictionarySet, keys: u64) -> bool {
        let Some((number, content)) = reader.dictionaries().newest() else { return false };
        self.0.take_if(|known| known.number != number);
        let first = Lifetime { number, since: reader.revision(), keys_max: 0, shrunk_at: None };
        let lifetime = self.0.get_or_insert(first);
        lifetime.keys_max = lifetime.keys_max.max(keys);
        if lifetime.keys_max - keys >= (lifetime.keys_max / 8).max(DELETED_KEYS_MIN) {
            lifetime.shrunk_at.get_or_insert(reader.revision());
        }

        let is_unused = !used.contains(number) && reader.oldest() > lifetime.since;
        let is_outdated = lifetime.shrunk_at.is_some_and(|at| reader.oldest() >= at);
        let is_due = is_unused || is_outdated || may_contain_secrets(content);
        is_due && !content.is_empty() && usize::from(number) + 1 < DICTIONARIES_MAX
    }
}

/// A dictionary holds only what occurs in the values of at least this many keys.
const DELETED_KEYS_MIN: u64 = 16;

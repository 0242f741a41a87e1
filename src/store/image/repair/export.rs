//! Produces the response to a peer's request for the keys of a corrupt shard.

use std::ops::Bound;

use crate::proto::command::Revision;
use crate::proto::compression::Compression;
use crate::proto::peer::{FETCH_BYTES_MAX, FetchKeys, FetchedKeys, KeyVersion};
use crate::store::keys::change_log::{ChangeId, Entry};
use crate::store::keys::versions::{Version, VersionHeader};
use crate::store::{Range, Reader, Value};

/// The key versions to send to a peer. The transfer is slow, so only the shards that overlap the
/// requested keys are kept alive.
pub struct Export {
    reader: Reader,
    /// The keys and revisions to send. `newest` is before `oldest` if the keys did not change in
    /// between.
    sent: FetchKeys,
    /// Whether the keys end before the requested range does.
    is_prefix: bool,
}

impl std::fmt::Debug for Export {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Export of {:?}", self.sent)
    }
}

impl Reader {
    /// The response to `want`, or `None` if this store does not have the requested revision.
    pub fn export(self, want: &FetchKeys) -> Option<Export> {
        if want.is_for_value() {
            let latest = self.revision();
            return self.export_value(want, latest);
        }
        Export::new(self, want, want.before.as_deref(), Revision(want.newest))
    }

    /// Exports one key at the revision up to `latest` that is nearest to the requested one.
    pub(super) fn export_value(self, want: &FetchKeys, latest: Revision) -> Option<Export> {
        let at = want.newest.max(self.retained_from().0).min(latest.0);
        let want = FetchKeys { oldest: at, newest: at, ..want.clone() };
        Export::new(self, &want, want.before.as_deref(), Revision(at))
    }
}

impl Export {
    /// Exports the requested keys below `before`, which do not change after the revision `until`.
    pub(super) fn new(
        reader: Reader,
        want: &FetchKeys,
        before: Option<&[u8]>,
        until: Revision,
    ) -> Option<Export> {
        let reader = reader.narrow(&want.from, before);
        if !(reader.retained_from()..=reader.revision()).contains(&until) {
            return None;
        }
        let sent = FetchKeys {
            from: want.from.clone(),
            before: before.map(<[u8]>::to_vec),
            oldest: want.oldest.max(reader.retained_from().0),
            newest: until.0,
        };
        Some(Export { reader, is_prefix: sent.before != want.before, sent })
    }

    /// Whether the response covers only the start of the requested range.
    pub fn is_prefix(&self) -> bool {
        self.is_prefix
    }

    pub fn is_one_key(&self) -> bool {
        self.sent.is_for_value()
    }

    /// Streams the response, stopping early if `send` returns false.
    pub fn send(self, mut send: impl FnMut(&FetchedKeys<'_>) -> bool) {
        let oldest = self.sent.oldest;
        let mut is_open = send(&match self.sent.before.as_deref().filter(|_| self.is_prefix) {
            Some(before) => FetchedKeys::StartPrefix { oldest, before },
            None => FetchedKeys::Start { oldest },
        });
        let mut versions = self.versions().peekable();
        while is_open && versions.peek().is_some() {
            let mut bytes = 0;
            let page = std::iter::from_fn(|| {
                let size =
                    |(version, value): &StoredVersion<'_>| version.bytes() + value.stored_len();
                let next =
                    versions.next_if(|next| bytes == 0 || bytes + size(next) <= FETCH_BYTES_MAX);
                next.inspect(|next| bytes += size(next))
            });
            let page: Vec<_> = page.collect();
            let values: Result<Vec<_>, _> = page.iter().map(|(_, value)| value.stored()).collect();
            let Ok(values) = values else {
                send(&FetchedKeys::Unavailable);
                return;
            };
            let page = page.iter().zip(&values).map(|((version, value), stored)| {
                (
                    KeyVersion { value: version.value.and(Some(&**stored)), ..*version },
                    value.compression(),
                )
            });
            is_open = send(&page_message(page.collect()));
        }
        if is_open {
            send(&FetchedKeys::End);
        }
    }

    /// The key versions to send: earlier ones still current at `oldest`, then all changes from it.
    fn versions(&self) -> impl Iterator<Item = StoredVersion<'_>> {
        let Export { reader, sent, .. } = self;
        let &FetchKeys { oldest, newest, .. } = sent;
        let to = sent.before.as_deref().map_or(Bound::Unbounded, Bound::Excluded);
        let range = Range { from: Bound::Included(&sent.from), to, reverse: false };
        let rows = reader.scan(range, Revision(oldest.min(newest)));
        let rows = rows.filter(move |row| row.revision.0 < oldest).map(|row| {
            let version = KeyVersion {
                key: row.key,
                value: Some(&[]),
                revision: row.revision.0,
                count: 0,
                create_revision: row.create_revision.0,
                version: row.version,
                lease: row.lease,
            };
            (version, row.value)
        });
        let mut changes = reader.changes_within(Revision(oldest)..=Revision(newest));
        let changes = std::iter::from_fn(move || changes.next_entry());
        let changes = changes.filter(move |change| sent.contains(change.node.key()));
        rows.chain(changes.map(|Entry { id, node, version }| change(node.key(), id, version)))
    }
}

/// A version with an empty value, and the value to read for it.
type StoredVersion<'a> = (KeyVersion<'a>, Value<'a>);

/// The message for a page. Without compressed values, it has the shorter form.
fn page_message(page: Vec<(KeyVersion<'_>, Option<Compression>)>) -> FetchedKeys<'_> {
    if page.iter().any(|(_, compression)| compression.is_some()) {
        return FetchedKeys::CompressedVersions(page);
    }
    FetchedKeys::Versions(page.into_iter().map(|(version, _)| version).collect())
}

fn change<'a>(key: &'a [u8], id: ChangeId, stored: Version<'a>) -> StoredVersion<'a> {
    let VersionHeader { revision, create_revision, version, lease, tombstone, .. } =
        stored.header();
    let value = (!tombstone).then_some(&[][..]);
    (
        KeyVersion { key, value, revision, count: id.sub, create_revision, version, lease },
        stored.plain(),
    )
}

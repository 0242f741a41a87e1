//! Measures the data and the readable history of each key in a range, in bounded steps.
//!
//! A step may end in the middle of a key's versions, and the next step may use another reader.

use super::prefetch::Prefetch;
use super::reader::Reader;
use super::shard_writer::KEY_OVERHEAD_BYTES;
use super::versions::Version;
use crate::proto::command::Revision;
use crate::proto::usage::Size;

/// The position at which [`Reader::measure`] continues.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SizeCursor {
    key: Vec<u8>,
    /// The revision of the key's next old version, if its newer versions have been measured.
    revision: Option<u64>,
}

impl SizeCursor {
    /// The position of `key`, or of the next key if it does not exist.
    pub fn at(key: &[u8]) -> SizeCursor {
        SizeCursor { key: key.to_vec(), revision: None }
    }
}

impl Reader {
    /// Passes the size at revision `at` of each key with this prefix to `visit`, in key order,
    /// starting at `from`. Stops after about `steps` keys and versions, and returns the position at
    /// which to continue. The size of a key at that position is passed in several parts.
    /// `counted_permille` is the share of the large values that counts toward the store's limit.
    pub fn measure(
        &self,
        prefix: &[u8],
        from: &SizeCursor,
        at: Revision,
        mut steps: usize,
        counted_permille: u64,
        mut visit: impl FnMut(&[u8], Size),
    ) -> Option<SizeCursor> {
        let oldest = self.oldest().0;
        let at = at.0.max(oldest).min(self.revision().0);
        let mut ahead = Prefetch::new();
        let mut node = self.shards().seek(&from.key, false)?;
        let mut resumed = if node.key() == from.key { from.revision } else { None };

        loop {
            let key = node.key();
            if !key.starts_with(prefix) {
                return None;
            }
            if steps == 0 {
                return Some(SizeCursor::at(key));
            }
            steps -= 1;
            ahead.visit(node);

            let (mut size, first_old) = match resumed.take() {
                Some(revision) => (Size::default(), node.version_at(revision)),
                None => newest_size(key, node.version_at(at), oldest, counted_permille),
            };
            let rest = add_history(&mut size, first_old, oldest, &mut steps, counted_permille);
            if size != Size::default() {
                visit(key, size);
            }
            if rest.is_some() {
                return Some(SizeCursor { key: key.to_vec(), revision: rest });
            }

            node = match node.next() {
                Some(next) => next,
                None => {
                    ahead = Prefetch::new();
                    self.shards().first_after_shard(node)?
                }
            };
        }
    }
}

/// The size of a key and its newest version, and the first old version that is still readable.
fn newest_size<'a>(
    key: &[u8],
    newest: Option<Version<'a>>,
    oldest: u64,
    counted_permille: u64,
) -> (Size, Option<Version<'a>>) {
    let mut size = Size::default();
    let Some(newest) = newest else { return (size, None) };
    let old = readable_before(newest, oldest);
    if !newest.is_tombstone() {
        size.keys = 1;
        size.bytes = (key.len() + newest.plain().len()) as u64;
    } else if old.is_some() {
        size.history_bytes = key.len() as u64;
    }
    if size != Size::default() {
        let key_bytes = key.len() as u64 + KEY_OVERHEAD_BYTES;
        size.counted_bytes = key_bytes + counted_bytes(newest, counted_permille);
    }
    (size, old)
}

fn counted_bytes(version: Version<'_>, counted_permille: u64) -> u64 {
    let large = version.value_at().map_or(0, |_| version.value_bytes() as u64);
    version.arena_bytes() as u64 + large * counted_permille / 1000
}

/// Adds `next` and the readable versions before it. Returns the revision of the first version that
/// it has not added, if the steps ran out.
fn add_history(
    size: &mut Size,
    mut next: Option<Version<'_>>,
    oldest: u64,
    steps: &mut usize,
    counted_permille: u64,
) -> Option<u64> {
    while let Some(version) = next {
        size.counted_bytes += counted_bytes(version, counted_permille);
        if !version.is_tombstone() {
            size.history_versions += 1;
            size.history_bytes += version.plain().len() as u64;
        }
        *steps = steps.saturating_sub(1);
        next = readable_before(version, oldest);
        // A cursor cannot point between two versions of the same revision.
        if *steps == 0 && next.is_some_and(|next| next.revision() < version.revision()) {
            return next.map(Version::revision);
        }
    }
    None
}

/// The version that `version` replaced, unless that happened at or before the oldest revision.
fn readable_before(version: Version<'_>, oldest: u64) -> Option<Version<'_>> {
    if version.revision() > oldest { version.before() } else { None }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;
    use crate::proto::command::{Command, Op, Outcome, Principal};
    use crate::raft::Index;
    use crate::store::{Options, Store};

    fn store_after(ops: &[Op<'_>]) -> Store {
        let mut store = Store::new(Options::new(64 << 20, 1)).unwrap();
        let opened = store.apply(Index(1), Principal(1), &Command::OpenSession);
        let Outcome::SessionOpened(session) = opened else { panic!("{opened:?}") };
        for (seq, op) in (1..).zip(ops) {
            let command = Command::Write { session, seq, acked_below: seq, op: op.clone() };
            store.apply(store.applied_index().next(), Principal(1), &command);
        }
        store
    }

    /// The sizes of the keys under `a/`, and the number of calls that measuring them took.
    fn sizes(store: &Store, at: u64, steps: usize) -> (Vec<(String, [u64; 4])>, usize) {
        let mut sizes = BTreeMap::<String, Size>::new();
        let mut cursor = Some(SizeCursor::at(b"a/"));
        let mut calls = 0;
        while let Some(from) = cursor {
            calls += 1;
            cursor =
                store.reader().measure(b"a/", &from, Revision(at), steps, 1000, |key, size| {
                    *sizes.entry(String::from_utf8(key.to_vec()).unwrap()).or_default() += size;
                });
        }
        let numbers = |it: Size| [it.keys, it.bytes, it.history_versions, it.history_bytes];
        (sizes.into_iter().map(|(key, size)| (key, numbers(size))).collect(), calls)
    }

    #[test]
    fn sizes_do_not_depend_on_the_step_and_omit_compacted_history() {
        let mut ops = vec![Op::Put { key: b"a/hot", value: b"12345" }; 100];
        ops.extend([
            Op::Put { key: b"a/gone", value: b"12" },
            Op::Delete { key: b"a/gone" },
            Op::Put { key: b"a", value: b"outside" },
            Op::Put { key: b"b", value: b"outside" },
        ]);
        let store = store_after(&ops);
        let row = |key: &str, numbers| (key.to_owned(), numbers);
        let all = vec![row("a/gone", [0, 0, 1, 8]), row("a/hot", [1, 10, 99, 495])];
        assert_eq!(sizes(&store, u64::MAX, 1000), (all.clone(), 1));
        for steps in [1, 2, 7] {
            let (found, calls) = sizes(&store, u64::MAX, steps);
            assert_eq!(found, all);
            assert!(calls >= 100 / steps, "{calls} calls of {steps} steps");
        }
        assert_eq!(sizes(&store, 4, 1000).0, [row("a/hot", [1, 10, 2, 10])]);
        ops.push(Op::Compact { revision: 103 });
        assert_eq!(sizes(&store_after(&ops), u64::MAX, 3).0, [row("a/hot", [1, 10, 0, 0])]);
    }
}

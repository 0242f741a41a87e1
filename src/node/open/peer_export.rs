//! Serves a peer's repair from the intact shards of a corrupt snapshot. If the peer's snapshot is
//! newer, the WAL is replayed on those shards first.
//!
//! A snapshot contains only committed entries. If the peer's last entry is in this WAL, all entries
//! up to it are therefore committed (Raft 5.3), whatever commit index this node has recorded.

use crate::node::Settings;
use crate::node::apply::{DecodedEntry, decode_for_store};
use crate::proto::command::{Command, Principal};
use crate::proto::peer::FetchRange;
use crate::raft::Index;
use crate::store::{Export, PartialStore};
use crate::wal::{Batch, Log};

/// The start of the requested keys, if the intact shards and the WAL determine them.
pub(super) fn export(
    store: &mut PartialStore,
    log: &Log,
    want: &FetchRange,
    settings: &Settings,
) -> Option<Export> {
    if !store.needs_replay(want) {
        return store.export(want);
    }
    let first = store.certain_index();
    let has_entries = log.term(want.index) == Some(want.term) && log.term(first).is_some();
    if !has_entries || want.index <= first {
        return None;
    }
    let is_pending = |store: &PartialStore| store.next_index().filter(|next| *next <= want.index);
    if let Some(next) = is_pending(store) {
        // As on a follower, the store may exceed its limit between compactions.
        let bytes_max = settings.store_bytes_max.saturating_add(settings.store_bytes_max / 16);
        read(log, next, want.index, settings, |entry| store.apply(entry, bytes_max))?;
    }
    if is_pending(store).is_some() {
        return None;
    }
    store.export(want).or_else(|| export_unchanged(store, log, want, settings))
}

/// The start of the requested keys, if no entry after the last certain one can have changed them.
fn export_unchanged(
    store: &PartialStore,
    log: &Log,
    want: &FetchRange,
    settings: &Settings,
) -> Option<Export> {
    let (export, may_change) = store.export_unchanged(&want.keys)?;
    let mut last = store.certain_index();
    let mut is_changed = last >= want.index;
    while !is_changed && last < want.index {
        last = read(log, last.next(), want.index, settings, |entry| {
            is_changed |= entry.is_some_and(|(_, command)| may_change(command));
        })?;
    }
    (!is_changed).then_some(export)
}

/// Passes the commands of up to [`STEP_BYTES`] of the entries `first..=last` to `each`. Returns the
/// last index read, or `None` if an entry is unreadable or needs a newer version.
fn read(
    log: &Log,
    first: Index,
    last: Index,
    settings: &Settings,
    mut each: impl FnMut(Option<(Principal, &Command<'_>)>),
) -> Option<Index> {
    let batches = log.read(first, last, STEP_BYTES).ok()?;
    let mut reached = None;
    for (meta, body) in batches.iter().flat_map(Batch::borrowed) {
        let (index, decoded) = decode_for_store(meta, body, &settings.levels);
        match decoded {
            _ if index > last => break,
            DecodedEntry::Command(owner, command, _) => each(Some((owner, &command))),
            DecodedEntry::Nothing => each(None),
            DecodedEntry::Raised(_) | DecodedEntry::Unknown => return None,
        }
        reached = Some(index);
    }
    reached
}

/// The size of the entries that are read at a time, and replayed for one request.
const STEP_BYTES: usize = 8 << 20;

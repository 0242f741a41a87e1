//! A store that has lost some of its shards, and still supplies the other shards to its peers.
//!
//! A peer's snapshot may be newer than this one, so [`PartialStore::apply`] replays committed
//! entries without the lost keys. The result of a command can depend on those keys, and with it the
//! revision of every later write. Keys are therefore exported at a later index in only three cases:
//!
//! - No command up to that index depends on a lost key. A plain put does not, and neither does the
//!   removal of a lease, because the lease table lists the attached keys.
//! - The replay *assumed* that such commands changed a key: a deleted key existed, or a transaction
//!   took its only branch that writes. From the first assumption on, the replay continues only
//!   while every write creates a revision, which is the most that it can have created on the peer.
//!   If the replay arrives at the peer's revision, all assumptions were therefore correct.
//! - No command after the last certain entry can write any of the requested keys.
//!
//! The lost shards are empty, except for placeholders that have the right existence and lease. The
//! sessions' outcomes and the state hash are wrong after a replay, so the store is never saved.

use std::collections::BTreeSet;

use super::export::Export;
use crate::proto::command::{Command, Op, Principal, Revision};
use crate::proto::lease::LeaseId;
use crate::proto::limits::TXN_OPERATIONS_CEILING;
use crate::proto::peer::{FetchKeys, FetchRange};
use crate::proto::range::{End, KeyRange};
use crate::proto::txn::{NewLease, NewValue, Step, Txn};
use crate::raft::Index;
use crate::store::{DELETION_BYTES, Range, Store};

/// The intact shards of a snapshot, and the entries that have been replayed on them.
pub struct PartialStore {
    store: Store,
    keys: IntactKeys,
    /// The index of the snapshot.
    first: Index,
    /// The revision at `first`, and after each replayed entry.
    revisions: Vec<Revision>,
    /// The last entry before the first assumption.
    certain: Index,
    /// Whether the next entry cannot be replayed.
    is_stuck: bool,
}

/// The keys outside the corrupt shards.
#[derive(Clone, Default)]
pub struct IntactKeys {
    /// Each run of adjacent corrupt shards, in key order.
    lost: Vec<KeySpan>,
}

/// The keys of one or more adjacent shards.
#[derive(Clone)]
pub(super) struct KeySpan {
    pub(super) from: Vec<u8>,
    pub(super) before: Option<Vec<u8>>,
}

impl KeySpan {
    fn keys(&self) -> KeyRange<'_> {
        KeyRange::between(&self.from, self.before.as_deref())
    }

    fn covers(&self, keys: &KeyRange<'_>) -> bool {
        let ends_inside = self.before.as_deref().is_none_or(|before| match keys.to {
            End::One => keys.from < before,
            End::Before(end) => end <= before,
            End::Open => false,
        });
        *self.from <= *keys.from && ends_inside
    }
}

impl IntactKeys {
    /// Excludes a corrupt shard. Shards must be added in key order.
    pub(super) fn exclude(&mut self, shard: KeySpan) {
        match self.lost.last_mut().filter(|last| last.before.as_ref() == Some(&shard.from)) {
            Some(last) => last.before = shard.before,
            None => self.lost.push(shard),
        }
    }

    /// Whether all of these keys are in intact shards.
    pub fn covers(&self, keys: &KeyRange<'_>) -> bool {
        !self.lost.iter().any(|lost| overlap(&lost.keys(), keys))
    }

    /// Whether all of these keys are in corrupt shards.
    fn lacks(&self, keys: &KeyRange<'_>) -> bool {
        self.lost.iter().any(|lost| lost.covers(keys))
    }

    /// The longest intact range at the start of the requested keys.
    fn prefix<'a>(&'a self, want: &'a FetchKeys) -> Option<KeyRange<'a>> {
        let all = KeyRange::between(&want.from, want.before.as_deref());
        match self.lost.iter().find(|lost| overlap(&lost.keys(), &all)) {
            Some(lost) if lost.from <= want.from => None,
            Some(lost) => Some(KeyRange::between(&want.from, Some(&lost.from))),
            None => Some(all),
        }
    }
}

/// A write in a form that has the same effect without the lost keys.
struct Resolved<'a> {
    op: Op<'a>,
    /// Whether the effect is the same only if the original write changed a key.
    is_assumed: bool,
}

impl PartialStore {
    /// A store that has just been loaded, in which the shards outside `keys` are empty.
    pub fn new(store: Store, keys: IntactKeys) -> PartialStore {
        let first = store.applied_index();
        let revisions = vec![store.revision()];
        PartialStore { store, keys, first, revisions, certain: first, is_stuck: false }
    }

    /// Returns the store and its intact keys. No entry may have been replayed.
    pub(super) fn into_parts(self) -> (Store, IntactKeys) {
        assert_eq!(self.store.applied_index(), self.first, "a replayed store has placeholders");
        (self.store, self.keys)
    }

    /// Whether replaying entries could help to supply `want`.
    pub fn needs_replay(&self, want: &FetchRange) -> bool {
        want.index > Index(0)
            && want.keys.newest > self.certain_revision().0
            && self.keys.prefix(&want.keys).is_some()
    }

    /// The index of the entry to replay next, or `None` if the replay cannot continue.
    pub fn next_index(&self) -> Option<Index> {
        (!self.is_stuck).then(|| self.store.applied_index().next())
    }

    /// The last replayed entry before the first assumption.
    pub fn certain_index(&self) -> Index {
        self.certain
    }

    /// Replays the committed entry at [`PartialStore::next_index`], unless its effect is unknown or
    /// the store would exceed `bytes_max`. `None` is an entry without a command.
    pub fn apply(&mut self, entry: Option<(Principal, &Command<'_>)>, bytes_max: u64) {
        let Some(index) = self.next_index() else { return };
        if index == self.first.next() {
            self.add_leased_keys();
        }
        let was_certain = self.certain == self.store.applied_index();
        let is_certain = match entry {
            Some((owner, command)) => self.replay(owner, command, was_certain, bytes_max),
            None => {
                self.store.advance(index);
                Some(was_certain)
            }
        };
        match is_certain {
            Some(true) => self.certain = index,
            Some(false) => {}
            None => {
                self.is_stuck = true;
                return;
            }
        }
        self.revisions.push(self.store.revision());
    }

    /// The start of the requested keys, if the replay has determined them at the requested index.
    /// The caller has verified that the peer's entry at that index is in the replayed log.
    pub fn export(&self, want: &FetchRange) -> Option<Export> {
        if want.index == Index(0) && want.keys.is_for_value() {
            self.keys.prefix(&want.keys)?;
            return self.store.reader().export_value(&want.keys, self.certain_revision());
        }
        let newest = Revision(want.keys.newest);
        let replayed = want.index.0.checked_sub(self.first.0);
        let replayed = replayed.and_then(|count| self.revisions.get(count as usize));
        // A request for keys that replace lost values has the index 0.
        let is_certain = want.index > Index(0) && want.index <= self.certain;
        if is_certain && replayed.is_some_and(|revision| *revision != newest) {
            return None;
        }
        let is_known = newest <= self.certain_revision() || replayed == Some(&newest);
        is_known.then(|| self.export_at(&want.keys, newest)).flatten()
    }

    /// The start of the requested keys as of [`PartialStore::certain_index`], and the test for a
    /// command that may have changed them since.
    pub fn export_unchanged<'a>(
        &'a self,
        want: &'a FetchKeys,
    ) -> Option<(Export, impl Fn(&Command<'_>) -> bool + 'a)> {
        let keys = self.keys.prefix(want)?;
        let export = self.export_at(want, self.certain_revision())?;
        let reader = self.store.reader();
        let rows = reader.scan(Range::of(&keys), self.certain_revision());
        let leases: BTreeSet<u64> = rows.map(|row| row.lease).collect();
        let may_change = move |command: &Command<'_>| {
            let steps = op_of(command).map(steps_of).unwrap_or_default();
            steps.iter().filter_map(written_keys).any(|written| overlap(&written, &keys))
                || is_migration(command)
                || removed_leases(command).iter().any(|id| leases.contains(&id.0))
        };
        Some((export, may_change))
    }

    fn certain_revision(&self) -> Revision {
        self.revisions[(self.certain.0 - self.first.0) as usize]
    }

    fn export_at(&self, want: &FetchKeys, until: Revision) -> Option<Export> {
        let before = match self.keys.prefix(want)?.to {
            End::Before(before) => Some(before),
            End::One | End::Open => None,
        };
        Export::new(self.store.reader(), want, before, until)
    }

    /// Adds a placeholder for each lost key that has a lease, so that the lease table stays exact.
    fn add_leased_keys(&mut self) {
        let Store { leases, space, revision, .. } = &mut self.store;
        for (id, lease) in leases.after(LeaseId::NONE) {
            for key in lease.keys.iter().filter(|key| self.keys.lacks(&KeyRange::key(key))) {
                space.put(revision.0, key, NewValue::Set(&[]), NewLease::Attach(id));
            }
        }
    }

    /// Applies a command. Returns whether the state is still certain, or `None` if it is unknown.
    fn replay(
        &mut self,
        owner: Principal,
        original: &Command<'_>,
        mut is_certain: bool,
        bytes_max: u64,
    ) -> Option<bool> {
        (!is_migration(original)).then_some(())?;
        let mut command = original.clone();
        let mut is_assumed = false;
        if let Command::Write { op, .. } | Command::WriteOnce { op, .. } = &mut command {
            let resolved = self.resolve(op)?;
            (*op, is_assumed) = (resolved.op, resolved.is_assumed);
        }
        if !self.fits(&command, bytes_max) {
            self.store.compact_now().ok()?;
            drop(self.store.take_unused());
            self.fits(&command, bytes_max).then_some(())?;
        }
        let most = self.store.revision().plus(revisions_max(original));
        self.store.apply(self.store.applied_index().next(), owner, &command);
        drop(self.store.take_changed_leases());
        let steps = op_of(&command).map(steps_of).unwrap_or_default();
        let is_lost = |keys: KeyRange<'_>| self.keys.lacks(&keys);
        // The keys that such a write deleted may have no placeholders.
        if is_assumed && steps.iter().filter_map(written_keys).all(is_lost) {
            self.store.skip_revisions(most);
        }
        is_certain &= !is_assumed;
        (is_certain || self.store.revision() == most).then_some(is_certain)
    }

    /// Removes a write's dependence on lost keys. `None` if it has several possible effects.
    fn resolve<'a>(&self, op: &Op<'a>) -> Option<Resolved<'a>> {
        self.store.check_values(op).ok()?;
        let txn = Txn { steps: steps_of(op) };
        if txn.is_read_only() || txn.check(TXN_OPERATIONS_CEILING).is_err() {
            return Some(Resolved { op: op.clone(), is_assumed: false });
        }

        // If a comparison needs a lost key, assume that the only branch that writes was taken.
        let compares_lost = |step: &Step<'_>| match step {
            Step::If { compares, .. } => compares.iter().any(|it| !self.keys.covers(&it.keys)),
            Step::Put { .. } | Step::Delete { .. } | Step::Select(_) => false,
        };
        if txn.steps.iter().any(compares_lost) {
            let op = Op::Transact(only_writing_branch(&txn)?);
            return Some(Resolved { is_assumed: true, ..self.resolve(&op)? });
        }

        let reader = self.store.reader();
        let path = reader.txn_path(&txn, self.store.revision()).ok()?.steps;
        let steps = || path.iter().map(|&at| &txn.steps[at]);
        let is_known = |keys: &KeyRange<'_>| {
            self.keys.covers(keys) || keys.to == End::One && reader.node(keys.from).is_some()
        };

        let mut is_assumed = false;
        for step in steps() {
            match *step {
                // The appended value may exceed the size limit.
                Step::Put { key, value: NewValue::Append(_), .. } => {
                    if self.keys.lacks(&KeyRange::key(key)) {
                        is_assumed = true;
                    }
                }
                Step::Put { key, value, lease, .. } => {
                    let needs_key = matches!(value, NewValue::Keep) || lease == NewLease::Keep;
                    if needs_key && !is_known(&KeyRange::key(key)) {
                        return None;
                    }
                }
                // The number of deleted keys determines the sub-revisions of the other changes.
                Step::Delete { keys, .. } if !is_known(&keys) => {
                    if !steps().filter_map(written_keys).all(|it| self.keys.lacks(&it)) {
                        return None;
                    }
                    is_assumed = true;
                }
                Step::Delete { .. } | Step::If { .. } | Step::Select(_) => {}
            }
        }

        Some(Resolved { op: op.clone(), is_assumed })
    }

    /// Whether the store has memory for the most that a command can write.
    fn fits(&self, command: &Command<'_>, bytes_max: u64) -> bool {
        let store = &self.store;
        let reader = store.reader();
        let leases = removed_leases(command).iter().filter_map(|id| store.lease(*id));
        let mut deleted: usize = leases.map(|lease| lease.keys.len()).sum();
        let mut written = 0;
        for step in op_of(command).map(steps_of).unwrap_or_default() {
            match step {
                Step::Put { key, value, .. } => {
                    let kept = if value.replaces() { 0 } else { store.value_bytes(key) };
                    let value_bytes = kept + value.stored_bytes();
                    written += (key.len() + value_bytes) as u64 + PUT_OVERHEAD_BYTES;
                }
                Step::Delete { keys, .. } => {
                    deleted += reader.scan(Range::of(&keys), store.revision()).count();
                }
                Step::If { .. } | Step::Select(_) => {}
            }
        }
        store.counted_bytes() + written <= bytes_max
            && store.bytes() + written + deleted as u64 * DELETION_BYTES <= store.capacity()
    }
}

/// The branch that writes, if the transaction is a single `If` and its other branch does not write.
fn only_writing_branch<'a>(txn: &Txn<'a>) -> Option<Txn<'a>> {
    let &Step::If { then, otherwise, .. } = txn.steps.first()? else { return None };
    let branches = Txn::branches(0, then, otherwise);
    (branches[1].end == txn.steps.len()).then_some(())?;
    let branches = branches.map(|branch| Txn { steps: txn.steps[branch].to_vec() });
    let mut writing = branches.into_iter().filter(|branch| !branch.is_read_only());
    let first = writing.next()?;
    writing.next().is_none().then_some(first)
}

fn op_of<'c, 'a>(command: &'c Command<'a>) -> Option<&'c Op<'a>> {
    match command {
        Command::Write { op, .. } | Command::WriteOnce { op, .. } => Some(op),
        _ => None,
    }
}

/// Whether a command may write any keys, in any number of revisions.
fn is_migration(command: &Command<'_>) -> bool {
    matches!(op_of(command), Some(Op::Migrate { .. }))
}

/// The transaction steps that have the same effect on keys as `op`, except for lease removals.
fn steps_of<'a>(op: &Op<'a>) -> Vec<Step<'a>> {
    let put = |key, value, lease| vec![Step::Put { key, value, lease, previous: false }];
    match *op {
        Op::Put { key, value } => put(key, NewValue::Set(value), NewLease::None),
        Op::PutCompressed { key, value } => put(key, NewValue::Compressed(value), NewLease::None),
        Op::Append { key, value } => put(key, NewValue::Append(value), NewLease::Keep),
        Op::Delete { key } => vec![Step::Delete { keys: KeyRange::key(key), previous: false }],
        Op::Transact(ref txn) => txn.steps.clone(),
        Op::GrantLease { .. }
        | Op::RevokeLease { .. }
        | Op::RevokeUnused { .. }
        | Op::Compact { .. }
        | Op::Migrate { .. }
        | Op::AddDictionary { .. }
        | Op::Users(_) => Vec::new(),
    }
}

/// The leases whose keys a command deletes.
fn removed_leases<'c>(command: &'c Command<'_>) -> &'c [LeaseId] {
    match (command, op_of(command)) {
        (Command::ExpireLeases { ids }, _) => ids,
        (_, Some(Op::RevokeLease { id })) => std::slice::from_ref(id),
        _ => &[],
    }
}

/// The most revisions that a command can create in any state.
fn revisions_max(command: &Command<'_>) -> u64 {
    let steps = op_of(command).map(steps_of).unwrap_or_default();
    let writes = steps.iter().any(|step| written_keys(step).is_some());
    u64::from(writes) + removed_leases(command).len() as u64
}

fn written_keys<'a>(step: &Step<'a>) -> Option<KeyRange<'a>> {
    match *step {
        Step::Put { key, .. } => Some(KeyRange::key(key)),
        Step::Delete { keys, .. } => Some(keys),
        Step::If { .. } | Step::Select(_) => None,
    }
}

fn overlap(a: &KeyRange<'_>, b: &KeyRange<'_>) -> bool {
    let from = a.from.max(b.from);
    a.contains(from) && b.contains(from)
}

/// An upper bound on the memory that a put needs in addition to its key and value.
const PUT_OVERHEAD_BYTES: u64 = 512;

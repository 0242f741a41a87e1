//! Batches client requests: per event-loop iteration, one proposal and one ReadIndex round.
//!
//! A write that is invalid, or that might not fit into the store, is rejected before it is logged.
//! Applying a committed entry cannot fail, so the store must have capacity for the worst case of
//! all pending proposals together.
//!
//! A new leader has reserved nothing for the entries of earlier terms, and their size in the log
//! does not bound their effect: a few bytes can copy a value or delete a range. It therefore admits
//! writes that need capacity only after it has applied those entries.

use std::collections::BTreeSet;
use std::sync::Arc;

use bytes::Bytes;

use super::maintenance::{Growth, Usage, WRITE_OVERHEAD_BYTES};
use super::range_counts;
use super::reads::{ReadKind, WaitingRead};
use super::stamps::Stamper;
use super::value_read_job::ClientWrite;
use super::{
    ClientIdentity, Forward, Forwarded, Input, Node, Origin, Output, Request, RequestBody,
    Responder, Response,
};
use crate::auth::{Access, Verb, accesses};
use crate::proto;
use crate::proto::client::Refusal;
use crate::proto::command::{Command, Op, Principal, Revision};
use crate::proto::lease::LeaseId;
use crate::proto::limits::{
    KEY_BYTES_MAX, LEASE_TTL_S_MAX, MIGRATION_BATCH_BYTES_MAX, key_is_valid, limited_bytes,
};
use crate::proto::migration::{MigrationOp, MigrationRefusal};
use crate::proto::size::PlainBytes;
use crate::proto::txn::{NewLease, NewValue, Step, Txn};
use crate::proto::users::{AlarmKind, MetadataOp};
use crate::raft::{EntryKind, Event, Index, NodeId, Refused, RoleKind};
use crate::store::{ClusterMetadata, DELETION_BYTES};
use crate::wal::{Batch, BatchBuilder, DiskSpace, ENTRY_HEADER_BYTES};

/// A client's write that is in the log and not yet applied.
#[derive(Debug)]
pub(super) struct Proposal {
    pub(super) index: Index,
    pub(super) responder: Responder,
    pub(super) growth: Growth,
    /// The leases that the write may grant, renew or revoke.
    leases: Vec<LeaseId>,
}

/// A validated write that has not been proposed yet.
struct PendingWrite {
    responder: Responder,
    /// `None` for a write of the cluster itself.
    client: Option<Arc<ClientIdentity>>,
    command: Bytes,
    growth: Growth,
    leases: Vec<LeaseId>,
}

/// What a write has already waited for.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Stage {
    New,
    ValuesRead,
    Delayed,
}

enum Verdict {
    /// With the store capacity that the write may need, and the leases that it may change.
    Admit(Growth, Vec<LeaseId>),
    ReadValues,
    /// With the bytes that the write adds to the store.
    Delay(u64),
}

/// The store capacity that a write needs.
#[derive(Clone, Copy, Debug, Default)]
struct RequiredCapacity {
    growth: Growth,
    /// Whether the write adds data, and is therefore rejected when the store is full.
    adds: bool,
    /// The most keys that the write deletes. Memory for that was set aside when they were written.
    deleted_keys: u64,
}

impl RequiredCapacity {
    fn and(mut self, other: RequiredCapacity) -> RequiredCapacity {
        self.growth.add(other.growth);
        let deleted_keys = self.deleted_keys + other.deleted_keys;
        RequiredCapacity { adds: self.adds || other.adds, deleted_keys, ..self }
    }

    /// The capacity needed for a step of a migration. Applying a batch checks its stated size.
    fn of_migration(op: &MigrationOp<'_>) -> RequiredCapacity {
        let (staged, records, part) = match *op {
            MigrationOp::Stage { part, .. } => (0, 0, part),
            MigrationOp::Apply { offset, records, part, .. } => (offset, records, part),
            MigrationOp::Begin { .. } | MigrationOp::Finish { .. } => return Self::default(),
        };
        let value_bytes = part.len() as u64;
        let overhead = u64::from(records) * WRITE_OVERHEAD_BYTES;
        let store_bytes = staged.min(MIGRATION_BATCH_BYTES_MAX) + value_bytes + overhead;
        RequiredCapacity {
            growth: Growth { value_bytes: PlainBytes(value_bytes), store_bytes, saved_bytes: 0 },
            adds: true,
            deleted_keys: 0,
        }
    }

    /// The capacity needed for a write that deletes this many keys.
    fn of_removing(keys: u64) -> RequiredCapacity {
        let mut need = RequiredCapacity::of_tombstones(keys);
        need.growth.store_bytes += WRITE_OVERHEAD_BYTES;
        need
    }

    fn of_tombstones(keys: u64) -> RequiredCapacity {
        let store_bytes = keys * DELETION_BYTES;
        RequiredCapacity {
            growth: Growth { store_bytes, ..Growth::default() },
            adds: false,
            deleted_keys: keys,
        }
    }
}

impl Node {
    /// Batches the newly arrived requests: writes into one proposal, reads into one ReadIndex.
    pub(super) fn take_requests(&mut self, input: &mut Input, output: &mut Output) {
        input.request_bytes = 0;
        self.visits_left = self.settings.slice_keys;
        let mut reads = Vec::new();

        // No request changes the store before it is applied.
        let usage = &self.usage();
        let mut writes = self.resume_writes(usage, input);

        for Request { responder, body } in input.requests.drain(..) {
            let Some((responder, body)) = self.maybe_forward(responder, body, output) else {
                continue;
            };
            if let Err(refusal) = self.authorize_request(&body) {
                responder.refuse(refusal);
                continue;
            }

            let request = Request { responder, body };
            self.dispatch_request(usage, request, &mut writes, &mut reads, output);
        }
        writes.extend(self.take_renewals());

        if self.raft.role() == RoleKind::Leader && self.can_takeover_be_cancelled() {
            self.refuse_writes(std::mem::take(&mut writes), &Refusal::BUSY);
        }

        self.walk_history(usage);
        let has_internal = self.is_clock_overdue()
            || self.is_maintenance_due(usage)
            || self.raise_level_command().is_some()
            || self.lessor.is_due();
        if !writes.is_empty() || has_internal {
            self.propose(writes, input.now_ms, output);
        }
        self.restrictions.proposed(self.raft.last_index());

        self.start_reads(reads, output);
    }

    /// Handles an authorized request, or adds it to this turn's `writes` or `reads`.
    fn dispatch_request(
        &mut self,
        usage: &Usage,
        Request { responder, body }: Request,
        writes: &mut Vec<PendingWrite>,
        reads: &mut Vec<WaitingRead>,
        output: &mut Output,
    ) {
        let mut read = |responder, kind| reads.push(WaitingRead { responder, kind });

        match body {
            RequestBody::Write { client, command }
            | RequestBody::WriteAnywhere { client, command } => {
                let write = ClientWrite { responder, client, command, ranges: None };
                if let Some(write) = self.admit_write(usage, write, Stage::New) {
                    writes.push(write);
                }
            }
            RequestBody::Manage { manage, .. } | RequestBody::ManageAnywhere { manage, .. } => {
                self.manage(responder, manage, output);
            }

            RequestBody::Fetch(want) => responder.respond(Response::Fetched(self.fetch(&want))),
            RequestBody::FetchRange(want) => {
                let export = self.store.reader().export(&want.keys);
                responder.respond(Response::Exported(export.map(Box::new)));
            }
            RequestBody::FetchSnapshot(want) if want.at_least > self.store.applied_index() => {
                responder.refuse(Refusal::BUSY);
            }
            RequestBody::FetchSnapshot(want) => {
                self.waiters.snapshots.push((responder, want.at_least));
            }
            RequestBody::Committed { after, bytes_max } => {
                responder.respond(Response::Committed(self.committed_after(after, bytes_max)));
            }
            // The lease table may lack leases whose keys readers still see. Waiting for the
            // command would not help, because the caller already has a read view.
            RequestBody::LocalLeases { .. } if self.store.has_unfinished_command() => {
                responder.refuse(Refusal::BUSY);
            }
            RequestBody::LocalLeases { after } => responder.respond(self.local_leases(after)),

            RequestBody::Lease { .. } if self.remote_leader().is_some() => {
                responder.refuse(self.not_leader());
            }
            RequestBody::Lease { request, client } => {
                read(responder, ReadKind::Lease(request, client));
            }
            RequestBody::Authorize(client) => read(responder, ReadKind::Authorize(client)),
            RequestBody::Read => read(responder, ReadKind::ReadView),
            RequestBody::Probe => read(responder, ReadKind::Probe),
            RequestBody::LeaseKeys(id) => read(responder, ReadKind::LeaseKeys(id)),
            RequestBody::Snapshot => read(responder, ReadKind::Snapshot),

            RequestBody::Defragment => self.defragment(responder),
        }
    }

    /// Whether a majority may still lack the entry that confirms a takeover, and can return to
    /// etcd's own files. Until then the data must not change, so that any change in a member's log
    /// proves to `migrate to-etcd` that the entry is committed.
    fn can_takeover_be_cancelled(&self) -> bool {
        let committed = self.raft.membership_at(self.raft.hard_state().commit_index);
        committed.membership.is_unconfirmed_takeover()
    }

    /// Checks the writes again that have waited for maintenance or for their values.
    fn resume_writes(&mut self, usage: &Usage, input: &mut Input) -> Vec<PendingWrite> {
        let deferred = self.take_value_reads(input);
        if !input.requests.is_empty() || !deferred.is_empty() || !self.delayed.is_empty() {
            self.update_restrictions();
        }
        let mut writes = Vec::new();
        while let Some(write) =
            self.delayed.pop_if(|bytes| !self.maintenance.must_delay(usage, self.growth, bytes))
        {
            writes.extend(self.admit_write(usage, write, Stage::Delayed));
        }
        for write in deferred {
            writes.extend(self.admit_write(usage, write, Stage::ValuesRead));
        }
        writes
    }

    /// Checks a client's write, and rejects it, queues it, or counts it toward the store's growth.
    fn admit_write(
        &mut self,
        usage: &Usage,
        write: ClientWrite,
        stage: Stage,
    ) -> Option<PendingWrite> {
        match self.check_command(usage, &write, stage) {
            Ok(Verdict::Admit(growth, leases)) => {
                self.growth.add(growth);
                let (responder, client, command) =
                    (write.responder, Some(write.client), write.command);
                return Some(PendingWrite { responder, client, command, growth, leases });
            }
            Ok(Verdict::ReadValues) => self.defer_write(write),
            Ok(Verdict::Delay(store_bytes)) => self.delayed.push(write, store_bytes),
            Err(refusal) => {
                self.outcomes.refused += 1;
                write.responder.refuse(refusal);
            }
        }
        None
    }

    /// Forwards a request to the leader if it must and may be forwarded, and otherwise returns it.
    fn maybe_forward(
        &self,
        responder: Responder,
        body: RequestBody,
        output: &mut Output,
    ) -> Option<(Responder, RequestBody)> {
        let Some(to) = self.remote_leader() else { return Some((responder, body)) };
        let (client, what) = match body {
            RequestBody::WriteAnywhere { .. } if self.is_below_floor() => {
                responder.refuse(Refusal::BUSY);
                return None;
            }
            RequestBody::WriteAnywhere { client, command } => (client, Forwarded::Write(command)),
            RequestBody::ManageAnywhere { client, manage } => (client, Forwarded::Manage(manage)),
            RequestBody::Lease { request, client: Some(client) }
                if client.origin == Origin::Direct =>
            {
                (client, Forwarded::Lease(request))
            }
            RequestBody::Authorize(client) if client.origin == Origin::Direct => {
                (client, Forwarded::Authorize)
            }
            body => return Some((responder, body)),
        };
        output.forwards.push(Forward { to, responder, client, what });
        None
    }

    /// Authorizes a request other than a write that can make the leader append an entry.
    fn authorize_request(&mut self, body: &RequestBody) -> Result<(), Refusal> {
        match body {
            RequestBody::Manage { client: Some(client), .. }
            | RequestBody::ManageAnywhere { client, .. } => {
                self.authorize(client, || vec![Access::all(Verb::Manage)])
            }
            RequestBody::Lease { request, client: Some(client) } => {
                self.authorize(client, || vec![accesses::of_lease(request)])
            }
            _ => Ok(()),
        }
    }

    /// Turns the keep-alives that need a log entry into `RenewLease` commands.
    fn take_renewals(&mut self) -> Vec<PendingWrite> {
        let renewals = std::mem::take(&mut self.renewals).into_iter();
        let writes = renewals.map(|(responder, id)| {
            let mut command = Vec::new();
            proto::encode(&Command::RenewLease { id }, &mut command);
            let (command, growth) = (command.into(), Growth::default());
            PendingWrite { responder, client: None, command, growth, leases: vec![id] }
        });
        writes.collect()
    }

    /// The leader, if it is another node.
    pub(super) fn remote_leader(&self) -> Option<NodeId> {
        self.raft.leader().filter(|&leader| leader != self.raft.id())
    }

    /// Proposes any internal commands that are due, followed by the client writes.
    fn propose(&mut self, writes: Vec<PendingWrite>, wall_ms: u64, output: &mut Output) {
        if self.raft.role() != RoleKind::Leader {
            self.refuse_writes(writes, &self.not_leader());
            return;
        }
        if self.log.unpersisted_bytes() >= self.settings.memory.unsynced_bytes_max {
            self.step(Event::DiskBlocking, None, output);
            self.refuse_writes(writes, &Refusal::BUSY);
            return;
        }

        let term = self.raft.hard_state().term;
        // The other commands need the floor, so they follow the entry that raises the level.
        let mut own = Vec::from_iter(self.raise_level_command());
        own.extend(self.internal_commands(wall_ms));
        if self.lessor.is_due() && !self.is_stalled_by_read() && !self.can_takeover_be_cancelled() {
            own.extend(self.lessor.due(&self.store, &self.changing_leases()));
        }
        if own.is_empty() && writes.is_empty() {
            return;
        }

        let (sizes, batch) = self.encode_entries(&own, &writes, wall_ms);
        let effects = self.step(Event::Propose(sizes), Some(batch), output);
        let first = match effects.proposal.expect("a Propose event yields a result immediately") {
            Ok(first) => first,
            Err(refused) => {
                for command in &own {
                    self.lessor.proposed(command, false);
                }
                let refusal = match refused {
                    Refused::NotLeader(leader) => {
                        Refusal::NotLeader { leader: leader.map(|NodeId(id)| id) }
                    }
                    Refused::Busy => Refusal::BUSY,
                };
                self.refuse_writes(writes, &refusal);
                return;
            }
        };

        // Record the internal commands, so that they are not proposed twice.
        for command in &own {
            match *command {
                Command::Clock { now_ms } => self.log_time.set(now_ms),
                Command::Compact { below } => self.on_compaction_proposed(Revision(below)),
                Command::RaiseLevel { to } => self.raised = Some((term, to)),
                _ => self.lessor.proposed(command, true),
            }
        }

        output.writes = writes.len() as u64;
        let first_write = first.plus(own.len() as u64);
        let indexes = (0..).map(|count| first_write.plus(count));
        self.proposals.extend(indexes.zip(writes).map(|(index, write)| {
            let PendingWrite { responder, growth, leases, .. } = write;
            Proposal { index, responder, growth, leases }
        }));
    }

    /// The leases that the pending proposals may grant, renew or revoke.
    pub(super) fn changing_leases(&self) -> BTreeSet<LeaseId> {
        self.proposals.iter().flat_map(|proposal| &proposal.leases).copied().collect()
    }

    /// Encodes the leader's own commands and the writes as entries. Also returns their sizes.
    fn encode_entries(
        &self,
        own: &[Command<'_>],
        writes: &[PendingWrite],
        wall_ms: u64,
    ) -> (Vec<u32>, Batch) {
        let term = self.term();
        let overhead = ENTRY_HEADER_BYTES + Principal::BYTES + STAMP_BYTES_ESTIMATE;
        let bytes = writes.iter().map(|write| overhead + write.command.len()).sum();
        let mut builder =
            BatchBuilder::with_capacity(self.raft.last_index().next(), writes.len(), bytes);
        let mut sizes = Vec::with_capacity(writes.len() + own.len());
        let mut push = |owner: Principal, command: &[u8], stamp: &[u8]| {
            let body = [&owner.to_bytes()[..], command, stamp];
            builder.push_parts(term, EntryKind::Command, &body);
            let bytes = Principal::BYTES + command.len() + stamp.len();
            sizes.push(u32::try_from(bytes).expect("a command is shorter than 4 GiB"));
        };
        let mut stamper = Stamper::new(wall_ms);
        for command in own {
            let mut encoded = Vec::new();
            proto::encode(command, &mut encoded);
            let is_expiry = matches!(command, Command::ExpireLeases { .. });
            push(Principal::CLUSTER, &encoded, if is_expiry { stamper.stamp(None) } else { &[] });
        }
        for PendingWrite { client, command, .. } in writes {
            match client {
                Some(client) => {
                    push(client.principal, command, stamper.stamp(Some(client.author())))
                }
                None => push(Principal::CLUSTER, command, &[]),
            }
        }
        (sizes, builder.finish())
    }

    fn refuse_writes(&mut self, writes: Vec<PendingWrite>, refusal: &Refusal) {
        // A redirected write is counted by the leader that receives it.
        if !matches!(refusal, Refusal::NotLeader { leader: Some(_) }) {
            self.outcomes.refused += writes.len() as u64;
        }
        for PendingWrite { responder, growth, .. } in writes {
            self.growth.remove(growth);
            responder.refuse(refusal.clone());
        }
    }

    /// Fails all pending proposals with `Unknown` after losing leadership: they may still commit.
    pub(super) fn abandon_proposals(&mut self) {
        self.outcomes.unknown += self.proposals.len() as u64;
        for Proposal { responder, growth, .. } in std::mem::take(&mut self.proposals) {
            self.growth.remove(growth);
            responder.refuse(Refusal::Unknown);
        }
    }

    /// Validates and authorizes a command.
    fn check_command(
        &mut self,
        usage: &Usage,
        ClientWrite { client, command, ranges, .. }: &ClientWrite,
        stage: Stage,
    ) -> Result<Verdict, Refusal> {
        let command: Command<'_> =
            proto::decode(command, "command").map_err(|error| invalid(&error.to_string()))?;
        if command.is_internal() {
            return Err(invalid("this command is internal to the cluster"));
        }

        self.authorize(client, || accesses::of_command(&command))?;
        self.check_level(&command)?;

        let (Command::Write { op, .. } | Command::WriteOnce { op, .. }) = &command else {
            return Ok(Verdict::Admit(Growth::default(), Vec::new()));
        };
        self.authorize_leases(client, op)?;

        // Another node may not have applied the end of the migration yet.
        if self.store.metadata().is_migrating()
            && op.conflicts_with_migration()
            && self.lessor.is_leader
        {
            return Err(invalid(&MigrationRefusal::ReadOnly.to_string()));
        }

        let leases = match op {
            Op::GrantLease { id, .. } | Op::RevokeLease { id } | Op::RevokeUnused { id } => {
                vec![*id]
            }
            Op::Transact(txn) => txn.own_leases().collect(),
            _ => Vec::new(),
        };
        let need = self.need_of(op)?;
        self.check_alarms(op, need.adds)?;

        let deleted = range_counts::deleted_keys(&self.store, op, *ranges, &mut self.visits_left)?;
        let need = match deleted {
            Some(keys) => need.and(RequiredCapacity::of_tombstones(keys)),
            None if self.raft.role() == RoleKind::Leader => return Ok(Verdict::ReadValues),
            None => return Err(self.not_leader()),
        };

        // Read evicted values first, so that applying the write does not wait for the disk.
        if self.raft.role() == RoleKind::Leader
            && stage == Stage::New
            && !self.store.has_cached_values(op)
        {
            return Ok(Verdict::ReadValues);
        }

        // The leader decides whether the write fits, because only it can make room.
        if self.raft.role() != RoleKind::Leader {
            return Ok(Verdict::Admit(Growth::default(), leases));
        }
        let growth = self.check_capacity(usage, need)?;
        // The memory that the entries of earlier terms need is unknown until they are applied.
        if (need.adds || matches!(op, Op::Transact(_))) && self.has_inherited_backlog() {
            return Err(Refusal::BUSY);
        }
        if matches!(op, Op::Transact(_)) {
            self.maintenance.check_deletion(usage, self.growth, need.deleted_keys)?;
        }

        if need.adds {
            let own_bytes = growth.store_bytes - need.deleted_keys * DELETION_BYTES;
            let must_wait = !self.delayed.is_empty()
                || self.maintenance.must_delay(usage, self.growth, own_bytes);
            if must_wait && stage != Stage::Delayed {
                let is_full = self.delayed.is_full(self.settings.memory.unsynced_bytes_max / 2);
                return if is_full { Err(Refusal::BUSY) } else { Ok(Verdict::Delay(own_bytes)) };
            }
            self.maintenance.check_memory(usage, self.growth, own_bytes, growth.saved_bytes)?;
        }

        self.restrictions.record(&command, self.store.metadata());
        Ok(Verdict::Admit(growth, leases))
    }

    /// The rejection of a write that an alarm forbids.
    fn alarm(&self, op: &Op<'_>, adds: bool) -> Option<Refusal> {
        let metadata = self.store.metadata();
        match op {
            Op::Users(_) | Op::Migrate { .. } => None,
            _ if metadata.has_alarm(AlarmKind::Corrupt) => Some(Refusal::corrupt_alarm()),
            _ => (adds && metadata.has_alarm(AlarmKind::NoSpace)).then_some(Refusal::NoSpace),
        }
    }

    fn check_alarms(&self, op: &Op<'_>, adds: bool) -> Result<(), Refusal> {
        let Some(refusal) = self.alarm(op, adds) else { return Ok(()) };
        // An entry that this node has not applied may have cleared the alarm.
        Err(match self.raft.role() {
            RoleKind::Leader if self.has_inherited_backlog() => Refusal::BUSY,
            RoleKind::Leader => refusal,
            _ => self.not_leader(),
        })
    }

    /// Whether this node is the leader, and has yet to apply an entry of an earlier term.
    pub(super) fn has_inherited_backlog(&self) -> bool {
        let next = self.store.applied_index().next();
        self.raft.role() == RoleKind::Leader
            && self.raft.term_at(next).is_some_and(|term| term < self.term())
    }

    /// The capacity for a write, without the existing keys that a transaction deletes.
    fn need_of(&self, op: &Op<'_>) -> Result<RequiredCapacity, Refusal> {
        match *op {
            Op::Put { key, value } => self.need_of_put(key, NewValue::Set(value)),
            Op::PutCompressed { key, value } => self.need_of_put(key, NewValue::Compressed(value)),
            Op::Append { key, value } => self.need_of_put(key, NewValue::Append(value)),
            Op::Delete { key } => check_key(key).map(|()| RequiredCapacity::of_removing(1)),
            Op::Transact(ref txn) => self.need_of_txn(txn),
            Op::GrantLease { id, ttl_s } => {
                check_lease(id, ttl_s)?;
                Ok(RequiredCapacity { adds: true, ..RequiredCapacity::of_removing(0) })
            }
            Op::RevokeUnused { .. } => Ok(RequiredCapacity::of_removing(0)),
            Op::RevokeLease { id } => Ok(RequiredCapacity::of_removing(self.keys_of(id))),
            Op::Migrate { ref op, .. } => Ok(RequiredCapacity::of_migration(op)),
            Op::Users(ref op) => self.check_account_size(op).map(|()| RequiredCapacity::default()),
            Op::Compact { .. } | Op::AddDictionary { .. } => Ok(RequiredCapacity::default()),
        }
    }

    /// Limits the users and roles to a share of the store. They do not compete with the keys for
    /// that share, so that an operator can still grant access to a full store.
    fn check_account_size(&self, op: &MetadataOp) -> Result<(), Refusal> {
        let metadata = self.store.metadata();
        let bytes_max = ClusterMetadata::account_bytes_max(self.settings.store_bytes_max);
        let growth = metadata.account_growth(op);
        if growth > 0 && metadata.account_bytes() + growth > bytes_max {
            return Err(invalid(
                "the users, roles and permissions have reached their limit of 1/8 of store_max: \
                 delete some, use shorter keys in permissions, or raise store_max",
            ));
        }
        Ok(())
    }

    fn need_of_txn(&self, txn: &Txn<'_>) -> Result<RequiredCapacity, Refusal> {
        let checked = txn.check(self.settings.txn_operations_max);
        checked.map_err(|error| invalid(&error.to_string()))?;

        // Reserve capacity for both branches of every `If`, since either may run.
        let mut need = RequiredCapacity::of_removing(0);
        for step in &txn.steps {
            let step_need = match step {
                Step::Put { key, value, lease, .. } => {
                    if let NewLease::Own { id, ttl_s } = *lease {
                        check_lease(id, ttl_s)?;
                    }
                    self.need_of_put(key, *value)?
                }
                // Pending proposals may add keys to the range.
                Step::Delete { .. } => RequiredCapacity::of_removing(self.proposals.len() as u64),
                Step::If { .. } | Step::Select(_) => RequiredCapacity::default(),
            };
            need = need.and(step_need);
        }
        Ok(need)
    }

    fn need_of_put(&self, key: &[u8], value: NewValue<'_>) -> Result<RequiredCapacity, Refusal> {
        check_key(key)?;
        let (kept, added) = (!value.replaces(), value.plain_bytes());
        let before = if kept { self.store.value_bytes(key) } else { 0 };
        if limited_bytes(key, before + added) > self.settings.value_bytes_max {
            return Err(Refusal::TooLarge { limit: self.settings.value_bytes_max as u64 });
        }
        // Worst case: all pending proposals append to the same key.
        let before = if kept { before as u64 + self.growth.value_bytes.0 } else { 0 };
        let value_bytes = PlainBytes(added as u64);
        let store_bytes = before + (value.stored_bytes() + key.len()) as u64 + WRITE_OVERHEAD_BYTES;
        let saved_bytes = added.saturating_sub(value.stored_bytes()) as u64;
        Ok(RequiredCapacity {
            growth: Growth { value_bytes, store_bytes, saved_bytes },
            adds: true,
            deleted_keys: 0,
        })
    }

    /// An upper bound on a lease's number of keys after all pending proposals are applied.
    fn keys_of(&self, id: LeaseId) -> u64 {
        let known = self.store.lease(id).map_or(0, |lease| lease.keys.len());
        (known + self.proposals.len()) as u64
    }

    /// Checks that there is capacity for the write in addition to all pending proposals.
    fn check_capacity(
        &mut self,
        usage: &Usage,
        RequiredCapacity { growth, adds, .. }: RequiredCapacity,
    ) -> Result<Growth, Refusal> {
        // During a leadership transfer, clients are redirected instead of getting `NoSpace`.
        let stays_leader = self.raft.transferee().is_none();
        let space = self.maintenance.disk.space();
        let is_full = space != DiskSpace::Available && stays_leader;
        if is_full && self.expects_successor() && (adds || space == DiskSpace::Exhausted) {
            return Err(Refusal::BUSY);
        }
        if is_full && space == DiskSpace::Exhausted {
            // Not even a compaction can be logged.
            return Err(self.maintenance.exhausted_refusal(usage));
        }
        if !adds {
            return Ok(growth);
        }

        let disk_bytes = growth.value_bytes.stored(growth.saved_bytes).0;
        if is_full {
            return Err(self.maintenance.lack_disk_space(usage, disk_bytes));
        }
        let capacity = self.store.capacity();
        if usage.is_full() || self.store.bytes() + growth.store_bytes > capacity {
            return Err(self.maintenance.lack_memory(usage, usage.lacking_bytes(0)));
        }
        if stays_leader {
            self.check_cluster_limits(usage, disk_bytes)?;
        }
        let store_bytes = self.store.bytes() + self.growth.store_bytes + growth.store_bytes;
        if store_bytes > capacity { Err(Refusal::BUSY) } else { Ok(growth) }
    }

    /// The rejection that redirects a client to the leader, if one is known.
    pub(super) fn not_leader(&self) -> Refusal {
        Refusal::NotLeader { leader: self.raft.leader().map(|NodeId(id)| id) }
    }
}

fn check_key(key: &[u8]) -> Result<(), Refusal> {
    match key {
        [] => Err(invalid("the key is empty")),
        key if key_is_valid(key) => Ok(()),
        _ => Err(Refusal::TooLarge { limit: KEY_BYTES_MAX as u64 }),
    }
}

fn check_lease(id: LeaseId, ttl_s: u64) -> Result<(), Refusal> {
    match id {
        LeaseId::NONE => Err(invalid("0 is not a valid lease ID")),
        _ if ttl_s > LEASE_TTL_S_MAX => {
            Err(invalid(&format!("a lease's TTL is limited to {LEASE_TTL_S_MAX} seconds")))
        }
        _ => Ok(()),
    }
}

fn invalid(reason: &str) -> Refusal {
    Refusal::Invalid { reason: reason.to_owned() }
}

/// The space to reserve in a batch for the stamp of each entry.
const STAMP_BYTES_ESTIMATE: usize = 32;

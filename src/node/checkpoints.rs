//! Connects the maintenance planner to the node: measures the [`Usage`], starts the planned jobs,
//! and applies their results.

mod waiters;

pub(super) use self::waiters::Waiters;
use super::maintenance::{Claimant, Job, Layout, Selection, Usage};
use super::{
    CheckpointJob, CompactionJob, Input, Node, Output, ReceivedSnapshot, Responder, Response,
    SendResult, SnapshotAt,
};
use crate::proto::client::Refusal;
use crate::raft::{Body, Event, Index, Message, RoleKind};
use crate::store::snapshot::Copies;
use crate::store::{Adoption, CompactedShards, Compaction};
use crate::wal::Batch;

impl Node {
    pub(super) fn usage(&self) -> Usage {
        let applied = self.store.applied_index();
        let backlog_max = self.maintenance.disk.backlog_bytes_max(self.raft.log_bytes());
        Usage {
            store: self.store.measures(),
            store_bytes_max: self.store_bytes_max(),
            exempt_bytes: self.exempt_bytes(),
            quota: self.settings.quota_bytes,
            applied,
            is_between_slices: self.value_reads.resumes_next_turn(),
            log_base: self.log.base().0,
            backlog_bytes: backlog_max.map_or(0, |it| self.raft.committed_bytes_after(applied, it)),
            newest_frees_wal: self.log.is_freed_by(self.maintenance.newest_index()),
            applied_frees_wal: self.log.is_freed_by(applied),
            is_leader: self.raft.role() == RoleKind::Leader,
            is_sole_voter: self.raft.membership().voters.iter().all(|id| *id == self.raft.id()),
            is_snapshot_requested: !self.waiters.snapshots.is_empty(),
            member_needs_snapshot: self.limits.needs_snapshot,
            is_limited_by_member: self.store_limited_by().is_some(),
            awaits_member_compaction: self.awaits_member_compaction(),
        }
    }

    /// Takes the results of the jobs and transfers, and the ticks.
    pub(super) fn take_maintenance_input(&mut self, input: &mut Input, output: &mut Output) {
        for (to, sent) in input.snapshots_sent.drain(..) {
            match sent {
                SendResult::Arrived(index) => self.maintenance.on_snapshot_sent(index),
                SendResult::NoSpace => self.maintenance.on_snapshot_sent(self.log.base().0),
                SendResult::Corrupt => self.maintenance.on_corruption(),
                SendResult::Lost => {}
            }
            let index = if let SendResult::Arrived(index) = sent { Some(index) } else { None };
            self.step(Event::SnapshotSent { to, index }, None, output);
        }
        if input.written_bytes > 0 {
            self.maintenance.on_progress(std::mem::take(&mut input.written_bytes));
            self.store.on_eviction();
        }
        for write in self.delayed.advance(input.ticks) {
            self.outcomes.refused += 1;
            write.responder.refuse(Refusal::BUSY);
        }
        self.compacted.append(&mut input.compacted);
        input.checkpoints.drain(..).for_each(|done| self.on_checkpoint(done, output));
        if let Some(remainder) = input.remainder.take() {
            self.maintenance.disk.on_remainder(remainder);
        }
        // The corruption may have been found in a snapshot that has just been rewritten.
        if std::mem::take(&mut input.snapshot_is_corrupt) {
            self.maintenance.on_corruption();
        }
        self.maintenance.advance(input.ticks);
        self.waiters.advance(input.ticks);
        let (usage, may_pause) = (self.usage(), !self.leads_own_term());
        self.maintenance.count_pinned_ticks(&usage, input.ticks, self.outcomes.refused, may_pause);
        if std::mem::take(&mut input.was_read) {
            self.maintenance.on_activity(0);
        }
    }

    /// Releases unused memory, responds to the satisfied requests, and starts the next job.
    pub(super) fn maintain(&mut self, output: &mut Output) {
        output.unused_arenas.append(&mut self.store.take_unused());
        self.waiters.respond(self.maintenance.newest_index(), self.maintenance.is_corrupt());
        if std::mem::take(&mut self.waiters.has_failed) {
            let refusal = self.snapshot_refusal();
            self.waiters.snapshots.drain(..).for_each(|(it, _)| it.refuse(refusal.clone()));
        }

        // A snapshot or a compacted shard must never contain half a command.
        if self.store.has_unfinished_command() {
            return;
        }

        let usage = self.usage();
        self.maintenance.check_invariants(&usage);
        if let Some(result) = self.maintenance.finish_defragmentation(&usage) {
            self.waiters.on_defragmented(&result);
        }
        while let Some((job, reason, is_for_growth)) = self.maintenance.poll(&usage) {
            tracing::debug!(?job, ?reason, "planned maintenance");
            let Job::Compaction { selection, since, disk_bytes_max } = job else {
                output.checkpoint = self.start_checkpoint(is_for_growth);
                return;
            };
            let needs_memory = self.maintenance.needs_memory(&usage);
            let Some(mut compaction) = self.select(selection, since, needs_memory) else {
                self.maintenance.end_compactions();
                continue;
            };
            self.store.start_compaction(&compaction);
            let disk_bytes = compaction.limit_disk_bytes(disk_bytes_max);
            let bytes_max = usage.store.bytes.saturating_add(compaction.growth_bytes_max());
            self.maintenance.on_compaction_started(disk_bytes, bytes_max);
            output.compaction = Some(CompactionJob { compaction, is_for_growth });
        }
    }

    /// Whether snapshot files are written at full speed, although that delays the WAL's fsyncs.
    pub(super) fn is_snapshot_urgent(&self) -> bool {
        let is_awaited = !self.delayed.is_empty() || !self.waiters.snapshots.is_empty();
        is_awaited || self.maintenance.is_urgent(self.store.unevicted_bytes())
    }

    fn select(&self, selection: Selection, since: u64, needs_memory: bool) -> Option<Compaction> {
        let store = &self.store;
        let repair = self.maintenance.is_corrupt().then(|| store.next_repair_compaction(since));
        repair.flatten().or_else(|| match selection {
            Selection::Profitable => store.next_profitable_compaction(since),
            Selection::Thorough { is_aggressive } => {
                store.next_compaction(needs_memory, is_aggressive, since)
            }
            Selection::Reclaim { space_is_needed } => {
                store.next_reclaiming_compaction(space_is_needed, since)
            }
        })
    }

    /// Whether the store is small enough that shutdown may wait for a checkpoint.
    pub fn can_checkpoint_at_shutdown(&self) -> bool {
        self.store.bytes() <= LAST_BYTES_MAX
    }

    /// The final checkpoint at shutdown, if it would speed up the next start.
    pub fn last_checkpoint(&mut self) -> Option<CheckpointJob> {
        self.finish_command();
        self.maintenance
            .wants_last_checkpoint(&self.usage())
            .then(|| self.start_checkpoint(false))?
    }

    pub(super) fn start_checkpoint(&mut self, is_for_growth: bool) -> Option<CheckpointJob> {
        let usage = self.usage();
        let at = SnapshotAt { index: usage.applied, term: self.raft.term_at(usage.applied)? };
        let Layout { copies, replaces_older, is_rewrite } =
            self.maintenance.start_checkpoint(&usage);
        let mut checkpoint = self.store.checkpoint();
        checkpoint.copies = copies;
        checkpoint.verify_all = is_rewrite || self.maintenance.is_dropping_copy();
        let depends_on_wal = copies == Copies::One
            && usage.is_sole_voter
            && self.store.evicted_bytes() > 0
            && (is_rewrite || self.store.has_corrupt_values());
        Some(CheckpointJob {
            checkpoint,
            membership: self.raft.membership_at(at.index).membership.clone(),
            at,
            is_for_growth,
            replaces_older: replaces_older.then_some(usage.store.unwritten),
            last_copy_after: depends_on_wal.then_some(usage.log_base),
        })
    }

    /// Frees the disk space of all compacted revisions, and responds when that is done.
    pub(super) fn defragment(&mut self, responder: Responder) {
        if self.store.applied_index() == Index(0) {
            responder.respond(Response::Snapshot(Index(0)));
        } else if self.waiters.defragmentations.len() >= WAITING_MAX {
            responder.refuse(Refusal::BUSY);
        } else {
            self.waiters.defragmentations.push(responder);
            self.maintenance.defragment(&self.usage());
        }
    }

    /// Replaces a shard with its compacted copy. Runs after this turn's writes are applied, because
    /// readers of the old shards must see those writes once they are acknowledged.
    pub(super) fn on_compacted(&mut self, compacted: Option<CompactedShards>, output: &mut Output) {
        let Some(mut compacted) = compacted else {
            self.waiters.on_defragmented(&Err(Refusal::BUSY));
            return self.maintenance.on_compaction_failed();
        };
        compacted.force |= self.maintenance.needs_memory(&self.usage());
        let (freed, copy) = (compacted.freed_bytes(), compacted.copy_report());
        match self.store.adopt(compacted) {
            Adoption::Adopted => self.maintenance.on_compacted(copy, Some(freed)),
            Adoption::Declined => self.maintenance.on_compacted(copy, None),
            Adoption::Behind(catch_up) => {
                self.maintenance.on_copy_measured(copy.disk_bytes);
                output.catch_up = Some(*catch_up);
            }
        }
    }

    /// The reason for which no snapshot can be written.
    pub(super) fn snapshot_refusal(&self) -> Refusal {
        if !self.is_displaced {
            return Refusal::NoSpace;
        }
        let reason = "cannot write a snapshot, because the node's data directory was deleted, \
            moved or replaced: see \
            `quicraft manual recover.md#the-data-directory-was-deleted-or-moved`";
        Refusal::Invalid { reason: reason.to_owned() }
    }

    fn on_checkpoint(&mut self, done: Option<SnapshotAt>, output: &mut Output) {
        let Some(at) = done else {
            self.store.on_eviction();
            self.waiters.has_failed = true;
            self.waiters.on_defragmented(&Err(self.snapshot_refusal()));
            return self.maintenance.on_checkpoint_failed(&self.usage());
        };
        self.store.on_checkpoint();
        if let Some(unneeded) = self.maintenance.on_snapshot(at.clone()) {
            self.log.snapshot_saved(at.index, at.term);
            self.purge_unclaimed(unneeded, output);
        }
    }

    /// Purges the log that neither this node, nor a member, nor the archive needs.
    pub(super) fn maybe_purge(&mut self, output: &mut Output) {
        if let Some(unneeded) = self.maintenance.poll_purge(&self.usage()) {
            self.purge_unclaimed(unneeded, output);
        }
    }

    fn purge_unclaimed(&mut self, unneeded: Index, output: &mut Output) {
        let usage = self.usage();
        let granted = self.log_claims().filter(|&(after, claimant)| {
            let (entries, bytes) = self.maintenance.retention_bound(&usage, claimant);
            after >= usage.log_base
                && self.log.last_index().0.saturating_sub(after.0) <= entries
                && (self.raft.log_bytes() <= bytes
                    || self.raft.committed_bytes_after(after, bytes) < bytes)
        });
        let cut = granted.map(|(after, _)| after).fold(unneeded, Index::min);
        self.purge_log(cut, output);
    }

    /// The indexes after which others need the log.
    fn log_claims(&self) -> impl Iterator<Item = (Index, Claimant)> {
        let base = self.log.base().0;
        let followers = self.raft.followers().into_iter().filter(|it| it.is_alive);
        // A follower that is behind the log is receiving a snapshot, and needs the log after it.
        let active = followers.map(move |it| match it.match_index {
            index if index < base => (base, Claimant::SnapshotReceiver),
            index => (index, Claimant::Follower),
        });
        let sent = self.maintenance.sent_index().map(|it| (it, Claimant::SnapshotReceiver));
        let active = active.chain(sent);
        let members = self.raft.membership().members().into_iter();
        let peers =
            members.filter(|id| self.settings.replay_bytes.is_some() && *id != self.raft.id());
        // A member under repair sends no reports.
        let assumed = (!self.maintenance.disk.is_about_to_be_full()).then_some(base);
        let reported = peers.filter_map(move |id| {
            let member = Claimant::Member { is_running: self.is_running(id) };
            Some((self.reported_index(id).or(assumed)?, member))
        });
        active.chain(reported).chain(self.archive_needs_after().map(|it| (it, Claimant::Archive)))
    }

    pub(super) fn purge_log(&mut self, cut: Index, output: &mut Output) {
        if cut > self.log.base().0 {
            self.step(Event::Compact(cut), None, output);
            self.log.purge(cut.next());
        }
    }

    /// Handles a snapshot from the leader. The Raft core decides whether to install it.
    pub(super) fn on_snapshot_received(&mut self, received: ReceivedSnapshot, output: &mut Output) {
        let ReceivedSnapshot { from, data, term, at, membership, store } = received;
        if store.level() > self.settings.levels.highest {
            output.level = Some(store.level());
            return;
        }
        let event = Event::SnapshotReceived {
            from,
            data,
            term,
            index: at.index,
            index_term: at.term,
            membership,
        };
        let effects = self.step(event, None, output);
        if effects.install_snapshot {
            self.store.replace(store);
            self.value_reads.discard_backlog();
            self.log_time.set(self.store.time_ms());
            self.comparison.forget();
            self.abandon_proposals();
            self.log.purge(at.index.next());
            self.maintenance.on_installed(&self.usage(), at);
        }
    }

    /// Whether to ignore committed entries for lack of disk space. The leader will send them again.
    pub(super) fn should_defer_entries(&self, message: &Message, batch: &Batch) -> bool {
        let Body::AppendEntries { prev_log_index, commit_index, .. } = message.body else {
            return false;
        };
        let (bytes, unsynced) = (batch.byte_len() as u64, self.log.unpersisted_bytes() as u64);
        bytes >= DEFERRED_BYTES_MIN
            && commit_index >= prev_log_index.plus(batch.len() as u64)
            && self.maintenance.should_defer_entries(&self.usage(), unsynced, bytes)
    }
}

/// The largest store for which shutdown waits for a final checkpoint.
const LAST_BYTES_MAX: u64 = 512 << 20;
/// The most requests that wait for one defragmentation.
const WAITING_MAX: usize = 1024;
/// Smaller batches of entries are always accepted.
const DEFERRED_BYTES_MIN: u64 = 8 << 10;

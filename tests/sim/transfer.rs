//! Simulates compactions, checkpoints and snapshot transfers between nodes.

use quicraft::node::run::{CheckpointError, FileEvent, Positions};
use quicraft::node::{self, Output, SendResult, Transfer};
use quicraft::proto::peer::{SnapshotHeader, StateHash};
use quicraft::raft::{DataId, NodeId, TICK_MS, Term};
use quicraft::store::{self, Outgoing, Pace};

use crate::coverage::Coverage;
use crate::event::Event;
use crate::host::{CLUSTER, Host};
use crate::world::World;

impl World {
    /// Schedules the compaction or checkpoint that a turn requested.
    pub(crate) fn start_checkpoint(&mut self, (node, epoch): (usize, u64), output: &mut Output) {
        let Some(process) = self.hosts[node].alive(epoch) else { return };
        if let Some(job) = output.compaction.take() {
            process.compaction = Some(job);
            let wait = self.rng.spread(20_000);
            self.schedule(wait, Event::Compacted { node, epoch });
        } else if let Some(job) = output.checkpoint.take() {
            process.checkpoint = Some(job);
            let wait = self.rng.spread(20_000);
            self.schedule(wait, Event::Checkpointed { node, epoch });
        }
    }

    /// Completes the compaction of one shard of a node's store.
    pub(crate) fn compacted(&mut self, node: usize, epoch: u64) {
        let Some(process) = self.hosts[node].alive(epoch) else { return };
        let Some(mut job) = process.compaction.take() else { return };
        process.spare.take().into_iter().for_each(|spare| job.compaction.reuse(spare));
        process.input.compacted.push(job.compaction.run(&Pace::default()).ok());
        self.coverage.count("compaction");
        self.wake(node, 5);
    }

    /// Completes a checkpoint by writing its snapshot file.
    pub(crate) fn checkpointed(&mut self, node: usize, epoch: u64) {
        let host = &mut self.hosts[node];
        let dir = host.snapshots();
        let Some(process) = host.alive(epoch) else { return };
        let Some(job) = process.checkpoint.take() else { return };
        if job.replaces_older.is_some() {
            self.coverage.count("snapshot: frees disk space");
        }
        let is_shared = |name: &String| name.ends_with(".values");
        let files = || dir.names().into_iter().flatten().filter(is_shared).count();
        let (before, mut at_start) = (files(), None);
        let may_displace = job.replaces_older.is_some();
        let written =
            process.checkpointer.checkpoint(job, &mut || _ = at_start.get_or_insert_with(files));
        if !may_displace && at_start.is_some_and(|count| count < before) {
            self.coverage.count("snapshot: unused files removed first");
        }
        self.coverage.count(match written {
            Ok(_) => "snapshot: written",
            Err(CheckpointError::NoSpace(_)) => "snapshot: refused for lack of space",
            Err(CheckpointError::Store(_)) => "snapshot: failed",
            Err(CheckpointError::Reverted(_)) => "snapshot: reverted to an intact one",
        });
        if let Err(CheckpointError::Reverted(_)) = written {
            self.crash(node, false);
            return self.restart_later(node);
        }
        process.input.checkpoints.push(written.ok());
        process.input.remainder = process.checkpointer.remainder();
        // This exposes the reclaiming of space to all faults, also on a disk that is not full.
        if !self.is_healed && self.rng.permille(30) {
            let (responder, _) = node::Responder::oneshot();
            let body = node::RequestBody::Defragment;
            process.input.requests.push(node::Request { responder, body });
        }
        self.wake(node, 5);
    }

    /// Runs one tick of the checkpoint thread's work between jobs.
    pub(crate) fn maintain_files(&mut self, node: usize) {
        let Some(process) = &mut self.hosts[node].process else { return };
        // Most processes live for seconds, so this clock is fast while faults are injected.
        process.uptime_ns += TICK_MS * 1_000_000 * if self.is_healed { 1 } else { 10 };
        if process.checkpoint.is_some() || process.compaction.is_some() {
            return;
        }
        let event = process.checkpointer.step(Positions::of(&process.node), process.uptime_ns);
        process.input.remainder = process.checkpointer.remainder().or(process.input.remainder);
        let Some(event) = event else { return };
        process.input.snapshot_is_corrupt |= event.is_corruption();
        self.coverage.count(match event {
            FileEvent::Copied => "files: key file copied between snapshots",
            FileEvent::Missing => "files: missing file found",
            FileEvent::Corrupt => "files: corrupt file found by the scrubber",
        });
    }

    /// Removes a follower's files if the leader's snapshot needs their space.
    fn maybe_discard(&mut self, send: &SnapshotSend) -> Option<()> {
        // The node cannot vote until it is repaired, which the final checks must allow for.
        let is_spare = self.may_corrupt(send.to);
        let process = self.hosts[send.to].process.as_ref().filter(|it| it.sender.is_none())?;
        let dir = process.snapshots.clone();
        let is_due = process.discard.is_due(&send.header(), &process.node.status(), &dir);
        (is_due && is_spare).then_some(())?;
        let mut offset = 0;
        while offset < send.file.bytes() {
            offset += send.file.read(offset, 1 << 20).ok()?.len() as u64;
        }
        self.crash(send.to, false);
        let host = &mut self.hosts[send.to];
        (host.is_corrupt, host.has_bad_snapshot) = (true, true);
        if host.snapshots().discard_shared_files().is_ok() {
            self.coverage.count("snapshot: own files discarded");
        }
        self.restart_later(send.to);
        Some(())
    }

    /// Delivers a node's state hash to the running, reachable peers for their next turn.
    pub(crate) fn broadcast_state_hash(&mut self, from: usize, hash: StateHash) {
        if self.hosts[from].is_misconfigured {
            return;
        }
        let others = self.hosts.iter_mut().enumerate();
        for (to, host) in others.filter(|(to, host)| *to != from && !host.is_misconfigured) {
            if let Some(process) = host.process.as_mut().filter(|_| !self.network.is_cut(from, to))
            {
                process.input.state_hashes.push((NodeId(from as u64 + 1), hash));
            }
        }
    }

    /// Starts sending a leader's newest snapshot to a follower.
    pub(crate) fn send_snapshot(&mut self, from: usize, to: usize, epoch: u64) {
        let host = &self.hosts[from];
        let Some(node) = host.process.as_ref().map(|process| &process.node) else { return };
        let id = NodeId(to as u64 + 1);
        // Only the data directory that the sender has on record may accept the snapshot.
        let known = node.core().roster().membership_of(id);
        let is_refused = known.is_none_or(|it| {
            !it.is_unstarted(id) && it.data.get(&id) != Some(&self.hosts[to].data())
        });
        let dir = host.snapshots();
        let newest = dir.list().ok().and_then(|all| all.into_iter().next());
        let opened = newest.map_or(Ok(None), |(index, _)| Outgoing::open(&dir, index));
        let failure = opened.as_ref().err().map_or(SendResult::Lost, unreadable);
        let file = opened.ok().flatten();
        let term = node.term();
        let data = host.data();
        let chunks = self.rng.between(1, 4);
        let wait = self.rng.spread(50_000);
        self.next_request += 1;
        let number = self.next_request;
        match file.filter(|_| !is_refused) {
            Some(file) => {
                let chunk_bytes = (file.bytes() / chunks + 1) as usize;
                let skips = !number.is_multiple_of(4);
                let send =
                    SnapshotSend { number, from, to, epoch, term, data, file, chunk_bytes, skips };
                self.schedule(wait, Event::SnapshotChunk(Box::new(send)));
            }
            None => self.report(wait, (from, epoch), to, failure),
        }
    }

    /// Delivers the next chunk of a snapshot, or fails the transfer.
    pub(crate) fn deliver_chunk(&mut self, send: Box<SnapshotSend>) {
        let SnapshotSend { from, to, epoch, .. } = *send;
        let is_down = self.hosts[from].alive(epoch).is_none() || self.network.is_cut(from, to);
        let breaks = &mut self.hosts[to].broken_transfers;
        let may_fail = *breaks < BROKEN_TRANSFERS_MAX;
        let is_broken = is_down || self.rng.permille(50) && may_fail;
        *breaks += u32::from(is_broken && !is_down);
        let is_changed = self.rng.permille(10) && may_fail;
        let Some(process) = self.hosts[to].process.as_mut() else {
            return self.report(100, (from, epoch), to, SendResult::Lost);
        };
        let is_busy = process.sender.is_some_and(|sender| sender != send.number);
        if is_broken || is_busy {
            process.sender = process.sender.filter(|_| is_busy);
            return self.report(100, (from, epoch), to, SendResult::Lost);
        }
        if self.maybe_discard(&send).is_some() {
            return self.report(100, (from, epoch), to, SendResult::Lost);
        }
        match self.hosts[to].receive_chunk(&send, is_changed, &mut self.coverage) {
            Some(sent) => {
                if let Some(process) = &mut self.hosts[to].process {
                    process.sender = None;
                    if sent == SendResult::NoSpace {
                        process.discard.on_no_space(&process.node.status());
                    }
                }
                self.wake(to, 5);
                self.report(100, (from, epoch), to, sent);
            }
            None => {
                let wait = self.rng.spread(20_000);
                self.schedule(wait, Event::SnapshotChunk(send));
            }
        }
    }

    /// Schedules the report of a snapshot transfer's result to its sender.
    fn report(&mut self, wait: u64, (node, epoch): (usize, u64), to: usize, sent: SendResult) {
        self.coverage.count(match sent {
            SendResult::Arrived(_) => "snapshot: installed",
            SendResult::Corrupt => "snapshot: arrived corrupt",
            SendResult::Lost | SendResult::NoSpace => "snapshot: failed to arrive",
        });
        self.schedule(wait, Event::SnapshotReported { node, to, sent, epoch });
    }
}

impl Host {
    /// Receives the next snapshot chunk. Returns the result once the transfer is over.
    fn receive_chunk(
        &mut self,
        send: &SnapshotSend,
        is_changed: bool,
        coverage: &mut Coverage,
    ) -> Option<SendResult> {
        let dir = self.snapshots();
        let process = self.process.as_mut()?;
        let started = process.transfer.take();
        let started = match process.sender.replace(send.number) {
            Some(_) => Ok(started.expect("a transfer is in progress")),
            None => {
                let started = Transfer::start(send.header(), started, &dir);
                if started.as_ref().is_ok_and(|started| started.offset() > 0) {
                    coverage.count("snapshot: transfer resumed");
                }
                started
            }
        };
        let mut transfer = match started {
            Ok(transfer) => transfer,
            Err(error) => return Some(unwritable(&error)),
        };
        if !transfer.is_complete() {
            if transfer.skippable().is_some_and(|bytes| !bytes.is_empty()) {
                coverage.count("snapshot: existing files skipped");
            }
            // The sender may learn late which ranges it can skip.
            let at = if send.skips { transfer.wanted() } else { transfer.offset() };
            let chunk = send.file.read(at, send.chunk_bytes);
            let mut chunk = match chunk {
                Ok(chunk) => chunk,
                Err(error) => return Some(unreadable(&error)),
            };
            // Simulate a corrupt read on the sender's disk.
            chunk[0] ^= u8::from(is_changed);
            if let Err(error) = transfer.add(at, &chunk) {
                return Some(unwritable(&error));
            }
        }
        if !transfer.is_complete() {
            process.transfer = Some(transfer);
            return None;
        }
        let sender = NodeId(send.from as u64 + 1);
        Some(match transfer.install(sender, send.data, &CLUSTER, self.store_options) {
            Ok(received) => {
                let index = received.at.index;
                self.broken_transfers = 0;
                process.input.snapshots_received.push(received);
                SendResult::Arrived(index)
            }
            Err(why) if why.is_corruption() => SendResult::Corrupt,
            Err(why) if why.is_no_space() => SendResult::NoSpace,
            Err(_) => SendResult::Lost,
        })
    }
}

/// The result of a transfer whose sender cannot read the snapshot. A corrupt snapshot is retaken.
fn unreadable(error: &store::Error) -> SendResult {
    if matches!(error, store::Error::Corrupt { .. } | store::Error::SharedFileLost { .. }) {
        SendResult::Corrupt
    } else {
        SendResult::Lost
    }
}

fn unwritable(error: &store::Error) -> SendResult {
    let is_full = matches!(error, store::Error::Disk(quicraft::disk::Error::NoSpace { .. }));
    if is_full { SendResult::NoSpace } else { SendResult::Lost }
}

/// A snapshot transfer in progress between two nodes.
pub(crate) struct SnapshotSend {
    number: u64,
    from: usize,
    to: usize,
    /// The sender's process epoch.
    epoch: u64,
    term: Term,
    data: DataId,
    file: Outgoing,
    chunk_bytes: usize,
    skips: bool,
}

impl SnapshotSend {
    fn header(&self) -> SnapshotHeader {
        let SnapshotSend { file, term, .. } = self;
        SnapshotHeader {
            term: *term,
            index: file.index(),
            bytes: file.bytes(),
            digest: file.digest(),
        }
    }
}

/// The limit on consecutive random failures. Each file of a snapshot takes at least one chunk, so a
/// snapshot with many files would otherwise never arrive.
const BROKEN_TRANSFERS_MAX: u32 = 8;

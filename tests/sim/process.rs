//! The process of a simulated node.

use std::collections::BTreeMap;
use std::sync::Arc;

use quicraft::compression::Compressor;
use quicraft::node::run::Checkpointer;
use quicraft::node::{
    self, Admission, CheckpointJob, CompactionJob, Input, Mailbox, MembersVersion, Node, Promise,
    RequestBody, Responder, Transfer,
};
use quicraft::raft::NodeId;
use quicraft::store::{UnusedArena, snapshot};
use quicraft::wal::{self, Ordinal, Record, Writer};

use crate::bindings::BindingChecks;
use crate::lost_values::ValueRepair;
use crate::oracle::NodeProgress;
use crate::watchers::Watches;

pub(crate) struct Process {
    pub(crate) node: Node,
    pub(crate) writer: Writer,
    pub(crate) compressor: Compressor,
    pub(crate) input: Input,
    /// The response mailboxes, by stream ID. They are lost when the process exits.
    pub(crate) mailboxes: BTreeMap<u64, Arc<Mailbox>>,
    /// The writes forwarded to the leader, by request ID: the target node and the responder.
    pub(crate) forwarded: BTreeMap<u64, (NodeId, Responder)>,
    pub(crate) turn_is_due: bool,
    /// The time at which the work of the last turn is done.
    pub(crate) busy_until: u64,
    /// The WAL records being written, and those queued behind them.
    pub(crate) writing: Vec<(Ordinal, Record)>,
    pub(crate) work: Vec<(Ordinal, Record)>,
    pub(crate) compaction: Option<CompactionJob>,
    pub(crate) checkpoint: Option<CheckpointJob>,
    pub(crate) checkpointer: Checkpointer,
    /// The checkpointer's clock, which the ticks advance.
    pub(crate) uptime_ns: u64,
    pub(crate) value_repair: ValueRepair,
    pub(crate) discard: node::DiscardPolicy,
    /// The node's snapshot directory, which tracks the files in use.
    pub(crate) snapshots: snapshot::Dir,
    /// Memory that the next compaction can reuse.
    pub(crate) spare: Option<UnusedArena>,
    /// The snapshot being received, or the partial result of an interrupted transfer.
    pub(crate) transfer: Option<Transfer>,
    /// The ID of the snapshot transfer that is currently sending to this node.
    pub(crate) sender: Option<u64>,
    pub(crate) seen: NodeProgress,
    /// The cached admission rules for peer connections, and the membership version they reflect.
    pub(crate) admission: Option<(MembersVersion, Admission)>,
    /// Ticks since the node last knew a leader or queried its peers for the membership.
    pub(crate) leaderless_ticks: u32,
    pub(crate) bindings: BindingChecks,
    pub(crate) watches: Watches,
    /// The ticks until longer lease promises from before the restart expire, and their state.
    pub(crate) outlasts: Option<(u64, Promise)>,
}

impl Process {
    pub(crate) fn start_turn(&mut self, wall_ms: u64, clock_ms: u64, uncommitted_max: u64) {
        self.turn_is_due = false;
        self.input.now_ms = wall_ms;
        self.input.clock_ms = clock_ms;
        self.seen.uncommitted_max = self.uncommitted_max(uncommitted_max);
    }

    /// The limit on uncommitted bytes after the next turn. A leader accepts all writes of a turn,
    /// or none if it is already over the limit.
    fn uncommitted_max(&self, limit: u64) -> u64 {
        let requested = self.input.requests.iter().map(|request| match &request.body {
            RequestBody::Write { command, .. } | RequestBody::WriteAnywhere { command, .. } => {
                command.len() as u64
            }
            _ => 0,
        });
        let deferred = self.input.value_reads.iter().map(|it| it.command_bytes() as u64);
        let requested = requested.chain(deferred).chain([self.node.delayed_bytes() as u64]);
        self.node.core().uncommitted_bytes().max(limit + requested.sum::<u64>() + OTHERS_BYTES)
    }

    /// Advances one tick. If `may_idle` and the WAL has no work, also runs the writer's idle
    /// maintenance. Returns whether it did.
    pub(crate) fn tick(&mut self, may_idle: bool) -> Result<bool, node::Error> {
        self.input.ticks += 1;
        if self.input.ticks < self.node.ticks_until_due() {
            self.input.idle_ticks += 1;
        }
        self.leaderless_ticks += 1;
        let idles = may_idle && self.writing.is_empty() && self.work.is_empty();
        if idles {
            self.input.persisted.extend(self.writer.idle()?);
        }
        self.outlasts.iter_mut().for_each(|(left, _)| *left -= 1);
        match self.outlasts.take_if(|(left, _)| *left == 0).map(|(_, it)| it.shorten()) {
            None | Some(Ok(()) | Err(node::Error::Log(wal::Error::NoSpace { .. }))) => Ok(idles),
            Some(Err(failed)) => Err(failed),
        }
    }
}

/// An allowance for entry owners, headers and the commands that a leader itself proposes in a turn.
const OTHERS_BYTES: u64 = 10_000;

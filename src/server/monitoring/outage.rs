//! The states in which a node is running, but cannot serve requests that need current data.

use std::time::Duration;

/// Why a node cannot serve writes and linearizable reads, which other members may be able to serve.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Outage {
    /// The node is expected to serve in a moment, because it has just started or recovered, or its
    /// cluster is forming.
    Starting,
    /// The data directory was deleted, moved or replaced.
    Displaced,
    Repairing,
    ReceivingSnapshot,
    /// The WAL has no disk space, while a quorum has.
    DiskFull,
    /// The leader sends no entries, because the data does not fit in this node's store.
    TooSmall,
    /// The node has had no leader for longer than an election takes.
    NoLeader,
    /// The event loop has stopped.
    Hung,
    /// The node is replaying its WAL, or applies writes seconds after its leader, if at all.
    Behind,
    /// The leader runs a version that does not raise the feature level to this node's floor while
    /// a member is down.
    BelowFloor,
}

impl Outage {
    /// How long a node counts as starting, and a request waits for it. Shorter than the 5-second
    /// timeout of `etcdctl`, which can then try another member.
    pub(crate) const STARTING_TIME: Duration = Duration::from_secs(3);

    /// Whether requests are rejected instead of waiting.
    pub fn is_lasting(self) -> bool {
        self != Outage::Starting
    }

    pub fn reason(self) -> &'static str {
        match self {
            Outage::Starting => "the node is starting",
            Outage::Displaced => "the node's data directory was deleted, moved or replaced",
            Outage::Repairing => "the node is repairing its data",
            Outage::ReceivingSnapshot => "the node is receiving a snapshot",
            Outage::DiskFull => "the node's disk is full",
            Outage::TooSmall => "the node's store is too small for the data",
            Outage::NoLeader => "the node has no leader",
            Outage::Hung => "the node is hung",
            Outage::Behind => "the node has not caught up",
            Outage::BelowFloor => "the cluster's feature level is too low for the node's version",
        }
    }
}

//! The commands of the golden scripts.

use std::str::FromStr;

use quicraft::raft::NodeId;

/// A node by name, as `n1`.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Id(pub(crate) NodeId);

impl FromStr for Id {
    type Err = String;

    fn from_str(name: &str) -> Result<Id, String> {
        let number = name.strip_prefix('n').and_then(|n| n.parse().ok());
        number.map(|n| Id(NodeId(n))).ok_or_else(|| format!("invalid node name {name}"))
    }
}

/// The commands of a script.
#[derive(goldenscript::Command)]
pub(crate) enum Command {
    /// A new cluster; times in ticks, sizes in bytes, `entries` per message.
    Cluster {
        #[arg(key)]
        nodes: u64,
        #[arg(key)]
        entries: Option<usize>,
        #[arg(key)]
        window: Option<u64>,
        #[arg(key)]
        uncommitted: Option<u64>,
        /// Enables leases on all nodes.
        #[arg(key, optional)]
        lease: bool,
        /// Starts in the bootstrap state, with no voter bound to a data directory.
        #[arg(key, optional)]
        bootstrap: bool,
        /// Uses the rules of etcd's flags: a majority of the initial members can bootstrap.
        #[arg(key, optional)]
        etcd: bool,
    },
    /// Restarts a node with a log of entries of these terms.
    Log {
        node: Id,
        #[arg(optional)]
        terms: Vec<u64>,
        #[arg(key)]
        term: Option<u64>,
        #[arg(key)]
        commit: Option<u64>,
    },
    /// Ticks one node.
    Tick { node: Id, count: u32 },
    /// Ticks one node until it starts an election.
    Campaign { node: Id },
    /// Ticks one node until it starts an election, then delivers all messages so that it wins.
    Elect { node: Id },
    /// Proposes commands of `bytes` each.
    Propose {
        node: Id,
        #[arg(key)]
        count: Option<usize>,
        #[arg(key)]
        bytes: Option<u32>,
    },
    /// Requests a read index.
    Read {
        node: Id,
        #[arg(key)]
        id: u64,
    },
    /// Sets when the disk completes writes: `manual` (on `persist`) or `auto` (immediately).
    Disk { node: Id, mode: String },
    /// Completes all pending writes, or the oldest `count`.
    Persist {
        node: Id,
        #[arg(key)]
        count: Option<usize>,
    },
    /// Delivers the messages in flight, optionally filtered by node, but not their responses.
    Deliver {
        from: Option<Id>,
        to: Option<Id>,
        #[arg(key)]
        count: Option<usize>,
    },
    /// Delivers until no message is left.
    Stabilize,
    /// Drops the messages in flight, optionally filtered by sender and receiver.
    Drop { from: Option<Id>, to: Option<Id> },
    /// Delivers the newest message between two nodes first.
    Overtake { from: Id, to: Id },
    /// Duplicates the messages between two nodes.
    Double { from: Id, to: Id },
    /// Partitions these nodes from all other nodes.
    Partition { nodes: Vec<Id> },
    /// Cuts one direction of one link.
    Cut { from: Id, to: Id },
    /// Sets a node's clock, in milliseconds. Only leases use it.
    Clock { node: Id, ms: u64 },
    /// Restores all links.
    Heal,
    /// Crashes a node, which loses everything that is not durable.
    Crash { node: Id },
    /// Restarts a crashed node.
    Restart { node: Id },
    /// Restarts a node with a different election timeout (in ticks) or lease setting.
    Settings {
        node: Id,
        #[arg(key)]
        election: Option<u32>,
        #[arg(key)]
        lease: Option<bool>,
    },
    /// Wipes a node's disk, and restarts it as an initial member with a new data directory.
    Wipe { node: Id, data: u64 },
    /// Takes a durable snapshot and compacts the log.
    Compact { node: Id, index: u64 },
    /// Delivers a node's snapshot, or an older one at `index`, to another node.
    Snapshot {
        from: Id,
        to: Id,
        #[arg(key)]
        index: Option<u64>,
    },
    /// Sending a snapshot failed.
    SnapshotFailed { from: Id, to: Id },
    /// A forged snapshot.
    ForgeSnapshot {
        from: Id,
        to: Id,
        #[arg(key)]
        term: u64,
        #[arg(key)]
        index: u64,
    },
    /// A forged message: `append`, `heartbeat`, `alive`, `vote`, `appended`, `rejected` or `run`.
    Forge {
        from: Id,
        to: Id,
        kind: String,
        #[arg(key)]
        term: u64,
        #[arg(key, optional)]
        index: u64,
        #[arg(key, optional)]
        index_term: u64,
        #[arg(key, optional)]
        entry_term: u64,
        /// The sender's commit index: one more than `index` by default.
        #[arg(key)]
        commit: Option<u64>,
        /// The sender's data directory, by default its own.
        #[arg(key)]
        data: Option<u64>,
    },
    /// Broadcasts the commit index immediately.
    BroadcastCommit { node: Id },
    /// Transfers leadership.
    Transfer { node: Id },
    /// Asks the leader to add a learner. `stays` disables automatic promotion.
    Add {
        node: Id,
        name: String,
        #[arg(key, optional)]
        manual: bool,
        #[arg(key, optional)]
        rejoins: bool,
        /// The new member's data directory: by default the number in its name, or 0 to add the
        /// member before it joins.
        #[arg(key)]
        data: Option<u64>,
    },
    /// Asks the leader to promote a learner.
    Promote { node: Id, member: Id },
    /// Asks the leader to remove a member.
    Remove { node: Id, member: Id },
    /// Starts a joining node with an empty log.
    Join { node: Id },
    /// Reports the newest membership to a node.
    ReportMembership { node: Id },
    /// Prints each node's effective membership.
    Members,
    /// Reports a failed connection to a node.
    Unreachable { node: Id, peer: Id },
    /// Reports to a node that the process of a peer seems to have exited.
    ExitHint { node: Id, peer: Id },
    /// Prints the state of all nodes.
    Status,
}

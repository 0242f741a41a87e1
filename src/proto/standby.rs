//! The messages of a node that stands in for a member of an etcd cluster. Member IDs, terms and
//! indexes are etcd's, unless stated otherwise.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use super::etcd_ids::EtcdIds;
use crate::raft::{Contact, Membership};

/// Asks another standby for its [`StandbyReport`], or a running node for the [`Successor`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct StandbyQuery {
    /// The sender's cluster ID.
    pub cluster: u64,
    /// The sender's member ID.
    pub member: u64,
    /// The last entry that the sender knows to be committed.
    pub commit_index: u64,
    /// The sender's peer URLs, for a standby that had stopped etcd before the sender was added.
    pub peer_urls: String,
}

/// The last entry of an etcd log. It follows a [`StandbyQuery`] in a second frame, which older
/// versions neither send nor read. The order is defined in Raft 5.4.1.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct LogEnd {
    /// The term of the entry.
    pub term: u64,
    /// The index of the entry.
    pub index: u64,
}

/// The state of a standby.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct StandbyReport {
    /// The standby's member ID.
    pub member: u64,
    /// The highest term that the member has seen.
    pub term: u64,
    /// The term of its last log entry.
    pub last_term: u64,
    /// The index of its last log entry.
    pub last_index: u64,
    /// The voters at its commit index, and after each later membership change in its log.
    pub voter_sets: Vec<BTreeSet<u64>>,
    /// The comma-separated peer URLs of those members, which a lagging standby may not know.
    pub peer_urls: BTreeMap<u64, String>,
    /// What the standby has recorded on its disk.
    pub stage: StandbyStage,
}

/// What a standby reports about its data, so that the standbys can compare it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct StandbyContent {
    /// The last entry that the standby knows to be committed.
    pub commit_index: u64,
    /// The revision after that entry.
    pub revision: u64,
    /// The oldest readable revision.
    pub oldest: u64,
    /// A checksum of the keys at each revision that is the latest in common with another standby.
    /// See also [`StandbyContent::SUMS`].
    pub keys: BTreeMap<u64, u32>,
    /// A checksum of the leases, users and roles after the last log entry.
    pub tables: u32,
    /// The members that have accepted this standby's connection, and reported their content.
    pub reached: BTreeSet<u64>,
}

impl StandbyContent {
    /// Added to each revision in `keys`, which also lists this number itself. A standby of release
    /// 0.1.4 otherwise compares another kind of checksum, and fetches no offer.
    pub const SUMS: u64 = 1 << 63;
}

/// The initial state of the cluster that continues one standby's log, except for the keys and
/// leases, which each member has.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Offer {
    /// The standby, which will never vote.
    pub source: StandbyReport,
    /// The new cluster's first term.
    pub term: u64,
    /// The new cluster's members.
    pub membership: Membership,
    /// Their IDs in etcd.
    pub ids: EtcdIds,
    /// Their client URLs, by node ID.
    pub client_urls: BTreeMap<u64, Vec<String>>,
    /// The users and other metadata, as a snapshot without keys.
    pub metadata: Vec<u8>,
    /// The logs that `entries` extends to the source's log.
    pub prefixes: BTreeSet<LogEnd>,
    /// The entries after the shortest of those logs that may change the data.
    pub entries: Vec<EtcdEntry>,
    /// A checksum of the feature level, revisions, keys and leases after the last entry.
    pub checksum: u32,
}

impl Offer {
    /// The maximum size of an encoded offer.
    pub const BYTES_MAX: usize = 32 << 20;

    /// The new cluster's full name.
    pub fn cluster_name(&self) -> String {
        TakeoverOrigin::from_bytes(self.membership.bootstrap.origin).cluster_name(self.ids.cluster)
    }
}

/// An entry of etcd's log.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct EtcdEntry {
    /// The entry's index.
    pub index: u64,
    /// etcd's encoding of the request.
    pub data: Vec<u8>,
}

/// A node's response to a standby whose member is bound to a data directory.
/// Standbys of other versions compare this text, so it must not change.
pub const ALREADY_BOUND: &str = "this member has already joined with other data";

/// A node's response to a standby whose data does not precede the node's cluster.
/// Standbys of other versions compare this text, so it must not change.
pub const NOT_SUCCESSOR: &str = "has not taken over this etcd cluster";

/// The durable progress of a standby, which advances until `migrate to-etcd` resets it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum StandbyStage {
    /// etcd can be started on the data directory again.
    #[default]
    Unfenced,
    /// etcd cannot run on the data directory.
    Fenced,
    /// The fenced member has given its only vote to this member.
    Voted(u64),
}

/// Whether a supervisor, which runs etcd as its child, can stop etcd for a takeover.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Readiness {
    /// The member cannot be taken over, for this reason.
    Blocked(String),
    /// The member has no recent check.
    Checking,
    /// A recent check has passed.
    Ready,
    /// The supervisor has decided to stop etcd.
    Stopping {
        /// The remaining time.
        after_ms: u64,
    },
}

/// The path on the etcd port at which a standby serves its [`StandbyStatus`] as JSON.
pub const STATUS_PATH: &str = "/quicraft/standby";

/// What `quicraft status` shows for a standby.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct StandbyStatus {
    /// The names of the members in standby.
    pub standbys: Vec<String>,
    /// The name of each other member, and why it is not in standby.
    pub others: Vec<(String, String)>,
    /// Sentences about the state of the takeover and the next step.
    pub notes: Vec<String>,
    /// Whether an etcd member serves the standby's clients.
    pub is_forwarding: bool,
}

/// The cluster that has taken over from etcd, and a standby's identity in it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Successor {
    /// The cluster's full name.
    pub cluster: String,
    /// The standby's node ID.
    pub id: u64,
    /// The standby's name and peer URLs.
    pub own: Contact,
    /// All members.
    pub members: Vec<Contact>,
}

/// The origin of a cluster that has taken over from etcd; see [`crate::raft::Bootstrap::origin`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TakeoverOrigin {
    /// The last entry that was taken over.
    pub last_index: u64,
    /// Distinguishes takeovers of the same data. The low half is random. The high half is the term
    /// of the last entry, or also random if a release without feature level 12 has taken over.
    pub nonce: u64,
}

impl TakeoverOrigin {
    /// The origin of a takeover of the log that ends at `last`.
    pub fn new(last: LogEnd, random: u32) -> TakeoverOrigin {
        TakeoverOrigin { last_index: last.index, nonce: last.term << 32 | u64::from(random) }
    }

    /// The end of the log that was taken over.
    pub fn log_end(self) -> LogEnd {
        LogEnd { term: self.nonce >> 32, index: self.last_index }
    }

    /// Decodes an origin. The result is valid only if the cluster has the derived name.
    pub fn from_bytes(origin: [u8; 16]) -> TakeoverOrigin {
        let origin = u128::from_le_bytes(origin);
        TakeoverOrigin { last_index: (origin >> 64) as u64, nonce: origin as u64 }
    }

    /// Encodes the origin.
    pub fn to_bytes(self) -> [u8; 16] {
        (u128::from(self.last_index) << 64 | u128::from(self.nonce)).to_le_bytes()
    }

    /// The full name of the cluster with this origin that succeeds the given etcd cluster.
    pub fn cluster_name(self, etcd_cluster: u64) -> String {
        let id = etcd_cluster ^ self.nonce;
        format!("etcd-{:08x}-{:08x}", id >> 32, id as u32)
    }
}

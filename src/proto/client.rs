//! Requests and replies between clients and nodes.
//!
//! The first frame on a connection's first stream is a hello (see [`super::handshake`]), to which
//! the node responds with [`Reply::Hello`]. That stream then multiplexes requests: replies arrive
//! in any order and carry their request ID. Scans, snapshots and requests larger than
//! [`super::limits::LARGE_BYTES`] each use a separate stream.

use std::borrow::Cow;

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::author::Stamp;
use super::command::{Level, Outcome};
use super::handshake::TailWith;
use super::inspect::{CheckResult, PageHead, Pass, RelayFailure, ReportFile};
use super::lease::{LeaseId, LeaseReply};
use super::range::KeyRange;
use super::select::Filter;
pub use super::select::ScanMode;
pub use super::status::{
    CertificateStatus, FrontendStats, PeerStatus, PortStats, RoleName, Status,
};
use super::txn::Txn;

/// The consistency level of a read.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub enum Consistency {
    /// Reflects every write that any node acknowledged before the read started.
    #[default]
    Linearizable,
    /// Reads the contacted node's applied state, which may be stale. Needs no quorum.
    Local,
}

/// Reads one key.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Get<'a> {
    /// The key, 1 to `KEY_BYTES_MAX` bytes long.
    #[serde(borrow, with = "serde_bytes")]
    pub key: &'a [u8],
    /// The consistency level.
    pub consistency: Consistency,
    /// The revision to read at; `None` for the latest.
    pub revision: Option<u64>,
}

/// Reads a key range in order, at a single revision.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Scan<'a> {
    /// The inclusive start of the range; empty for the first key.
    #[serde(borrow, with = "serde_bytes")]
    pub from: &'a [u8],
    /// The exclusive end of the range; `None` for no upper bound.
    #[serde(borrow)]
    pub to: Option<&'a serde_bytes::Bytes>,
    /// The maximum number of rows; `u64::MAX` for no limit.
    pub limit: u64,
    /// Whether to return the keys in descending order.
    pub reverse: bool,
    /// Whether to return rows, only keys, or only a count.
    pub mode: ScanMode,
    /// The consistency level.
    pub consistency: Consistency,
    /// The revision to read at; `None` for the latest.
    pub revision: Option<u64>,
    /// Bounds on the revisions of the returned rows.
    pub filter: Filter,
}

/// A read-only transaction, which does not go through the Raft log.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Query<'a> {
    /// The consistency level.
    pub consistency: Consistency,
    /// The transaction to evaluate.
    #[serde(borrow)]
    pub txn: Txn<'a>,
}

/// Streams the changes to a key range for as long as the stream is open.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Watch<'a> {
    /// The keys to watch.
    #[serde(borrow)]
    pub keys: KeyRange<'a>,
    /// The first revision to report, which may be in the future; `None` for the next revision.
    pub from: Option<u64>,
    /// Whether each change includes the previous value.
    pub previous: bool,
    /// The kinds of changes to report.
    pub kinds: ChangeKinds,
}

/// An option that may follow a [`Watch`] in its frame.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum WatchOption {
    /// Requests [`Reply::StampedChanges`] instead of [`Reply::Changes`].
    Stamps,
}

/// Lists the changes to a key range that have not been compacted, newest revision first.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct History<'a> {
    /// The keys whose changes to list.
    #[serde(borrow)]
    pub keys: KeyRange<'a>,
    /// The maximum number of changes; `u64::MAX` for no limit.
    pub limit: u64,
}

/// The kinds of changes that a watch reports.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub enum ChangeKinds {
    /// Both puts and deletes.
    #[default]
    All,
    /// Only puts.
    Puts,
    /// Only deletes.
    Deletes,
    /// No changes: the watch reports only its progress.
    None,
}

impl ChangeKinds {
    /// Whether these kinds include a put (if `is_put`) or a delete.
    pub(crate) fn has(self, is_put: bool) -> bool {
        match self {
            ChangeKinds::All => true,
            ChangeKinds::Puts => is_put,
            ChangeKinds::Deletes => !is_put,
            ChangeKinds::None => false,
        }
    }
}

/// One key with its value.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Row<'a> {
    /// The key.
    #[serde(borrow, with = "serde_bytes")]
    pub key: &'a [u8],
    /// The value; empty in a keys-only scan.
    #[serde(borrow, with = "serde_bytes")]
    pub value: Cow<'a, [u8]>,
    /// The key's revisions, version and lease.
    pub meta: Meta,
}

/// The metadata of a key-value pair.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Meta {
    /// The revision that last modified the key.
    pub revision: u64,
    /// The revision that created the key, after its last deletion if there was one.
    pub create_revision: u64,
    /// The number of writes since the key was created; 1 for a new key.
    pub version: u64,
    /// The key's lease.
    pub lease: LeaseId,
}

/// A change of a key.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Change<'a> {
    /// The key that changed.
    #[serde(borrow, with = "serde_bytes")]
    pub key: &'a [u8],
    /// The revision of the change.
    pub revision: u64,
    /// The new value; `None` if the key was deleted.
    #[serde(borrow)]
    pub now: Option<Row<'a>>,
    /// The previous value, if the watch requested it, the key existed, and that revision has not
    /// been compacted.
    #[serde(borrow)]
    pub before: Option<Row<'a>>,
}

/// The result of one executed transaction step. Skipped steps have no result.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum StepResult<'a> {
    /// The result of [`Step::If`](super::txn::Step::If): whether all comparisons succeeded. The
    /// results of the chosen branch follow.
    If(bool),
    /// The result of [`Step::Put`](super::txn::Step::Put).
    Put {
        /// The previous value, if it was requested and the key existed.
        #[serde(borrow)]
        previous: Option<Row<'a>>,
    },
    /// The result of [`Step::Delete`](super::txn::Step::Delete).
    Deleted {
        /// The number of deleted keys.
        count: u64,
        /// The deleted rows in key order, if they were requested.
        #[serde(borrow)]
        previous: Vec<Row<'a>>,
    },
    /// The result of [`Step::Select`](super::txn::Step::Select).
    Rows {
        /// The selected rows.
        #[serde(borrow)]
        rows: Vec<Row<'a>>,
        /// The number of keys in the range, ignoring the limit and the filter.
        count: u64,
        /// Whether the limit truncated the result.
        more: bool,
    },
}

/// A cluster member, as reported to clients.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct MemberInfo {
    /// The member ID.
    pub id: u64,
    /// The node's name, which must match its certificate.
    pub name: String,
    /// `host:port` for clients.
    pub client_address: String,
    /// `host:port` for other nodes.
    pub peer_address: String,
    /// Whether the member is a voter or a learner.
    pub kind: MemberKind,
}

/// A member's voting status.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub enum MemberKind {
    /// Votes and counts toward the quorum.
    #[default]
    Voter,
    /// Receives the Raft log but does not vote.
    Learner,
    /// A voter that counts toward the quorum until its removal completes.
    Leaving,
}

#[cfg(feature = "server")]
impl MemberKind {
    /// The name in tables and JSON.
    pub(crate) fn name(self) -> &'static str {
        match self {
            MemberKind::Voter => "voter",
            MemberKind::Learner => "learner",
            MemberKind::Leaving => "leaving",
        }
    }
}

/// A membership change or leadership transfer (admin only).
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub enum Manage {
    /// Adds a learner.
    Add {
        /// The node's name, as in its certificate.
        name: String,
        /// `host:port` for other nodes.
        peer_address: String,
        /// `host:port` for clients.
        client_address: String,
        /// The ID of the joining node's data directory; 0 to add a node that will join later.
        data: u64,
        /// Whether the learner is promoted only on request.
        stays: bool,
        /// Whether the learner replaces the member of the same name, which has lost its data.
        rejoins: bool,
    },
    /// Promotes a learner to voter.
    Promote {
        /// The learner's id.
        id: u64,
    },
    /// Permanently removes a member.
    Remove {
        /// The member's id.
        id: u64,
    },
    /// Transfers leadership to another voter.
    Transfer {
        /// The voter's id.
        to: u64,
    },
    /// Replaces the peer URLs of a member that was started with `quicraft etcd`.
    #[doc(hidden)]
    SetPeerUrls {
        /// The member's id.
        id: u64,
        /// The URLs, separated by commas.
        urls: String,
    },
}

#[cfg(feature = "storage")]
impl Manage {
    /// Adds a member for the node that will start with etcd's flags and these peer URLs.
    pub(crate) fn reserve(urls: &str, is_learner: bool) -> Manage {
        let [name, peer_address, client_address] = [urls, urls, ""].map(str::to_owned);
        Manage::Add {
            name,
            peer_address,
            client_address,
            data: 0,
            stays: is_learner,
            rejoins: false,
        }
    }
}

/// The reply to [`Hello`](super::handshake::Hello). Its format is the same in all versions.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct HelloReply {
    /// The negotiated protocol version: the highest that both sides support.
    pub version: u16,
    /// The ID of the responding node.
    pub node_id: u64,
    /// The ID of the leader, if the node knows it.
    pub leader: Option<u64>,
    /// All members of the cluster.
    pub members: Vec<MemberInfo>,
    /// The maximum value size in bytes.
    pub value_bytes_max: u64,
    /// The node's applied index, which a client sends as `since_index` in a sessionless write.
    pub applied_index: u64,
    /// The identity of the node's cluster, followed by fields that later versions add.
    pub tail: TailWith<ClusterFingerprint>,
}

/// Distinguishes clusters that share a CA. Empty if the node is not a member of a bootstrapped
/// cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClusterFingerprint {
    /// A digest of the cluster's bootstrap configuration; zero if unknown.
    pub bootstrap: u64,
    /// The committed members by ID, each with a digest of its data directory ID.
    pub bindings: BTreeMap<u64, u64>,
}

impl ClusterFingerprint {
    /// Whether the two fingerprints certainly belong to different clusters. A member ID is never
    /// bound to a second data directory, so fingerprints of one cluster never conflict.
    pub fn conflicts_with(&self, other: &ClusterFingerprint) -> bool {
        let is_known = self.bootstrap != 0 && other.bootstrap != 0;
        let differs = |(id, data)| other.bindings.get(id).is_some_and(|known| known != data);
        is_known && (self.bootstrap != other.bootstrap || self.bindings.iter().any(differs))
    }
}

/// A node's reply to a client request.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Reply<'a> {
    /// The reply to [`Hello`](super::handshake::Hello).
    Hello(HelloReply),
    /// The replicated outcome of a write.
    Outcome(Outcome),
    /// The reply to a [`Get`] of an existing key.
    Value {
        /// The key's revisions, version and lease.
        meta: Meta,
        /// The value.
        #[serde(borrow, with = "serde_bytes")]
        value: &'a [u8],
    },
    /// The reply to a [`Get`] of a missing key.
    NotFound,
    /// The next page of a [`Scan`]. More frames follow.
    #[serde(borrow)]
    Rows(Vec<Row<'a>>),
    /// The last frame of a [`Scan`].
    ScanEnd {
        /// The total number of rows.
        rows: u64,
        /// The revision at which all rows were read.
        revision: u64,
        /// Whether the limit ended the scan before the end of the range.
        more: bool,
    },
    /// The reply to a status request.
    Status(Box<Status>),
    /// The request was rejected.
    Refused(Refusal),
    /// The value for a [`Get`] is too large for the shared stream. Retry on a separate stream.
    Large,
    /// A [`Manage`] request or log level change has completed, or a leadership transfer started.
    Managed {
        /// The ID of the affected member.
        id: u64,
    },
    /// The snapshot for a [`super::frame::FrameKind::GetSnapshot`] is still being taken.
    SnapshotPending,
    /// The requested snapshot is ready, and its bytes follow.
    SnapshotStart {
        /// The last log index that the snapshot covers.
        index: u64,
        /// The size of the snapshot file.
        bytes: u64,
    },
    /// The next bytes of the requested snapshot.
    #[serde(borrow)]
    SnapshotChunk(&'a serde_bytes::Bytes),
    /// The first frame of a [`Scan`]. If the stream breaks, the client can resume at this revision
    /// on another node.
    ScanStart {
        /// The revision at which all rows are read.
        revision: u64,
    },
    /// The reply to an applied transaction or a [`Query`].
    Transacted {
        /// The new revision, or the current one if nothing changed.
        revision: u64,
        /// Whether the comparisons of the first step succeeded.
        succeeded: bool,
        /// The results of the executed steps, in order. `None` if they are unavailable, because the
        /// transaction was retried after its revision had been compacted or the results exceed the
        /// frame size.
        #[serde(borrow)]
        results: Option<Vec<StepResult<'a>>>,
    },
    /// The reply to a [`LeaseRequest`](super::lease::LeaseRequest).
    Lease(LeaseReply),
    /// The first frame of a [`Watch`].
    WatchStart {
        /// The first revision that is reported.
        from: u64,
    },
    /// The next changes for a [`Watch`], in order. Empty for a progress notification.
    Changes {
        /// All changes up to this revision are reported, except those deferred by `fragment`.
        until: u64,
        /// Whether the next message has more changes from the same revision as the last one here.
        fragment: bool,
        /// The changed keys and their values.
        #[serde(borrow)]
        changes: Vec<Change<'a>>,
    },
    /// The reply to [`AdminRequest::Health`](super::inspect::AdminRequest::Health).
    Health(Vec<CheckResult>),
    /// The reply to [`AdminRequest::Pass`](super::inspect::AdminRequest::Pass).
    Pass(Pass),
    /// The reply to [`AdminRequest::Report`](super::inspect::AdminRequest::Report) and
    /// [`AdminRequest::Metrics`](super::inspect::AdminRequest::Metrics).
    Report(Vec<ReportFile<'a>>),
    /// Like [`Reply::Changes`], for a watch with [`WatchOption::Stamps`].
    StampedChanges {
        /// As in [`Reply::Changes`].
        until: u64,
        /// As in [`Reply::Changes`].
        fragment: bool,
        /// The changed keys and their values.
        #[serde(borrow)]
        changes: Vec<Change<'a>>,
        /// The revisions of the changes whose stamp is known, ascending.
        stamps: Vec<(u64, Stamp)>,
    },
    /// The next page of a [`History`], which may be empty. More frames follow.
    History {
        /// The changed keys and their values.
        #[serde(borrow)]
        changes: Vec<Change<'a>>,
        /// The revisions of the changes whose stamp is known, ascending.
        stamps: Vec<(u64, Stamp)>,
    },
    /// The last frame of a [`History`].
    HistoryEnd {
        /// The oldest revision that has not been compacted.
        oldest: u64,
        /// Whether the limit has cut off older changes.
        more: bool,
    },
    /// The encoded reply of another member to a relayed request.
    #[serde(borrow)]
    Relayed(Result<&'a serde_bytes::Bytes, RelayFailure>),
    /// The first reply to a [`PageRequest`](super::inspect::PageRequest).
    PageHead(PageHead),
    /// The next bytes of a page's body, which ends with the stream.
    #[serde(borrow)]
    PageChunk(&'a serde_bytes::Bytes),
    /// The reply to [`AdminRequest::LastRestore`](super::inspect::AdminRequest::LastRestore): the
    /// first revision after the latest restore, forced recovery, salvage or takeover, if any.
    LastRestore(Option<u64>),
}

/// The snapshot that a client requests.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum SnapshotKind {
    /// All values, or a failure.
    #[default]
    Complete,
    /// Lost values are marked instead of causing a failure.
    Partial,
    /// The state of a node that has lost its files, in etcd's format. It needs no quorum.
    InMemory,
}

impl SnapshotKind {
    /// Why any other node rejects [`SnapshotKind::InMemory`]. Clients compare this text.
    pub const HAS_FILES: &str = "the node has its files, so a snapshot needs a quorum";
}

/// Why a request was rejected. The variant determines how the client should react.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Refusal {
    /// Retry at the leader; nothing was done.
    NotLeader {
        /// The ID of the leader, if the node knows it.
        leader: Option<u64>,
    },
    /// Too many requests are waiting. Try again later; nothing was done.
    Busy {
        /// The suggested delay before retrying.
        retry_after_ms: u32,
    },
    /// A part of the request is longer than allowed; nothing was done.
    TooLarge {
        /// The limit in bytes.
        limit: u64,
    },
    /// There is no disk space or memory for more data; nothing was done.
    NoSpace,
    /// Leadership was lost after the write was appended, so it may or may not be applied. Retrying
    /// with the same sequence number is safe.
    Unknown,
    /// The requested revision has been compacted.
    Compacted {
        /// The oldest readable revision.
        oldest: u64,
    },
    /// The certificate's role does not permit the request; nothing was done.
    Denied {
        /// The encoded [`Denial`].
        role: String,
    },
    /// The request is invalid; nothing was done.
    Invalid {
        /// Why the request is invalid.
        reason: String,
    },
    /// The cluster's feature level is too low for the command, because some member runs an older
    /// version. Nothing was done.
    LevelTooLow {
        /// The level that the command needs.
        needed: Level,
        /// The level of the cluster.
        level: Level,
    },
    /// A membership change was rejected. It is sent only between nodes; see
    /// [`Refusal::without_cause`].
    Change {
        /// Selects the error of the etcd API.
        cause: ChangeCause,
        /// The explanation for an operator.
        reason: String,
    },
}

/// The causes of a rejected membership change that etcd clients distinguish.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ChangeCause {
    /// The new voters could not commit writes.
    NoQuorum,
    /// The member to remove is the only voter.
    LastVoter,
    /// No member has the ID.
    UnknownMember,
    /// The member to promote is already a voter.
    NotLearner,
    /// The learner lags behind, or lacks memory or disk space.
    LearnerNotReady,
    /// Another member has the address.
    AddressTaken,
}

impl Refusal {
    /// The rejection for a brief overload.
    pub const BUSY: Refusal = Refusal::Busy { retry_after_ms: 20 };

    /// The rejection of a write while a `CORRUPT` alarm is raised.
    /// Nodes of other versions compare this text, so it must not change.
    pub fn corrupt_alarm() -> Refusal {
        let reason = "a CORRUPT alarm is raised: see `quicraft manual alerts/Corruption.md`";
        Refusal::Invalid { reason: reason.to_owned() }
    }

    /// The form for native clients, which cannot decode [`Refusal::Change`].
    pub fn without_cause(self) -> Refusal {
        match self {
            Refusal::Change { reason, .. } => Refusal::Invalid { reason },
            refusal => refusal,
        }
    }

    /// Why access was denied, if it was.
    pub fn denial(&self) -> Option<Denial<'_>> {
        match self {
            Refusal::Denied { role } => Some(Denial::decode(role)),
            _ => None,
        }
    }
}

/// Why access was denied. On the wire, it is the `role` of [`Refusal::Denied`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Denial<'a> {
    /// The client's role lacks the permission.
    Role(&'a str),
    /// The client's certificate has been revoked.
    Revoked,
    /// The request is outside the client's key ranges.
    Confined,
    /// An etcd client must authenticate again.
    Unauthenticated,
    /// The request needs a client certificate or an etcd user.
    Anonymous,
    /// The client's etcd user lacks the permission.
    User,
}

impl<'a> Denial<'a> {
    /// Reads the `role` of a denial.
    pub fn decode(role: &'a str) -> Denial<'a> {
        use Denial::{Anonymous, Confined, Revoked, Unauthenticated, User};
        let causes = [Revoked, Confined, Unauthenticated, Anonymous, User];
        causes.into_iter().find(|cause| cause.encode() == role).unwrap_or(Denial::Role(role))
    }

    fn encode(self) -> &'a str {
        match self {
            Denial::Role(role) => role,
            Denial::Revoked => "revoked",
            Denial::Confined => "confined",
            Denial::Unauthenticated => "unauthenticated",
            Denial::Anonymous => "anonymous",
            Denial::User => "user",
        }
    }
}

/// The cause as it appears in the audit log.
impl std::fmt::Display for Denial<'_> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(match self {
            Denial::Role(role) => return write!(f, "role {role}"),
            Denial::Revoked => "revoked certificate",
            Denial::Confined => "confined client",
            Denial::Unauthenticated => "no valid login",
            Denial::Anonymous => "anonymous client",
            Denial::User => "the etcd user lacks the permission",
        })
    }
}

impl From<Denial<'_>> for Refusal {
    fn from(denial: Denial<'_>) -> Refusal {
        Refusal::Denied { role: denial.encode().to_owned() }
    }
}

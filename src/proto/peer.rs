//! Messages between nodes.
//!
//! - The first frame of a connection's first stream is a [`PeerHello`].
//! - A `Raft` frame is the postcard encoding of a [`Message`]. For `AppendEntries`, the entries
//!   follow in the WAL's batch encoding, so they are encoded once for all followers.
//! - A snapshot uses a dedicated bidirectional stream. The sender starts with a [`SnapshotHeader`],
//!   and the receiver responds with [`SnapshotWanted`]. `SnapshotChunk` frames then carry the file
//!   in order. The receiver ends the transfer with [`SnapshotDone`], which may also be its first
//!   response. A [`SnapshotSkip`] may precede it.
//! - Each node periodically sends a [`StateHash`] to all other nodes.
//! - Each node periodically sends its [`Resources`] to all other nodes.
//! - After a slow fsync, a follower sends a [`SyncTime`] just before its `Appended`.
//! - A follower forwards client requests to the leader on one shared bidirectional stream. A
//!   `ForwardRequest` frame contains a [`ForwardKind`], a [`ForwardedClient`] and the request.
//!   The leader responds with the client's `Reply` under the same request ID, in any order.
//! - A node without a leader may have an outdated membership. It sends an empty `GetMembers` frame
//!   on a dedicated stream, and receives a committed [`crate::raft::MembershipAt`].
//! - A node with a corrupt WAL sends [`FetchEntries`] on a dedicated stream, and receives one
//!   [`Fetched`].
//! - A node with a corrupt snapshot shard sends [`FetchRange`] on a dedicated stream, and receives
//!   a series of [`FetchedKeys`]. If the peer cannot supply the keys, it sends [`FetchSnapshot`],
//!   receives a [`SnapshotHeader`] and the `SnapshotChunk` frames, and may send a [`SnapshotSkip`].
//! - A node with a corrupt value file sends [`FetchKeys`] for each value, and then [`FetchValue`].
//! - A node collects data for its status page from its peers: see [`super::report`].

use std::collections::BTreeMap;

use serde::{Deserialize, Deserializer, Serialize};

use super::Malformed;
use super::command::Level;
use super::compression::Compression;
use super::handshake::{TailWith, Versions};
use super::users::Login;
use crate::raft::{Bootstrap, Contact, DataId, Index, Message, NodeId, Term};

/// The hello message on a peer connection. The sender's name comes from its certificate. The format
/// never changes; see [`super::handshake`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PeerHello {
    /// The protocol versions that the sender supports.
    pub versions: Versions,
    /// The sender's member ID.
    pub from: NodeId,
    /// The ID of the sender's data directory.
    pub data: DataId,
    /// The intended receiver. 0 means any node with the expected certificate name, and allows only
    /// a membership query.
    pub to: NodeId,
    /// The ID of the receiver's data directory, if known.
    pub to_data: Option<DataId>,
    /// The bootstrap configuration of the sender's cluster, if its log has it.
    pub bootstrap: Option<Bootstrap>,
    /// The sender's `host:port` for other nodes.
    pub peer_address: String,
    /// The sender's `host:port` for clients.
    pub client_address: String,
    /// The highest feature level that the sender supports.
    pub level: Level,
    /// Fields that not every version sends.
    pub tail: TailWith<PeerExtensions>,
}

impl PeerHello {
    /// Whether the sender knows any member's data directory, so that its cluster has had a leader.
    pub fn has_bindings(&self) -> bool {
        self.to_data.is_some() || !self.tail.0.bindings.is_empty()
    }

    /// The duration of the sender's lease promise in milliseconds; 0 if it makes none.
    pub fn promise_ms(&self) -> u64 {
        self.tail.0.promise_ms.unwrap_or(0)
    }
}

/// The tail of a [`PeerHello`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PeerExtensions {
    /// How long the node refuses to vote for other nodes after each heartbeat response; `None` if
    /// it makes no promise. See [`crate::raft`].
    pub promise_ms: Option<u64>,
    /// The members' data directories, according to the sender's committed membership.
    #[serde(deserialize_with = "or_default")]
    pub bindings: BTreeMap<NodeId, DataId>,
    /// Whether the sender was bootstrapped with a root password, and has yet to enable
    /// authentication. The receiver then keeps its etcd port closed too.
    #[serde(deserialize_with = "or_default")]
    pub awaits_root: bool,
    /// Whether the sender is a removed node that does not have the intermediate CA's key.
    #[serde(deserialize_with = "or_default")]
    pub lacks_signer_key: bool,
}

impl PeerExtensions {
    /// `promise_ms` is 0 if the node makes no promise.
    pub fn new(promise_ms: u64, bindings: BTreeMap<NodeId, DataId>) -> PeerExtensions {
        let promise_ms = (promise_ms > 0).then_some(promise_ms);
        PeerExtensions { promise_ms, bindings, ..PeerExtensions::default() }
    }
}

/// Reads a trailing field that an older peer omits. Even the hello of a peer below the floor must
/// be decoded, so that the rejection can name the release to upgrade it to.
fn or_default<'de, D: Deserializer<'de>, T: Deserialize<'de> + Default>(
    deserializer: D,
) -> Result<T, D::Error> {
    Ok(T::deserialize(deserializer).unwrap_or_default())
}

/// The first message of a snapshot transfer.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SnapshotHeader {
    /// The sender's term.
    pub term: Term,
    /// The last entry that the snapshot covers.
    pub index: Index,
    /// Length of the file in bytes.
    pub bytes: u64,
    /// The digest that identifies the file.
    pub digest: [u8; 16],
}

/// The receiver's request for the snapshot file.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SnapshotWanted {
    /// The first byte to send. The receiver has kept the earlier ones from an interrupted transfer.
    pub offset: u64,
}

/// Byte ranges of a snapshot that the receiver already has. The sender skips those that it has not
/// sent yet.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SnapshotSkip {
    /// Half-open byte ranges in ascending order; at most [`SKIP_RANGES_MAX`].
    pub ranges: Vec<(u64, u64)>,
}

impl SnapshotSkip {
    /// Asks the sender to read and verify every chunk, but to send only its last byte. A sender
    /// that does not know this request skips nothing, so it needs no feature level.
    pub const VERIFY: SnapshotSkip = SnapshotSkip { ranges: Vec::new() };
}

/// Maximum byte ranges in one `SnapshotSkip` frame. Data in further ranges is sent, not skipped.
pub const SKIP_RANGES_MAX: usize = 3000;

/// The stream error code with which a receiver that has no disk space for a snapshot stops the
/// stream, in addition to sending [`SnapshotDone`].
pub const NO_SPACE: u32 = 1;

/// A hash of a node's store after applying an entry. It must be equal on all nodes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct StateHash {
    /// The index of the last applied entry.
    pub index: Index,
    /// A hash over all entries up to `index` and their outcomes.
    pub hash: u64,
}

/// How long a follower took to persist the entries that it is about to acknowledge.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SyncTime {
    /// The index of the first entry.
    pub first: Index,
    /// The index of the last entry.
    pub last: Index,
    /// Microseconds from the arrival of the entries until all of them were durable.
    pub took_us: u64,
}

/// A node's capacity, from which each node derives the limits of the cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Resources {
    /// The sender's `store_max`.
    pub store_bytes_max: u64,
    /// The size of the sender's store.
    pub store_bytes: u64,
    /// The bytes of new data that the sender's disk can take, leaving space for deletes and for the
    /// next snapshot; 0 if the disk is full.
    pub disk_headroom_bytes: u64,
    /// The last entry that is durable on the sender.
    pub durable_index: Index,
    /// Set by a leader that has paused replication to the receiver: the store size that the
    /// receiver would need to catch up.
    pub receiver_needs_bytes: Option<u64>,
}

/// The body of a `Resources` frame.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ResourceReport {
    /// The part that every version sends.
    pub resources: Resources,
    /// The sender's `value_cache`, which release 0.1.4 omits until it has caught up.
    pub cache_bytes: Option<u64>,
}

impl ResourceReport {
    /// Appends the report to `body`.
    pub fn encode(&self, body: &mut Vec<u8>) {
        super::encode(&self.resources, body);
        self.cache_bytes.iter().for_each(|bytes| super::encode(bytes, body));
    }

    /// Decodes a report of any version.
    ///
    /// # Errors
    /// If the body is not a report.
    pub fn decode(body: &[u8]) -> Result<ResourceReport, Malformed> {
        const WHAT: &str = "resource report";
        let (resources, rest) = postcard::take_from_bytes(body).map_err(|_| Malformed(WHAT))?;
        let cache_bytes = (!rest.is_empty()).then(|| super::decode(rest, WHAT)).transpose()?;
        Ok(ResourceReport { resources, cache_bytes })
    }
}

/// The result of a snapshot transfer.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SnapshotDone {
    /// Whether the receiver has the snapshot now, or a newer one.
    pub installed: bool,
    /// Whether the received bytes were not a valid snapshot of this cluster.
    pub corrupt: bool,
}

/// Requests entries that a corrupt WAL has lost. `anchor` is an intact later entry: any log that
/// contains it has identical entries before it (Log Matching, Raft 5.3).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FetchEntries {
    /// The first missing index.
    pub first: Index,
    /// The last missing index.
    pub last: Index,
    /// The index and term of an entry at or after `last` in the requester's log.
    pub anchor: (Index, Term),
}

/// The response to [`FetchEntries`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Fetched<'a> {
    /// As many of the requested entries as fit, starting with the first, in the WAL's batch
    /// encoding.
    Entries {
        /// The encoded entries; never empty.
        #[serde(borrow, with = "serde_bytes")]
        entries: &'a [u8],
    },
    /// The responder's log lacks the request's `anchor` entry, or has compacted these entries.
    Unavailable,
}

/// Requests the keys of a shard that is corrupt in the requester's snapshot.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FetchKeys {
    /// The inclusive start of the shard's key range.
    #[serde(with = "serde_bytes")]
    pub from: Vec<u8>,
    /// The exclusive end of the shard's key range; `None` for the last shard.
    #[serde(with = "serde_bytes")]
    pub before: Option<Vec<u8>>,
    /// The oldest readable revision in the snapshot.
    pub oldest: u64,
    /// The snapshot's revision.
    pub newest: u64,
}

impl FetchKeys {
    /// Whether this requests one key at one revision, in order to replace a lost value. A responder
    /// without that revision sends its nearest one, which often has the same version of the key.
    pub fn is_for_value(&self) -> bool {
        let last = self.before.as_ref().and_then(|before| before.strip_suffix(&[0]));
        self.oldest == self.newest && last == Some(&self.from)
    }

    /// Whether the key belongs to the shard.
    pub fn contains(&self, key: &[u8]) -> bool {
        *self.from <= *key && self.before.as_deref().is_none_or(|before| key < before)
    }
}

/// Like [`FetchKeys`], but a peer that is itself under repair may replay its WAL up to the
/// snapshot's entry, and may supply only the start of the range.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FetchRange {
    /// The keys and their revisions.
    pub keys: FetchKeys,
    /// The index of the snapshot's last entry, which is committed.
    pub index: Index,
    /// The term of that entry.
    pub term: Term,
}

/// Requests a whole snapshot, to replace one whose corrupt shards cannot be fetched.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FetchSnapshot {
    /// The lowest snapshot index from which the requester's WAL can continue.
    pub at_least: Index,
}

/// Requests a value by its position in a value file. A peer under repair may have the same file,
/// although it has lost the keys. Any other peer closes the stream, as do versions that lack this
/// request, so it needs no feature level.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FetchValue {
    /// The BLAKE3 hash of the file's contents.
    pub file_hash: [u8; 32],
    /// The length of those contents.
    pub file_bytes: u32,
    /// The offset of the value in the file.
    pub offset: u32,
    /// The stored size of the value.
    pub bytes: u32,
}

/// One message of the response to [`FetchKeys`] or [`FetchRange`]. A node that lags behind the
/// snapshot does not respond to [`FetchKeys`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum FetchedKeys<'a> {
    /// The only message if the responder does not have the keys at the snapshot's revision.
    Unavailable,
    /// The first message.
    Start {
        /// The oldest revision sent: the requested one, or a later one if that was compacted.
        oldest: u64,
    },
    /// First the older versions that are visible at the oldest revision, in key order, then all
    /// changes from that revision onward, in the order in which they were made.
    Versions(#[serde(borrow)] Vec<KeyVersion<'a>>),
    /// The last message.
    End,
    /// The first message if only the start of the range follows; only for a [`FetchRange`].
    StartPrefix {
        /// As in [`FetchedKeys::Start`].
        oldest: u64,
        /// The exclusive end of the keys that follow.
        #[serde(borrow, with = "serde_bytes")]
        before: &'a [u8],
    },
    /// Like [`FetchedKeys::Versions`], if some of the values are compressed.
    CompressedVersions(#[serde(borrow)] Vec<(KeyVersion<'a>, Option<Compression>)>),
}

/// A version of a key.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct KeyVersion<'a> {
    /// The key.
    #[serde(borrow, with = "serde_bytes")]
    pub key: &'a [u8],
    /// The value; `None` for a deletion.
    #[serde(borrow, with = "serde_bytes")]
    pub value: Option<&'a [u8]>,
    /// The revision that wrote this version.
    pub revision: u64,
    /// The position of this change within its revision (etcd's sub-revision).
    pub count: u32,
    /// The revision that created the key.
    pub create_revision: u64,
    /// The number of writes since the key was created.
    pub version: u64,
    /// The key's lease; 0 for none.
    pub lease: u64,
}

impl KeyVersion<'_> {
    /// An upper bound on the encoded size.
    pub fn bytes(&self) -> usize {
        self.key.len() + self.value.map_or(0, <[u8]>::len) + 64
    }
}

/// A request by a node of `quicraft etcd` that is not running as a member yet.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum StartRequest {
    /// Asks which member the receiver is.
    Identify,
    /// Asks to become the member that was added with these peer URLs.
    Join {
        /// The sender's name.
        name: String,
        /// The sender's peer URLs, separated by commas.
        urls: String,
        /// The ID of the sender's data directory.
        data: u64,
        /// The sender's cluster, if it replaces the member with its name, whose data is corrupt.
        rejoins: Option<String>,
    },
    /// Asks for the state of a takeover from etcd.
    Standby(super::standby::StandbyQuery),
    /// Asks whether the sender may bootstrap without data. Only [`StartResponse::Rejected`] forbids
    /// it.
    Bootstrap {
        /// The full name of the cluster that the sender's flags define.
        cluster: String,
        /// The sender's name.
        name: String,
        /// The initial members that the sender's flags define.
        members: Vec<Contact>,
    },
    /// Like [`StartRequest::Bootstrap`], for a sender with a restored etcd directory.
    Restore,
    /// Asks for the IDs that the cluster reports to etcd clients.
    EtcdIds,
    /// Like [`StartRequest::Standby`], and allows [`StartResponse::StandbyContent`].
    StandbyContent(super::standby::StandbyQuery),
    /// Asks a standby for its offer.
    Offer(super::standby::StandbyQuery),
}

/// The response to a [`StartRequest`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum StartResponse {
    /// The request succeeded.
    Member {
        /// The cluster's full name.
        cluster: String,
        /// The ID of the responding member, or of the member that has joined.
        id: u64,
        /// The current members.
        members: Vec<Contact>,
    },
    /// The request failed for this reason, and may succeed later.
    Unavailable(String),
    /// The request failed permanently for this reason.
    Rejected(String),
    /// The receiver is a standby too.
    Standby(super::standby::StandbyReport),
    /// The receiver's cluster has taken over the sender's etcd cluster.
    Successor(super::standby::Successor),
    /// The IDs for etcd clients, unless the cluster derives them from its name.
    EtcdIds(Option<super::etcd_ids::EtcdIds>),
    /// The receiver is a standby that has not voted.
    StandbyContent(super::standby::StandbyReport, super::standby::StandbyContent),
    /// The receiver runs etcd as its child.
    Supervisor {
        /// The receiver's member ID.
        member: u64,
        /// Whether it can stop etcd.
        readiness: super::standby::Readiness,
    },
    /// The offer of a standby.
    Offer(Box<super::standby::Offer>),
}

/// Maximum size of a `Members` frame, far more than the largest cluster needs.
pub const MEMBERS_BYTES_MAX: usize = 1 << 20;

/// Maximum payload of a [`Fetched`] or [`FetchedKeys`]. A single large entry or version may exceed
/// it.
pub const FETCH_BYTES_MAX: usize = 1 << 20;

/// Bytes of a snapshot file in one frame.
pub const SNAPSHOT_CHUNK_BYTES: usize = 64 << 10;

/// Splits a snapshot chunk into its offset and its data.
///
/// # Errors
/// [`Malformed`] if the body is too short to contain an offset.
pub fn split_chunk(body: &[u8]) -> Result<(u64, &[u8]), Malformed> {
    let (offset, bytes) = body.split_first_chunk().ok_or(Malformed("snapshot chunk"))?;
    Ok((u64::from_le_bytes(*offset), bytes))
}

/// The type of the request in a `ForwardRequest` frame.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ForwardKind {
    /// A [`super::command::Command`].
    Write,
    /// A [`super::lease::LeaseRequest`].
    Lease,
    /// A [`super::client::Manage`].
    Manage,
    /// An empty request, which succeeds unless the client is revoked.
    Authorize,
}

/// The sender of a forwarded request, as authenticated by the follower.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ForwardedClient<'a> {
    /// The identity URI, which contains the name and the role.
    pub uri: &'a str,
    /// The earliest time at which the client's certificate may have been issued, in Unix
    /// milliseconds; `None` if there is no certificate.
    pub issued_ms: Option<u64>,
    /// The client's etcd user.
    pub login: Login,
}

/// Ends the [`ForwardedClient::uri`] of an etcd user that manages its own sessions. They belong to
/// the user, because several users may share a certificate, or have none.
pub const USER_SESSIONS: &str = "#user";

/// An administrative request that one member makes to another on behalf of a client.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RelayedRequest<'a> {
    /// The client, which the relaying member has authorized.
    #[serde(borrow)]
    pub client: ForwardedClient<'a>,
    /// An auth revision at which the client is confined, if it is.
    pub confined_at: Option<u64>,
    /// The common name in a certificate of an external CA.
    pub common_name: Option<&'a str>,
    /// The port and the remote address of the client's connection, for the audit log.
    pub remote: Option<(super::audit::AuditPort, Option<std::net::SocketAddr>)>,
    /// The client's request.
    pub request: super::inspect::AdminRequest,
}

/// Appends the encoding of a message, without its entries, to `buffer`.
pub fn encode_message(message: &Message, buffer: &mut Vec<u8>) {
    super::encode(message, buffer);
}

/// Decodes a Raft message, and returns the remaining bytes, which are its entries.
///
/// # Errors
/// [`Malformed`] if the bytes do not start with a message.
pub fn decode_message(bytes: &[u8]) -> Result<(Message, &[u8]), Malformed> {
    postcard::take_from_bytes(bytes).map_err(|_| Malformed("Raft message"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::proto::{decode, encode};

    #[test]
    fn the_lease_promise_is_exchanged_with_versions_that_send_no_bindings() {
        let old = TailWith(Some(300_u64));
        let new = TailWith(PeerExtensions::new(300, [(NodeId(1), DataId(2))].into()));
        let (mut old_bytes, mut new_bytes) = (Vec::new(), Vec::new());
        encode(&old, &mut old_bytes);
        encode(&new, &mut new_bytes);
        assert_eq!(decode(&new_bytes, "tail"), Ok(old));
        assert_eq!(decode(&new_bytes, "tail"), Ok(new));
        let without_bindings = PeerExtensions::new(300, BTreeMap::new());
        assert_eq!(decode(&old_bytes, "tail"), Ok(TailWith(without_bindings)));
    }
}

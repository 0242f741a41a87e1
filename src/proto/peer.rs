//! Messages between nodes.
//!
//! - The first frame of a connection's first stream is a `PeerHello` with a [`PeerHello`].
//! - A `Raft` frame is the postcard encoding of a [`Message`]. In an `AppendEntries` the entries
//!   follow, in the form in which the log shares them (see `wal`): encoded once, sent to all.
//! - A snapshot has a bidirectional stream of its own. One `Snapshot` frame with a
//!   [`SnapshotHeader`] is answered by a `SnapshotWanted` frame with a [`SnapshotWanted`]. Then
//!   `SnapshotChunk` frames carry the file's bytes in order. One `SnapshotDone` frame with a
//!   [`SnapshotDone`] ends the transfer, and may also be the first answer. From feature level 7 on
//!   a `SnapshotNeedless` frame with a [`SnapshotNeedless`] may come before it.
//! - A `StateHash` frame with a [`StateHash`] goes to every other node now and then.
//! - A `SyncTime` frame with a [`SyncTime`] precedes the `Appended` of a follower whose disk took
//!   long.
//! - Writes that clients gave to a follower go to the leader, all of them on one bidirectional
//!   stream. A `Forward` frame is the identity in the client's certificate, followed by the encoded
//!   [`super::command::Command`]: see [`forward_parts`]. The answer is the `Reply` that the client
//!   gets, with the number of the frame. Answers come in any order.
//! - A node that hears no leader asks for the members, whom its log may not know, on a
//!   bidirectional stream of its own. One empty `AskMembers` frame is answered by one `Members`
//!   frame with a committed [`crate::raft::MembershipAt`].
//! - A node whose log is damaged asks for missing entries on a bidirectional stream of its own. One
//!   `Fetch` frame with a [`Want`] is answered by one `Fetched` frame with a [`Fetched`].
//! - A node whose snapshot has a damaged part asks for its keys in the same way, from feature level
//!   7 on. One `FetchKeys` frame with a [`WantKeys`] is answered by `FetchedKeys` frames.
//! - For its status page a node asks the others for their figures: see [`super::report`].

use serde::{Deserialize, Serialize};

use super::Malformed;
use super::command::Level;
use super::greeting::{TailWith, Versions};
use crate::raft::{DataId, Founding, Index, Message, NodeId, Term};

/// The introduction on a connection between nodes. The name is in the certificate. Its form never
/// changes, see [`super::greeting`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PeerHello {
    /// The versions of the protocol that the node speaks.
    pub versions: Versions,
    /// The node that introduces itself.
    pub from: NodeId,
    /// Its data directory.
    pub data: DataId,
    /// The node that it looks for. 0 stands for any node with the certificate's name, which is then
    /// asked for the members.
    pub to: NodeId,
    /// The data directory of that node, if it is known.
    pub to_data: Option<DataId>,
    /// The founding of its cluster, if its log has it.
    pub founding: Option<Founding>,
    /// Its `host:port` for other nodes.
    pub peer_address: String,
    /// Its `host:port` for clients.
    pub client_address: String,
    /// The highest feature level that it supports.
    pub level: Level,
    /// Its promise, and what later versions add.
    pub tail: TailWith<Pledge>,
}

impl PeerHello {
    /// How long the node keeps its promise to a leader, in milliseconds; 0 if it promises nothing.
    pub fn promise_ms(&self) -> u64 {
        self.tail.0.promise_ms.unwrap_or(0)
    }
}

/// What a node promises to each leader whose heartbeats it answers; see [`crate::raft`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Pledge {
    /// It votes for no other node for so many milliseconds. `None` if it promises nothing.
    pub promise_ms: Option<u64>,
}

impl Pledge {
    /// The promise of so many milliseconds; 0 for none.
    pub fn of(promise_ms: u64) -> Pledge {
        Pledge { promise_ms: (promise_ms > 0).then_some(promise_ms) }
    }
}

/// The announcement of a snapshot.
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

/// The receiver's request for the file.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SnapshotWanted {
    /// The first byte to send. The receiver has kept the earlier ones from an interrupted transfer.
    pub offset: u64,
}

/// Bytes of a snapshot that the receiver has already. The sender leaves out those that it has not
/// sent yet.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SnapshotNeedless {
    /// The offsets of the first byte and after the last one, ascending; at most
    /// [`NEEDLESS_RANGES_MAX`].
    pub ranges: Vec<(u64, u64)>,
}

/// As many as a frame without values has room for. Further ranges are sent in vain.
pub const NEEDLESS_RANGES_MAX: usize = 3000;

/// A receiver without room for a snapshot stops the stream with this code, beside its
/// [`SnapshotDone`].
pub const NO_ROOM: u32 = 1;

/// The state of a node's store after an entry. It is the same on every node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct StateHash {
    /// The entry.
    pub index: Index,
    /// A hash over all entries up to it and their outcomes.
    pub hash: u64,
}

/// How long a follower's disk took for entries, which it confirms right after this.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SyncTime {
    /// The first of them.
    pub first: Index,
    /// The last of them.
    pub last: Index,
    /// The microseconds from their arrival until all of them were durable.
    pub took_us: u64,
}

/// The result of a transfer.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SnapshotDone {
    /// Whether the receiver has the snapshot now, or a newer one.
    pub installed: bool,
    /// Whether the received bytes are no snapshot of this cluster.
    pub damaged: bool,
}

/// Entries that a damaged log lacks. Any log that has the anchor has them too (Log Matching, Raft
/// 5.3).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Want {
    /// The first of them.
    pub first: Index,
    /// The last of them.
    pub last: Index,
    /// An entry at or after the last one of the damaged log.
    pub anchor: (Index, Term),
}

/// The answer to a [`Want`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Fetched<'a> {
    /// Entries from the first wanted on, as many as fit, in the form in which the log shares them
    /// (see `wal`).
    Have {
        /// The encoded entries; never empty.
        #[serde(borrow, with = "serde_bytes")]
        entries: &'a [u8],
    },
    /// This log lacks the anchor, or no longer has these entries.
    Lack,
}

/// The keys of a part that a damaged snapshot lacks.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct WantKeys {
    /// The least key of the part.
    #[serde(with = "serde_bytes")]
    pub from: Vec<u8>,
    /// The least key of the next part, if there is one.
    #[serde(with = "serde_bytes")]
    pub before: Option<Vec<u8>>,
    /// The oldest revision that the snapshot shows.
    pub oldest: u64,
    /// The snapshot's revision.
    pub newest: u64,
}

impl WantKeys {
    /// Whether the key belongs to the part.
    pub fn contains(&self, key: &[u8]) -> bool {
        *self.from <= *key && self.before.as_deref().is_none_or(|before| key < before)
    }
}

/// A message of the answer to a [`WantKeys`]. A node that is behind the snapshot gives no answer.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum FetchedKeys<'a> {
    /// The only one: this node's history does not reach back to the snapshot.
    Lack,
    /// The first one.
    Begin {
        /// The oldest revision that is sent: the wanted one, or a later one if that is gone.
        oldest: u64,
    },
    /// First the versions from before that revision which it shows, in the order of their keys.
    /// Then all changes from that revision on, in the order in which they were made.
    Versions(#[serde(borrow)] Vec<KeyVersion<'a>>),
    /// The last one.
    End,
}

/// A version of a key.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct KeyVersion<'a> {
    /// The key.
    #[serde(borrow, with = "serde_bytes")]
    pub key: &'a [u8],
    /// `None` if the key was removed.
    #[serde(borrow, with = "serde_bytes")]
    pub value: Option<&'a [u8]>,
    /// The revision that made it.
    pub revision: u64,
    /// The number of that revision's changes before this one, of all keys.
    pub count: u32,
    /// The revision that created the key.
    pub create_revision: u64,
    /// The number of writes since then.
    pub version: u64,
    /// The key's lease; 0 for none.
    pub lease: u64,
}

impl KeyVersion<'_> {
    /// The most bytes of its encoding.
    pub fn bytes(&self) -> usize {
        self.key.len() + self.value.map_or(0, <[u8]>::len) + 64
    }
}

/// Bytes of a `Members` frame, far more than the largest cluster needs.
pub const MEMBERS_BYTES_MAX: usize = 1 << 20;

/// Bytes of entries in a [`Fetched`], and of versions in a [`FetchedKeys`]. One longer entry or
/// version may exceed it.
pub const FETCH_BYTES_MAX: usize = 1 << 20;

/// Bytes of a snapshot file in one frame.
pub const SNAPSHOT_CHUNK_BYTES: usize = 64 << 10;

/// Offset and bytes of a piece of a snapshot.
///
/// # Errors
/// [`Malformed`] if it is too short to have an offset.
pub fn chunk_parts(body: &[u8]) -> Result<(u64, &[u8]), Malformed> {
    let (offset, bytes) = body.split_first_chunk().ok_or(Malformed("piece of a snapshot"))?;
    Ok((u64::from_le_bytes(*offset), bytes))
}

/// The client and the command of a forwarded write.
///
/// # Errors
/// [`Malformed`] if it does not begin with a text.
pub fn forward_parts(body: &[u8]) -> Result<(&str, &[u8]), Malformed> {
    postcard::take_from_bytes(body).map_err(|_| Malformed("forwarded write"))
}

/// Appends the encoding of a message, without its entries, to `buffer`.
pub fn encode_message(message: &Message, buffer: &mut Vec<u8>) {
    super::encode(message, buffer);
}

/// Decodes a message. The rest of the bytes are its entries.
///
/// # Errors
/// [`Malformed`] if the bytes do not begin with a message.
pub fn decode_message(bytes: &[u8]) -> Result<(Message, &[u8]), Malformed> {
    postcard::take_from_bytes(bytes).map_err(|_| Malformed("message between nodes"))
}

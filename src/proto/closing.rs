//! QUIC connection close codes. They are all in one enum, so the compiler detects duplicates.

/// Why a connection was closed. The numbers never change.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u32)]
pub enum Closing {
    /// The connection is no longer needed.
    Done = 0,
    /// The closing node does not know this member.
    Unknown = 1,
    /// The peer sent a malformed frame or message.
    Malformed = 2,
    /// The node was removed from the cluster.
    Removed = 3,
    /// The connection was meant for another node.
    Misdirected = 4,
    /// The node's member ID is bound to a different data directory.
    OtherData = 5,
    /// The two nodes were bootstrapped separately, or with different configurations.
    BootstrapMismatch = 6,
    /// A newer connection replaced this one.
    Replaced = 7,
    /// The closing node is shutting down.
    Stopping = 8,
    /// The two sides have no protocol version in common; see [`super::handshake`].
    VersionMismatch = 9,
    /// The per-principal or per-node connection limit is reached.
    TooManyConnections = 10,
    /// A certificate of the connection has expired or was replaced.
    CertificateInvalid = 11,
    /// The node does not support the feature level of the cluster.
    TooOld = 12,
    /// The node is waiting to join a cluster and serves no requests yet. The close reason is a
    /// nonce, by which a member that tests the node's addresses recognizes it.
    Joining = 13,
    /// The two nodes have data of different clusters that list the same members.
    Foreign = 14,
    /// The nodes were restored from the same state at different times. The close reason is a
    /// [`super::restore::OriginOffer`].
    OtherRestore = 15,
    /// The node does not support the lowest feature level that the closing node requires. Unlike
    /// [`Closing::TooOld`], this code makes no version exit, so that one upgraded member cannot
    /// stop a cluster.
    BelowFloor = 16,
}

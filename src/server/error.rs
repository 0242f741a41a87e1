//! Why a node does not start, stops, or restarts.

use std::path::PathBuf;

use crate::proto::command::Level;
use crate::proto::restore::OriginOffer;
use crate::raft::Index;
use crate::{datadir, node, pki, quic, wal};

/// An error that prevents a node from starting, or that stops it.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The certificates or keys are unusable.
    #[error(transparent)]
    Credentials(#[from] pki::Error),
    /// The certificate, key, CAs or revocation list of the etcd port are unusable.
    #[error(transparent)]
    EtcdFiles(#[from] crate::tls::ExternalError),
    /// The file with the root password of a new cluster is unusable.
    #[error("{setting} is unusable: {why}")]
    RootPassword { setting: &'static str, why: String },
    /// A socket operation failed.
    #[error(transparent)]
    Transport(#[from] quic::Error),
    /// The data directory is unusable.
    #[error(transparent)]
    Data(#[from] node::Error),
    /// The WAL failed at runtime, so the node can no longer acknowledge writes.
    #[error("WAL failure, shutting down: {0}")]
    Log(wal::Error),
    /// The path of the data directory no longer leads to the directory that the node has locked.
    #[error(
        "the data directory {} was deleted, moved or replaced while the node was running; the node \
         has changed nothing at that path since. If the directory was moved by mistake, move it \
         back. If it was replaced on purpose, start the node again. Otherwise, see `quicraft \
         manual recover.md#the-data-directory-was-deleted-or-moved`",
        .0.display()
    )]
    Displaced(PathBuf),
    /// The certificate was not issued to this node.
    #[error("cannot run node {name} with the certificate of {certificate}")]
    WrongCertificate { certificate: String, name: String },
    /// A restore would trust a CA that the old cluster had dropped.
    #[error(
        "nothing was restored, because the cluster had dropped CA {id} in {}: use the CA files \
         from after the last rotation, or restore with an empty certificate directory and without \
         --ca-from, which creates a new CA",
        dir.display()
    )]
    DroppedCa { dir: PathBuf, id: String },
    /// The configured member list does not include this node.
    #[error("{0} is not in the member list")]
    NotAMember(String),
    /// A marker file in the data directory is unusable.
    #[error(transparent)]
    DataDir(#[from] datadir::Error),
    /// The node requested to join but never received its member ID.
    #[error(
        "{0} is not a member yet: start it with --join HOST:PORT, using any cluster node's address"
    )]
    NotJoined(String),
    /// The store's hash differs from the other nodes' hashes.
    #[error(
        "this node's state diverged from its peers after entry {index}: it has {own:016x}, \
         {others}. Shutting down to avoid serving incorrect data. If the other nodes have a \
         quorum, move the data directory of {name} away, keep it for a bug report, and start \
         {name} with --rejoin"
    )]
    Diverged { name: String, index: Index, own: u64, others: String },
    /// An administrator permanently removed the node from the cluster.
    #[error(
        "this node was removed from the cluster, according to {by}; shutting down. It can no \
         longer use its data directory. To add it again, run the command that `quicraft token node \
         NAME` prints"
    )]
    Removed { by: String },
    /// The node's member ID is bound to a different data directory.
    #[error(
        "this member is registered with a different data directory, according to {by}. This \
         directory lacks the member's votes and acknowledged entries: run `quicraft node \
         --rejoin` to replace it with a new member"
    )]
    Superseded { by: String },
    /// The leader has proof that this node lost entries which it acknowledged.
    #[error(
        "this node has lost entry {index}, which it acknowledged to {by}: its data directory was \
         probably restored from an older copy or disk image. Run `quicraft node --rejoin` to \
         replace it with a new member"
    )]
    LostEntries { by: String, index: Index },
    /// The node is the only voter according to its data, but other nodes have joined its cluster.
    #[error(
        "this data directory was emptied, or is a copy or disk image from before {by} joined the \
         cluster, and must not form a second cluster. Run `quicraft node --join {at} --rejoin` to \
         move its data aside and replace it with a new member"
    )]
    Outgrown {
        by: String,
        /// The client address of the node `by`.
        at: String,
    },
    /// A committed entry in this node's Raft log conflicts with another member's log.
    #[error(
        "{by} conflicts with the entry committed here at index {index}: one of the two nodes has \
         lost data. Shutting down so that the local copy is not overwritten. Back up the data \
         directory, then determine which node is correct"
    )]
    Contradicted { by: String, index: Index },
    /// The Raft log contains a command from a newer version.
    #[error(
        "log entry {index} requires a newer quicraft than {}: no data is lost; start the node \
         with the newer version",
        env!("QUICRAFT_VERSION")
    )]
    NewerEntry { index: Index },
    /// The cluster's feature level is higher than this version supports.
    #[error(
        "the cluster is at feature level {needed}, but this quicraft supports up to {supported}: \
         no data is lost; start a newer quicraft"
    )]
    LevelTooHigh { needed: Level, supported: Level },
    /// A peer rejected this node because its version is too old.
    #[error("{by} rejected this node: {why}")]
    TooOld { by: String, why: String },
    /// The data directory is on a read-only file system.
    #[error(
        "{} is on a read-only file system: mount it read-write. A systemd service needs \
         ReadWritePaths={}", .0.display(), .0.display()
    )]
    ReadOnly(PathBuf),
    /// The node lost its data, and the cluster rejected a replacement member.
    #[error("cannot replace this member with a new one: {0}")]
    ReplacementRejected(String),
    /// The peer certificate files of `quicraft etcd` are unusable.
    #[error("cannot load the peer certificates: {0}")]
    PeerFiles(String),
    /// A thread could not be spawned.
    #[error("cannot start a thread: {0}")]
    Threads(std::io::Error),
}

impl Error {
    /// Whether the node needs a newer version of Quicraft to continue.
    pub fn needs_newer(&self) -> bool {
        match self {
            Error::NewerEntry { .. } | Error::LevelTooHigh { .. } | Error::TooOld { .. } => true,
            Error::Data(error) => error.needs_newer(),
            _ => false,
        }
    }

    /// Whether another process is using one of the node's ports. It may be the node's previous
    /// process, if that has only just exited.
    pub fn is_port_in_use(&self) -> bool {
        matches!(self, Error::Transport(quic::Error::AddressInUse { .. }))
    }
}

/// Why a node restarts within its process.
#[derive(Debug, thiserror::Error)]
pub(crate) enum Restart {
    /// The node restarts with the origin of a member that was restored from the same state.
    #[error("the restored members continue at revision {}; restarting", .0.origin.revision())]
    AdoptOrigin(OriginOffer),
    /// The node had lost its data directory, which is at its path again.
    #[error("the node's own files are at the path of its data directory again; restarting")]
    OwnFiles,
    /// A received snapshot does not fit in memory alongside the current store, or replaces lost
    /// values.
    #[error("restarting to load the snapshot at index {index}")]
    LoadSnapshot { index: Index },
    /// A peer's snapshot fits on the disk only in place of this node's outdated or corrupt one.
    #[error(
        "the disk has no space for a peer's snapshot at index {index} next to this node's own, \
         which is outdated or corrupt: removing this node's snapshot, and fetching a current one"
    )]
    DiscardSnapshot { index: Index },
}

/// Why a node stops although no shutdown was requested.
#[derive(Debug, thiserror::Error)]
pub(crate) enum Stop {
    #[error(transparent)]
    Failure(#[from] Error),
    #[error(transparent)]
    Restart(#[from] Restart),
}

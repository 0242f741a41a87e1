//! The reasons for which a node rejects a client request.

use serde::{Deserialize, Serialize};

use super::command::Level;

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
        /// The role of the certificate.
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
}

impl Refusal {
    /// The rejection for a brief overload.
    pub const BUSY: Refusal = Refusal::Busy { retry_after_ms: 20 };
}

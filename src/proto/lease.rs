//! Leases: groups of keys that expire together unless a client keeps them alive.
//!
//! Granting and revoking a lease are replicated commands. Only the leader tracks expiry, so the
//! requests here go to the leader, and most of them bypass the Raft log.

use std::fmt;

use serde::{Deserialize, Serialize};
use serde_bytes::ByteBuf;

use crate::batch_size::{LEASE_PAGE_ITEMS, SCAN_PAGE_BYTES};

/// Identifies a lease. Clients choose it at random; 0 stands for no lease.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
pub struct LeaseId(pub u64);

impl LeaseId {
    /// No lease.
    pub const NONE: LeaseId = LeaseId(0);

    /// Whether this is an actual lease ID rather than [`LeaseId::NONE`].
    pub fn is_some(self) -> bool {
        self != LeaseId::NONE
    }
}

/// Formats the ID like etcd's tools: hexadecimal, without leading zeros.
impl fmt::Display for LeaseId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:x}", self.0)
    }
}

/// A keep-alive, or a query about leases or log time. Only the leader handles these.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum LeaseRequest {
    /// Resets the lease to its full TTL. The reply is an
    /// [`Outcome`](super::command::Outcome): `LeaseGranted` or `LeaseUnknown`.
    KeepAlive {
        /// The lease to renew.
        id: LeaseId,
    },
    /// Requests a lease's remaining TTL.
    Show {
        /// The lease to look up.
        id: LeaseId,
    },
    /// Lists the keys attached to a lease, in order. On a dedicated stream, the request for the
    /// first page gets all pages, which are read at one revision.
    Keys {
        /// The lease to look up.
        id: LeaseId,
        /// Pagination cursor: only keys after this one are listed. Empty for the first page.
        #[serde(with = "serde_bytes")]
        after: Vec<u8>,
    },
    /// Lists all leases in ID order.
    List {
        /// Pagination cursor: only leases after this one are listed.
        after: LeaseId,
    },
    /// Requests the revision that was current at a given time. If the stamps of the revisions
    /// determine it, the reply is [`LeaseReply::Then`], whose `now_ms` is the requested time or
    /// the later start of the history. Otherwise the reply is an estimate.
    RevisionAt {
        /// The time in Unix milliseconds.
        time_ms: u64,
    },
    /// Requests the revision that was current some time ago, if it has not been compacted. The time
    /// is relative, so that client and server clocks need not agree.
    Ago {
        /// Milliseconds before now.
        ms: u64,
    },
    /// Requests what has become of the leases of deleted keys. Needs feature level 14.
    Fates {
        /// At most [`FATES_MAX`] leases.
        ids: Vec<LeaseId>,
    },
}

/// The most leases in one [`LeaseRequest::Fates`].
pub const FATES_MAX: usize = 1024;

/// What has become of the lease of a deleted key.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum LeaseFate {
    /// The lease exists, and the client may attach keys to it.
    Alive,
    /// The lease was dedicated to the key, and was removed with it.
    Deleted {
        /// The time after which the key would have expired, in milliseconds.
        left_ms: u64,
    },
    /// The lease has expired or was revoked, or the client may not use it.
    Ended,
}

/// The reply to a [`LeaseRequest`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum LeaseReply {
    /// The lease does not exist or has expired.
    Unknown,
    /// The reply to [`LeaseRequest::Show`].
    Lease(LeaseInfo),
    /// The reply to [`LeaseRequest::Keys`].
    Keys {
        /// One page of keys.
        keys: Vec<ByteBuf>,
        /// Whether more keys follow.
        more: bool,
    },
    /// The reply to [`LeaseRequest::List`].
    Leases {
        /// One page of leases.
        leases: Vec<LeaseInfo>,
        /// Whether more leases follow.
        more: bool,
    },
    /// The estimate for [`LeaseRequest::RevisionAt`]: the newest revision known to date from that
    /// time or earlier, or else the oldest readable revision.
    Revision(u64),
    /// The reply to [`LeaseRequest::Ago`].
    Then {
        /// The newest revision known to date from the requested time or earlier. `None` if the
        /// retained history starts later.
        revision: Option<u64>,
        /// The oldest readable revision.
        oldest: u64,
        /// How far back the retained history reaches, in milliseconds.
        oldest_ago_ms: u64,
        /// The current log time in Unix milliseconds. It lags behind the wall clock after the whole
        /// cluster has been down.
        now_ms: u64,
    },
    /// The reply to [`LeaseRequest::Fates`], in the order of the request.
    Fates(Vec<LeaseFate>),
}

/// The state of a lease on the leader.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct LeaseInfo {
    /// The lease ID.
    pub id: LeaseId,
    /// The TTL in seconds, to which each keep-alive resets the lease.
    pub ttl_s: u64,
    /// The remaining TTL in milliseconds.
    pub left_ms: u64,
    /// The number of keys attached to the lease.
    pub keys: u64,
}

/// Takes one page of a lease's keys, limited in bytes too so that it does not delay other replies.
pub fn next_page<'a>(keys: &mut impl Iterator<Item = &'a [u8]>) -> Vec<ByteBuf> {
    let (items_max, bytes_max) = (LEASE_PAGE_ITEMS.get(), SCAN_PAGE_BYTES.get());
    let mut page = Vec::new();
    let mut bytes = 0;
    while page.len() < items_max
        && bytes < bytes_max
        && let Some(key) = keys.next()
    {
        bytes += key.len();
        page.push(ByteBuf::from(key));
    }
    page
}

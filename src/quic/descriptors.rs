//! Divides the process's file descriptors between storage and accepted TCP connections.
//!
//! Every accepted connection holds a [`Descriptor`]. Each port may always have a minimum of
//! connections, and all ports share what storage and those minimums leave.

use std::sync::atomic::{AtomicUsize, Ordering};

use rustix::process::{Resource, getrlimit};

static OPEN: AtomicUsize = AtomicUsize::new(0);

/// Counts a connection's descriptor until it is dropped.
pub(crate) struct Descriptor(());

impl Descriptor {
    pub(crate) fn track() -> Descriptor {
        OPEN.fetch_add(1, Ordering::Relaxed);
        Descriptor(())
    }
}

impl Drop for Descriptor {
    fn drop(&mut self) {
        OPEN.fetch_sub(1, Ordering::Relaxed);
    }
}

/// The limit on open files, and the number of accepted connections on all ports.
#[derive(Clone, Copy)]
pub(crate) struct DescriptorBudget {
    pub(crate) limit: usize,
    pub(crate) open: usize,
}

impl DescriptorBudget {
    /// The minimum of the peer port and of the native port: two connections for each peer.
    pub(crate) const TUNNELS_MIN: usize = 16;
    /// The minimum of the etcd, HTTP, metrics and enrollment ports.
    pub(crate) const CONNECTIONS_MIN: usize = 4;

    /// Reads the limit each time, so that `prlimit` applies without a restart.
    pub(crate) fn current() -> DescriptorBudget {
        let limit = getrlimit(Resource::Nofile).current.map_or(usize::MAX, |it| it as usize);
        DescriptorBudget { limit, open: OPEN.load(Ordering::Relaxed) }
    }

    /// The number of connections from which no port grows beyond its minimum.
    pub(crate) fn shared_max(self) -> usize {
        // Up to 1/16 are deleted files that wait to be closed (`disk/handle.rs`).
        let storage = RESERVED + self.limit / 16;
        let minimums = 2 * Self::TUNNELS_MIN + 4 * Self::CONNECTIONS_MIN + self.overflow_max();
        self.limit.saturating_sub(storage + minimums)
    }

    pub(crate) fn is_exhausted(self) -> bool {
        self.open >= self.shared_max()
    }

    /// The connections that the etcd port accepts beyond its limits.
    pub(crate) fn overflow_max(self) -> usize {
        (self.limit / 32).clamp(8, 32)
    }

    /// The most unauthenticated connections of one port, so that they cannot displace clients.
    pub(crate) fn unauthenticated_max(self) -> usize {
        (self.limit / 16).max(Self::TUNNELS_MIN)
    }
}

/// For the WAL, snapshots, value files, backups, listeners, runtimes and dialed connections. Value
/// files take 32, and one more for each thread that is opening one, up to 64.
const RESERVED: usize = 96;

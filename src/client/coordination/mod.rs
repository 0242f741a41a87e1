//! Locks and elections, built from keys and leases on top of a shared wait `queue`.

pub(super) mod lease;
pub(super) mod lock;
pub(super) mod queue;

//! Evaluates the health of the node and its cluster.
//!
//! `evaluation` polls all members every 2 seconds. `overview` collects the inputs for the liveness
//! and readiness checks, and exposes the node to probes, the status page and the service manager.

pub(super) mod evaluation;
mod lag;
pub(super) mod overview;
mod stall;

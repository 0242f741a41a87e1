//! Collects the data behind the node's metrics, log messages and status page.
//!
//! `checks` implements the health probes. `slow` logs slow requests, using `timing` and `syncs`.
//! `recorder` keeps the last 10 minutes of samples, and `trends` tracks ongoing problems.

pub(super) mod checks;
pub(super) mod findings;
pub(super) mod recorder;
mod sampler;
pub(super) mod slow;
mod stages;
pub(super) mod syncs;
pub(super) mod timing;
pub(super) mod traffic;
pub(super) mod trends;
pub(super) mod undelivered;

//! Evaluates the health of the node and its cluster.
//!
//! `facts` collects the inputs for the liveness and readiness checks. `evaluation` polls all
//! members every 2 seconds. `overview` exposes both to probes, the status page and the service
//! manager. `housekeeping` runs periodic work once per second.

pub(super) mod evaluation;
mod facts;
pub(super) mod housekeeping;
pub(super) mod overview;

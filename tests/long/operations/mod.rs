//! Running and monitoring a node.

mod diagnostics;
mod health;
mod node;
mod rolling_restart;
mod slow_requests;
mod status;
pub(crate) mod status_page;
mod systemd;
mod threads;

//! Running and monitoring a node.

mod diagnostics;
mod health;
mod node;
mod slow_requests;
mod status;
pub(crate) mod status_page;
mod systemd;

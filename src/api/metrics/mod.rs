//! Exports a node's metrics to Prometheus. The values are recorded elsewhere ([`crate::metrics`]).
//!
//! [`native`] collects the metrics under Quicraft's names, and [`of_etcd`] those that etcd
//! dashboards and alerts query, under etcd's names. [`Families::render`] encodes either as text.
//!
//! # Invariants
//!
//! - A scrape never queries the node's event loop, so it succeeds while that loop is stuck.
//! - `docs/metrics.md` is the only source of a family's type, labels and help. The help says what
//!   to do when the value is high.

mod clients;
#[cfg(feature = "etcd")]
mod etcd;
mod family;
mod node;
mod peers;
mod process;
mod store;
#[cfg(test)]
mod tests;

pub use family::{Families, Scrape};

use crate::server::{Activity, Service};

/// Collects all native metrics. Only a few exist during recovery, when there is no service yet.
pub fn native(activity: &Activity, service: Option<&Service>) -> Families {
    let mut families = Families::default();
    node::add_state(&mut families, activity, service);
    if let Some(service) = service {
        let status = service.status();
        node::add(&mut families, service, &status);
        peers::add(&mut families, service, &status);
        store::add(&mut families, service, &status);
        clients::add(&mut families, service, &status);
    }
    node::add_log_messages(&mut families);
    process::add(&mut families);
    families
}

/// Collects the metrics that etcd dashboards and alerts query.
#[cfg(feature = "etcd")]
pub fn of_etcd(service: &Service) -> Families {
    let mut families = etcd::families(service, &service.status());
    process::add(&mut families);
    families
}

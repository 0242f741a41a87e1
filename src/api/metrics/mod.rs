//! Exports a node's metrics to Prometheus. The values are recorded elsewhere ([`crate::metrics`]).
//!
//! [`native()`] collects the metrics under Quicraft's names, and [`of_etcd`] those that etcd
//! dashboards and alerts query, under etcd's names. [`Families::render`] encodes either as text.
//!
//! # Invariants
//!
//! - A scrape never queries the node's event loop, so it succeeds while that loop is stuck.
//! - `families.md` is the only source of a family's type, labels and help. The help says what
//!   to do when the value is high.

mod clients;
mod etcd;
mod family;
mod native;
#[cfg(test)]
mod tests;

pub use family::{Families, Scrape};
pub use native::native;

/// Collects the metrics that etcd dashboards and alerts query.
pub fn of_etcd(service: &crate::server::Service) -> Families {
    let mut families = etcd::families(service, &service.status());
    native::add_external_expiry(&mut families, service);
    native::add_process(&mut families);
    families
}

//! Attributes load to clients and key prefixes, and data to key prefixes, for `quicraft top`,
//! `quicraft du` and the metrics by client.
//!
//! `clients` counts the load of each client, and `labels` selects the clients that the metrics
//! name. `groups` maps a key to its row. `prefixes` samples the load of each row, and `sizes` adds
//! up its data.
//!
//! # Invariants
//!
//! - A request is counted only by the frontend that receives it from the client, so a forwarded
//!   request counts once.
//! - Unless `top` is measuring, a request costs a few atomic additions and no lock.
//! - Every table is bounded. What it omits is added to an "other" row, so totals are complete.

pub(super) mod clients;
pub(super) mod groups;
pub(super) mod labels;
pub(super) mod prefixes;
pub(super) mod sizes;

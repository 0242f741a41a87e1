//! Backups, restores, exports and imports.

mod disaster_recovery;
mod export_import;
pub(crate) mod file_cluster;
mod lost_volumes;
mod many_cpus;
mod members;
mod point_in_time;
mod restore;
mod schedule;

//! Backups, restores, exports and imports.

mod disaster_recovery;
mod export_import;
mod point_in_time;
mod restore;
mod schedule;

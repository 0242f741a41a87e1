//! A node's files: corruption, compression, slow disks and snapshot transfers.

mod compression;
mod corruption;
mod disk_images;
mod displaced;
mod divergence;
mod feature_levels;
mod large_commands;
mod slow_disks;
mod snapshot_transfer;
mod value_files;

//! Operations on the whole store: memory compaction and snapshots.
//!
//! `compaction` frees memory by `copying` the readable versions. `checkpoint` freezes one revision,
//! and `snapshot` manages the resulting files. `content` assembles a snapshot, and `format`,
//! `header` and `sections` define its encoding. `files` does the disk I/O, and `shared` lets
//! successive snapshots reuse files. `outgoing` and `incoming` transfer a snapshot between nodes,
//! `repair` fetches corrupt shards from the `export` of another node, whose store may be `partial`
//! itself, and `legacy` reads older formats.
//! `cache` accounts for values in files, and `lost_values` replaces the unreadable ones.
//! `label` dates a backup, and `rebase` turns one into the first snapshot of a new cluster.

mod cache;
pub(super) mod compaction;
pub(super) mod files;
pub(super) mod format;
pub(super) mod repair;
mod shared;
pub mod snapshot;
pub(super) mod transfer;

pub(super) use self::compaction::copied_bytes;

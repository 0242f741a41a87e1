//! The store as a whole: a `compaction` frees its memory, by `copying` what can still be read. A
//! `checkpoint` freezes one revision, and `snapshot` writes and loads it as a file.
//!
//! `content` is what a snapshot holds, and `format` has its bytes, which `header` and `sections`
//! describe. `files` puts them on a disk, and `shared` lets several snapshots use the same
//! files of keys and long values. `outgoing` and `incoming` are a snapshot on its way between
//! nodes, and `mending` gets damaged parts from another node. `older`
//! reads earlier formats.

pub(super) mod checkpoint;
pub(super) mod compaction;
mod content;
mod copying;
mod digest;
pub(super) mod files;
pub(super) mod format;
mod header;
mod in_use;
pub(super) mod incoming;
mod load;
pub(super) mod mending;
pub(super) mod older;
pub(super) mod outgoing;
pub(super) mod retired;
pub(super) mod sections;
mod shared;
mod sharing;
pub mod snapshot;

pub(super) use self::sharing::copied_bytes;

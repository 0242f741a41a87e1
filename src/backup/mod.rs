//! Backups and the log archive in a directory or an S3 bucket, and point-in-time recovery.
//!
//! A [`Target`] holds one [`Timeline`] per cluster. A timeline consists of full [`Backup`]s and of
//! [`Segment`]s of committed log entries. [`Target::recover`] loads a backup and replays the
//! segments that follow it. Older segments are merged into compressed *packs*.
//! `internals/format.md` describes the objects.
//!
//! Every operation blocks, and reads no clock: the caller supplies a thread and the time.
//!
//! # Invariants
//!
//! - Every object has a random name and is written once, so several nodes may upload concurrently.
//! - An upload succeeds only after the object has been read back. A backup counts only once its
//!   manifest exists, which is written last.
//! - No operation on one timeline modifies another timeline or mixes their data.
//! - Recovery never skips a log entry, and an incomplete listing is an error.
//! - Credentials come only from the environment, and never appear in an object or an error.

mod archive;
mod catalog;
mod coverage;
mod descent;
mod error;
mod former_nodes;
mod location;
mod manifest;
mod merge;
mod metadata_replay;
mod names;
mod options;
mod pack;
mod recovery;
mod replay;
mod retention;
mod salvages;
mod segment;
mod selection;
mod target;
mod verification;
mod withdrawals;

pub use self::catalog::{Listing, Unarchived};
pub use self::coverage::Scrub;
pub use self::error::{Descendant, Error};
pub use self::location::Location;
pub use self::manifest::Backup;
#[cfg(feature = "server")]
pub(crate) use self::metadata_replay::MetadataReplay;
pub use self::names::{Timeline, format_time};
pub use self::options::{Options, Phase, Progress};
pub use self::recovery::Recovered;
pub use self::replay::{RecoveryOptions, RecoveryTarget};
pub use self::retention::{Pruned, Retention};
pub use self::segment::{Mark, Segment};
pub use self::target::Target;
pub use self::verification::Verification;
pub use self::withdrawals::CarryOptions;

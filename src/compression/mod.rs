//! Compresses values before they are proposed, and trains the dictionaries for that.
//!
//! The node that receives a write passes it through its [`Compressor`]. The same compressed bytes
//! then go to the peers, the WAL, the store, snapshots and backups, and only a read decompresses
//! them ([`Value`](crate::store::Value)). [`Samples`] trains a dictionary on recent values, which
//! the leader replicates. Nothing is compressed before the first dictionary, which may be empty.
//! A dictionary holds only `shared_content`, and [`Retirement`] decides when it is no longer used.
//!
//! Compression need not be deterministic, because its result is what is replicated.

mod compressor;
mod dictionary_format;
mod encoder;
mod retirement;
mod shared_content;
#[cfg(test)]
mod tests;
mod training;

pub use self::compressor::Compressor;
pub use self::retirement::Retirement;
pub use self::training::{Samples, TrainingSchedule};

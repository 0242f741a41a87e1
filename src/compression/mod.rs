//! Compresses values before they are proposed, and trains the dictionaries for that.
//!
//! The node that receives a write passes it through its [`Compressor`]. The same compressed bytes
//! then go to the peers, the WAL, the store, snapshots and backups, and only a read decompresses
//! them ([`Value`](crate::store::Value)). [`Samples`] trains a dictionary on recent values, which
//! the leader replicates. Nothing is compressed before the first dictionary.
//!
//! Compression need not be deterministic, because its result is what is replicated.

mod compressor;
mod encoder;
#[cfg(test)]
mod tests;
mod training;

pub use self::compressor::Compressor;
pub use self::training::{Samples, TrainingSchedule};

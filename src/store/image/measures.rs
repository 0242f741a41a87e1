//! The measures of a store that its maintenance depends on.

use crate::proto::command::Revision;
use crate::proto::level;
use crate::store::Store;

/// All sizes are in bytes, after compression.
#[derive(Clone, Copy, Debug, Default)]
pub struct Measures {
    /// All shards, including dead versions and values in files.
    pub bytes: u64,
    /// `bytes` without the values beyond the cache.
    pub memory: u64,
    /// Sessions, leases and other state outside the shards.
    pub metadata: u64,
    /// `metadata`, and the memory that is set aside for deletes.
    pub overhead: u64,
    /// The arenas and `metadata`, which any snapshot may have to write again.
    pub mutable: u64,
    /// What compression saves.
    pub compression_savings: u64,
    /// The values beyond the cache that are in memory until a snapshot evicts them.
    pub unevicted: u64,
    /// The most that the next snapshot writes, and the long values among that.
    pub unwritten: u64,
    pub unwritten_value: u64,
    /// Old versions and deleted keys, readable or not.
    pub superseded: u64,
    /// The part of `superseded` that a compaction frees without copying nearly full extents.
    pub cheap_superseded: u64,
    /// An estimate of what no readable revision needs.
    pub estimated_garbage: u64,
    /// The part of `estimated_garbage` that compactions have counted, and left in the extents.
    pub known_garbage: u64,
    /// The memory of replaced shards that readers still hold.
    pub retired: u64,
    /// The value files that only those shards use.
    pub retired_files: u64,
    /// The disk space in which a compaction can replace any one file.
    pub reclaim_step: u64,
    pub capacity: u64,
    pub keys: u64,
    /// The keys, including deleted ones.
    pub nodes: u64,
    /// The puts and deletes since the store was loaded.
    pub changes: u64,
    pub shards: usize,
    pub compactions: u64,
    pub oldest: Revision,
    pub revision: Revision,
    /// Whether the feature level lets successive snapshots use the same files.
    pub shares_files: bool,
    pub is_worth_compacting: bool,
    pub needs_resharding: bool,
}

impl Measures {
    /// The size that counts against `store_max`.
    pub fn counted(&self) -> u64 {
        self.memory + self.overhead
    }
}

impl Store {
    /// Takes constant time per shard.
    pub fn measures(&self) -> Measures {
        Measures {
            memory: self.memory_bytes(),
            metadata: self.metadata_bytes(),
            overhead: self.overhead_bytes(),
            mutable: self.mutable_bytes(),
            compression_savings: self.saved_bytes(),
            unevicted: self.unevicted_bytes(),
            unwritten: self.unwritten_bytes(),
            unwritten_value: self.unwritten_value_bytes(),
            superseded: self.superseded_bytes(),
            cheap_superseded: self.dead_bytes(),
            estimated_garbage: self.estimated_garbage_bytes(),
            known_garbage: self.known_garbage_bytes(),
            retired: self.retired_bytes(),
            reclaim_step: self.reclaim_step_bytes(),
            bytes: self.bytes(),
            capacity: self.capacity(),
            keys: self.keys(),
            nodes: self.nodes(),
            shards: self.shards(),
            compactions: self.compactions(),
            oldest: self.oldest(),
            revision: self.revision(),
            is_worth_compacting: self.is_worth_compacting(),
            needs_resharding: self.needs_resharding(),
            retired_files: self.retired_file_bytes,
            changes: self.operations.puts + self.operations.deletes,
            shares_files: self.level >= level::PARITY,
        }
    }
}

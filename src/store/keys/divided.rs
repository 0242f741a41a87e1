//! The extents that a split has given to several shards. The file of such an extent is removed only
//! when the last of those shards has copied its values out.

use std::collections::BTreeMap;
use std::sync::Arc;

use super::extents::ExtentRef;
use super::shard_writer::ShardWriter;

/// The divided extents of a store, by address.
pub(crate) struct DividedExtents(BTreeMap<usize, Division>);

struct Division {
    len: u64,
    /// The sum of the portions that shards still reference.
    referenced_bytes: u64,
}

impl DividedExtents {
    pub(crate) fn of(writers: &[ShardWriter]) -> DividedExtents {
        let mut divided = BTreeMap::new();
        let references = writers.iter().flat_map(|writer| writer.arena().extents().references());
        for reference in references.filter(|it| it.portion.is_some()) {
            let new = Division { len: reference.extent.len() as u64, referenced_bytes: 0 };
            divided.entry(address(reference)).or_insert(new).referenced_bytes += reference.bytes();
        }
        DividedExtents(divided)
    }

    /// The size of the portions that their shards have dropped, and that still occupy the disk.
    pub(crate) fn abandoned_bytes(&self) -> u64 {
        self.0.values().map(|it| it.len.saturating_sub(it.referenced_bytes)).sum()
    }

    /// Estimates the readable bytes of all shards in an extent, from those of one shard.
    pub(crate) fn total_readable(&self, reference: &ExtentRef, readable: u64) -> u64 {
        let scaled = |it: &Division| readable * it.referenced_bytes / reference.bytes().max(1);
        self.0.get(&address(reference)).map_or(readable, scaled)
    }
}

fn address(reference: &ExtentRef) -> usize {
    Arc::as_ptr(&reference.extent).addr()
}

//! Decides which extents a compacted arena shares with the original, and which are copied.
//!
//! [`Sharing::choose`] decides from the number of readable bytes in each extent.
//! [`Sharing::content`] then maps a version's value to a shared location or to bytes to copy.
//!
//! At most 1/8 of the long values is copied, or 1/2 if the store is nearly full, starting with the
//! sparsest extents. The remaining extents are shared along with their dead values, which later
//! compactions reclaim.

use std::sync::Arc;

use crate::store::keys::arena::Arena;
use crate::store::keys::extents::{EXTENT_BYTES, Extent, ValueAt};
use crate::store::keys::tree::Tree;
use crate::store::keys::versions::{Content, Version};

/// Maps an arena's extents to those of its compacted copy. The default shares no extents.
#[derive(Default)]
pub(crate) struct Sharing {
    /// For each old extent, its number in the compacted arena if it is shared.
    numbers: Vec<Option<u32>>,
}

/// The size and utilization of one extent.
struct ExtentUsage<'a> {
    number: usize,
    extent: &'a Arc<Extent>,
    bytes: u64,
    /// The bytes in the extent that belong to readable versions.
    readable: u64,
}

impl ExtentUsage<'_> {
    /// The readable share in per mille. Short extents count as empty, so that they do not pile up.
    fn share(&self) -> u64 {
        if self.bytes < SHORT_BYTES { 0 } else { self.readable * 1000 / self.bytes }
    }
}

impl Sharing {
    /// Selects the extents to share and adds them to `tree`. Extent `i` has `readable[i]` readable
    /// bytes. An `aggressive` compaction copies more, even from extents with few dead values.
    pub(crate) fn choose(
        arena: &Arena,
        readable: &[u64],
        tree: &mut Tree,
        aggressive: bool,
    ) -> Sharing {
        let full_share = if aggressive { AGGRESSIVE_SHARE } else { FULL_SHARE };
        let extents = arena.extents().iter().zip(readable).enumerate();
        let mut extents: Vec<ExtentUsage<'_>> = extents
            .map(|(number, (extent, &readable))| {
                let bytes = extent.bytes().len() as u64;
                ExtentUsage { number, extent, bytes, readable }
            })
            .collect();
        extents.sort_by_key(ExtentUsage::share);
        let mut left = copied_bytes(extents.iter().map(|extent| extent.bytes).sum(), aggressive);
        let mut numbers = vec![None; extents.len()];
        for usage in extents {
            if usage.share() <= full_share && usage.readable <= left {
                left -= usage.readable;
                continue;
            }
            let dead = usage.bytes.saturating_sub(usage.readable);
            let is_full = usage.share() > FULL_SHARE;
            numbers[usage.number] = tree.share(usage.extent, dead, is_full);
        }
        Sharing { numbers }
    }

    /// A version's value for the compacted arena: a location in a shared extent, or bytes to copy.
    pub(crate) fn content<'a>(&self, version: Version<'a>) -> Content<'a> {
        let shared = version.value_at().and_then(|at| {
            let extent = self.numbers.get(at.extent as usize).copied().flatten()?;
            Some(ValueAt { extent, ..at })
        });
        match shared {
            Some(at) => Content::InExtent(at, version.value_bytes()),
            None => Content::Bytes([version.value(), &[]]),
        }
    }
}

/// The maximum that a compaction copies out of extents that total `bytes` bytes.
pub(crate) fn copied_bytes(bytes: u64, aggressive: bool) -> u64 {
    let share = if aggressive { 2 } else { COPIED_SHARE };
    (bytes / share).max(COPIED_BYTES_MIN).min(bytes)
}

/// A regular compaction copies at most 1/8 of the bytes in extents.
const COPIED_SHARE: u64 = 8;
/// A compaction may always copy this many bytes from extents, since that is quick.
const COPIED_BYTES_MIN: u64 = 2 * EXTENT_BYTES as u64;
/// The utilization, in per mille, above which an extent is considered full and not worth copying.
const FULL_SHARE: u64 = 875;
/// The utilization, in per mille, up to which an aggressive compaction copies an extent.
const AGGRESSIVE_SHARE: u64 = 999;
const SHORT_BYTES: u64 = EXTENT_BYTES as u64 / 4;

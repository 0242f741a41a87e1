//! Decides which extents a compacted shard shares with the old shard, and which ones it copies.
//!
//! At most 1/8 of the long values is copied, or 1/2 if the store is nearly full, starting with the
//! sparsest extents. The remaining extents are shared along with their dead values, which later
//! compactions reclaim.

use std::collections::BTreeSet;

use crate::store::Unreadable;
use crate::store::keys::arena::Arena;
use crate::store::keys::extents::{EXTENT_BYTES, ExtentRef, ValueAt};
use crate::store::keys::tree::Tree;
use crate::store::keys::versions::{Content, CopiedValue, Version};

/// How much copying a memory compaction accepts in order to free the dead values in extents.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Effort {
    /// Memory and disk space are plentiful.
    Low,
    Normal,
    /// The store is nearly full.
    Aggressive,
}

/// How the readable versions of an arena use its extents.
pub(super) struct Usage {
    /// For each new shard, the bytes of its values in each extent.
    pub(super) by_shard: Vec<Vec<u64>>,
    /// The numbers of the extents that cannot be copied, because a value is lost.
    pub(super) unreadable: BTreeSet<usize>,
}

/// Maps an arena's extents to those of its compacted copy.
pub(super) struct Sharing {
    /// For each old extent (region of long values), its number in the new shard if it is kept.
    numbers: Vec<Option<u32>>,
}

/// The size of one extent, and the part of it that belongs to readable versions.
struct ExtentUsage<'a> {
    number: usize,
    old: &'a ExtentRef,
    bytes: u64,
    readable: u64,
    permille: u64,
}

impl Sharing {
    /// Gives the only new shard all extents except the sparse and the corrupt ones.
    pub(super) fn choose(
        arena: &Arena,
        Usage { by_shard, unreadable }: &Usage,
        tree: &mut Tree,
        effort: Effort,
        copied_bytes_max: u64,
    ) -> Sharing {
        let permille_max = match effort {
            Effort::Low => SPARSE_PERMILLE,
            Effort::Normal => FULL_PERMILLE,
            Effort::Aggressive => AGGRESSIVE_PERMILLE,
        };
        let extents = arena.extents().references().zip(&by_shard[0]).enumerate();
        let mut extents: Vec<_> = extents
            .map(|(number, (old, &readable))| {
                let bytes = old.bytes();
                // Small extents are treated as unused, so that they are merged.
                let is_short = (old.extent.len() as u64) < SHORT_BYTES;
                let permille = if is_short { 0 } else { readable * 1000 / bytes.max(1) };
                ExtentUsage { number, old, bytes, readable, permille }
            })
            .collect();
        extents.sort_by_key(|extent| extent.permille);
        let bytes = extents.iter().map(|extent| extent.bytes).sum();
        let mut left = copied_bytes(bytes, effort == Effort::Aggressive).min(copied_bytes_max);
        let mut numbers = vec![None; extents.len()];
        for ExtentUsage { number, old, bytes, readable, permille } in extents {
            let is_sparse = permille <= permille_max && readable <= left;
            if (is_sparse || old.extent.is_corrupt()) && !unreadable.contains(&number) {
                left = left.saturating_sub(readable);
            } else {
                let dead = bytes.saturating_sub(readable);
                numbers[number] = tree.share(old.clone(), dead, permille > FULL_PERMILLE);
            }
        }
        Sharing { numbers }
    }

    /// Gives one shard of a split the extents that consist mostly of its values. The values in
    /// extents that mix several shards are copied.
    pub(super) fn inherit(arena: &Arena, readable: &[u64], tree: &mut Tree) -> Sharing {
        let numbers = arena.extents().references().zip(readable).map(|(extent, &readable)| {
            let bytes = extent.bytes();
            let is_full = readable * 1000 > bytes * FULL_PERMILLE;
            is_full
                .then(|| tree.share(extent.clone(), bytes.saturating_sub(readable), true))
                .flatten()
        });
        Sharing { numbers: numbers.collect() }
    }

    /// Gives one shard of a split every extent that has any of its values. The size of an extent is
    /// divided among the shards in proportion to their readable values.
    pub(super) fn apportion(
        arena: &Arena,
        usage: &Usage,
        readable: &[u64],
        tree: &mut Tree,
    ) -> Sharing {
        let extents = arena.extents().references().zip(readable).enumerate();
        let numbers = extents.map(|(number, (old, &own))| {
            let all: u64 = usage.by_shard.iter().map(|shard| shard[number]).sum();
            let bytes = (own > 0).then(|| old.bytes() * own / all)?;
            let portion = if own == all { old.portion } else { Some(bytes as u32) };
            let is_full = own * 1000 > bytes * FULL_PERMILLE;
            tree.share(ExtentRef { portion, ..old.clone() }, bytes.saturating_sub(own), is_full)
        });
        Sharing { numbers: numbers.collect() }
    }

    /// The value to give a copied version: a reference into a retained extent, or bytes to copy.
    pub(super) fn content<'a>(&self, version: Version<'a>) -> Result<CopiedValue<'a>, Unreadable> {
        let shared = version.value_at().and_then(|at| {
            let extent = self.numbers.get(at.extent as usize).copied().flatten()?;
            Some(ValueAt { extent, ..at })
        });
        match shared {
            Some(at) => Ok(CopiedValue::Content(Content::InExtent(at, version.value_bytes()))),
            None => version.plain().stored().map(CopiedValue::Bytes),
        }
    }
}

/// How many bytes of long values a memory compaction may copy, out of a total of `bytes`.
pub(crate) fn copied_bytes(bytes: u64, aggressive: bool) -> u64 {
    let divisor = if aggressive { 2 } else { COPIED_DIVISOR };
    (bytes / divisor).max(COPIED_BYTES_MIN).min(bytes)
}

/// A non-aggressive memory compaction copies at most 1/8 of a shard's long values, by size.
const COPIED_DIVISOR: u64 = 8;
/// A memory compaction may always copy this many bytes of long values, since that is quick.
const COPIED_BYTES_MIN: u64 = 2 * EXTENT_BYTES as u64;
/// The utilization, in per mille, up to which copying an extent frees twice as much as it copies.
/// Each copied byte is later written to the snapshot files again.
const SPARSE_PERMILLE: u64 = 333;
/// The utilization, in per mille, above which an extent is considered full and not worth copying.
const FULL_PERMILLE: u64 = 875;
/// The utilization, in per mille, up to which an aggressive compaction copies an extent.
const AGGRESSIVE_PERMILLE: u64 = 999;
const SHORT_BYTES: u64 = EXTENT_BYTES as u64 / 4;

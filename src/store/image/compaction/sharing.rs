//! Decides which extents a compacted shard shares with the old shard, and which ones it copies.
//!
//! At most 1/8 of the long values is copied, or 1/2 if the store is nearly full, starting with the
//! sparsest extents. The remaining extents are shared along with their dead values, which later
//! compactions reclaim. The copies must also fit in a [`Budget`] of memory and disk space.

use std::collections::BTreeSet;

use crate::store::Unreadable;
use crate::store::image::disk_usage::with_parity;
use crate::store::keys::arena::Arena;
use crate::store::keys::divided::DividedExtents;
use crate::store::keys::extents::{EXTENT_BYTES, ExtentRef, ValueAt};
use crate::store::keys::shard_writer::ShardWriter;
use crate::store::keys::versions::{Content, CopiedValue, Version};

/// How much copying a memory compaction accepts in order to free the dead values in extents.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Effort {
    /// Memory and disk space are plentiful.
    Low,
    Normal,
    /// The store is nearly full.
    Aggressive,
    /// Only the budget limits the copying. Nearly full files are copied if `space_is_needed`.
    Reclaim {
        space_is_needed: bool,
    },
}

impl Effort {
    /// How many bytes of long values may be copied, out of a total of `bytes`.
    pub(super) fn copied_bytes(self, bytes: u64) -> u64 {
        let divisor = match self {
            Effort::Reclaim { .. } => 1,
            Effort::Aggressive => 2,
            Effort::Low | Effort::Normal => COPIED_DIVISOR,
        };
        (bytes / divisor).max(COPIED_BYTES_MIN).min(bytes)
    }
}

/// What a memory compaction may still copy.
pub(super) struct Budget {
    pub(super) memory_bytes: u64,
    /// The disk space for the copies of values that already have a file.
    pub(super) disk_bytes: u64,
    pub(super) divided: DividedExtents,
    pub(super) report: CopyReport,
}

/// What a memory compaction has copied out of files.
#[derive(Clone, Copy, Debug, Default)]
pub struct CopyReport {
    /// The disk space that the compaction was given, and the part that its copies take.
    pub disk_bytes_max: u64,
    pub disk_bytes: u64,
    /// The least disk space for replacing a sparse file that the budget did not cover.
    pub next_bytes: Option<u64>,
    /// Whether any extent with dead values was replaced.
    pub has_replaced: bool,
    /// Whether other shards must copy their values too before a file can be removed.
    pub is_divided: bool,
}

impl Budget {
    fn spend(&mut self, extent: &ExtentUsage<'_>) {
        self.memory_bytes = self.memory_bytes.saturating_sub(extent.readable);
        self.disk_bytes = self.disk_bytes.saturating_sub(extent.disk_bytes);
        self.report.disk_bytes += extent.disk_bytes.min(with_parity(extent.readable));
        self.report.has_replaced |= extent.readable < extent.bytes || extent.old.portion.is_some();
        self.report.is_divided |= extent.old.portion.is_some();
    }

    /// Records that a sparse extent is left for a later compaction.
    fn defer(&mut self, extent: &ExtentUsage<'_>) {
        let report = &mut self.report;
        report.next_bytes = Some(report.next_bytes.unwrap_or(u64::MAX).min(extent.disk_bytes));
    }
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
    /// The utilization of the whole extent, by all shards.
    permille: u64,
    /// The disk space that all shards need in order to replace the extent's file.
    disk_bytes: u64,
}

impl Sharing {
    /// Gives the only new shard all extents except the sparse and the corrupt ones.
    pub(super) fn choose(
        arena: &Arena,
        Usage { by_shard, unreadable }: &Usage,
        writer: &mut ShardWriter,
        effort: Effort,
        budget: &mut Budget,
    ) -> Sharing {
        let extents = arena.extents().references().zip(&by_shard[0]).enumerate();
        let mut extents: Vec<_> = extents
            .map(|(number, (old, &readable))| {
                let len = old.extent.len() as u64;
                let total = budget.divided.total_readable(old, readable);
                // Small extents are treated as unused, so that they are merged.
                let is_merged =
                    len < SHORT_BYTES && effort != Effort::Reclaim { space_is_needed: true };
                let permille = if is_merged { 0 } else { total * 1000 / len.max(1) };
                let disk_bytes = if old.extent.is_written() { with_parity(total) } else { 0 };
                ExtentUsage { number, old, bytes: old.bytes(), readable, permille, disk_bytes }
            })
            .collect();

        let permille_max = match effort {
            Effort::Low => SPARSE_PERMILLE,
            Effort::Normal => FULL_PERMILLE,
            Effort::Aggressive => AGGRESSIVE_PERMILLE,
            Effort::Reclaim { space_is_needed: true } => RECLAIM_PERMILLE,
            Effort::Reclaim { space_is_needed: false } if are_used_extents_dense(&extents) => 0,
            Effort::Reclaim { space_is_needed: false } => GARBAGE_PERMILLE,
        };

        // Corrupt extents come first, and then the sparsest, until the budget is spent.
        extents.sort_by_key(|it| (!it.old.extent.is_corrupt(), it.permille));
        let mut left = effort.copied_bytes(extents.iter().map(|extent| extent.bytes).sum());
        let mut numbers = vec![None; extents.len()];
        for extent in extents {
            let ExtentUsage { number, old, bytes, readable, permille, disk_bytes } = extent;
            let is_corrupt = old.extent.is_corrupt();
            let is_wanted =
                (is_corrupt || permille <= permille_max) && !unreadable.contains(&number);
            let has_memory = is_corrupt || readable <= left.min(budget.memory_bytes);

            if is_wanted && has_memory && disk_bytes <= budget.disk_bytes {
                left = left.saturating_sub(readable);
                budget.spend(&extent);
                continue;
            }

            if is_wanted {
                budget.defer(&extent);
            }
            let dead = bytes.saturating_sub(readable);
            numbers[number] = writer.share(old.clone(), dead, permille > FULL_PERMILLE);
        }

        Sharing { numbers }
    }

    /// Gives one shard of a split the extents that consist mostly of its values. The values in
    /// extents that mix several shards are copied.
    pub(super) fn inherit(arena: &Arena, readable: &[u64], writer: &mut ShardWriter) -> Sharing {
        let numbers = arena.extents().references().zip(readable).map(|(extent, &readable)| {
            let bytes = extent.bytes();
            let is_full = readable * 1000 > bytes * FULL_PERMILLE;
            is_full
                .then(|| writer.share(extent.clone(), bytes.saturating_sub(readable), true))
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
        writer: &mut ShardWriter,
    ) -> Sharing {
        let extents = arena.extents().references().zip(readable).enumerate();
        let numbers = extents.map(|(number, (old, &own))| {
            let all: u64 = usage.by_shard.iter().map(|shard| shard[number]).sum();
            let bytes = (own > 0).then(|| old.bytes() * own / all)?;
            let portion = if own == all { old.portion } else { Some(bytes as u32) };
            let is_full = own * 1000 > bytes * FULL_PERMILLE;
            writer.share(ExtentRef { portion, ..old.clone() }, bytes.saturating_sub(own), is_full)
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

/// Whether dropping the unused extents leaves little garbage, as when values expire in the order in
/// which they were written. Copying would then move the values that expire next.
fn are_used_extents_dense(extents: &[ExtentUsage<'_>]) -> bool {
    let used = extents.iter().filter(|it| it.permille > 0);
    let bytes: u64 = used.clone().map(|it| it.old.extent.len() as u64).sum();
    let weighted: u64 = used.map(|it| it.old.extent.len() as u64 * it.permille).sum();
    weighted >= bytes * DENSE_PERMILLE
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
/// The utilization, in per mille, up to which a file is rewritten in order to free disk space.
const RECLAIM_PERMILLE: u64 = 980;
/// The same if space is plentiful. A store with 20% garbage always has such a file.
const GARBAGE_PERMILLE: u64 = 800;
/// The average utilization from which no file is rewritten while space is plentiful.
const DENSE_PERMILLE: u64 = 950;
const SHORT_BYTES: u64 = EXTENT_BYTES as u64 / 4;

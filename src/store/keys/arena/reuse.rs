//! Frees or recycles the memory of an arena that has no readers left.

use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};

use memmap2::UncheckedAdvice;

use super::{Arena, ArenaWriter, Offset};
use crate::store::keys::dictionaries::Dictionaries;
use crate::store::keys::extents::Extents;

impl Drop for Arena {
    fn drop(&mut self) {
        self.release(0);
    }
}

impl Arena {
    /// Turns `old` into an empty arena, unless it is still shared. Reused memory costs about 10% as
    /// much as fresh memory, which the kernel must zero.
    pub(crate) fn recycle(mut old: Arc<Arena>) -> Option<ArenaWriter> {
        let arena = Arc::get_mut(&mut old)?;
        arena.stale = arena.written();
        arena.used = AtomicU32::new(1);
        arena.extents = Extents::default();
        arena.dictionaries = Dictionaries::default();
        Some(ArenaWriter::new(old))
    }

    /// Frees the extents and all but the first `keep` bytes of an arena that will be recycled. Does
    /// nothing if the arena is still shared.
    pub(crate) fn shrink(old: &mut Arc<Arena>, keep: u64) {
        let Some(arena) = Arc::get_mut(old) else { return };
        arena.extents = Extents::default();
        let keep = arena.written().min(keep as usize);
        if arena.release(keep) {
            // The freed pages now read as zeros.
            arena.used = AtomicU32::new(1);
            arena.stale = keep;
        }
    }

    /// Frees all but the first `keep` bytes in small steps, because a single large call would block
    /// every thread that takes a page fault. Returns whether all calls succeeded; any remainder is
    /// freed when the arena is unmapped.
    fn release(&mut self, keep: usize) -> bool {
        let end = self.written();
        (keep..end).step_by(FREE_BYTES).fold(true, |all, from| {
            let len = FREE_BYTES.min(end - from);
            // SAFETY: the range is within the map and has no readers, because all references to it
            // borrow the arena and we hold `&mut self`.
            let released =
                unsafe { self.map.unchecked_advise_range(UncheckedAdvice::DontNeed, from, len) };
            released.is_ok() && all
        })
    }

    /// The number of bytes at the start of the arena that may be backed by physical memory.
    fn written(&self) -> usize {
        let used = Offset(self.used.load(Ordering::Relaxed)).bytes();
        used.max(self.stale).min(self.map.len())
    }
}

/// The amount of memory freed per system call, which takes less than a millisecond.
const FREE_BYTES: usize = 4 << 20;

#[cfg(test)]
mod tests;

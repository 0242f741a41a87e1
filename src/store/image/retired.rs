//! Reclaims the arenas that the store no longer uses.

use std::sync::Arc;

use crate::store::Store;
use crate::store::keys::arena::Arena;

/// A retired arena without readers. Dropping it is slow, because the kernel frees each page.
pub struct UnusedArena {
    pub(super) arena: Arc<Arena>,
}

impl Store {
    /// Whether any retired arenas still occupy memory.
    pub fn has_retired(&self) -> bool {
        !self.retired.is_empty()
    }

    /// Removes and returns the retired arenas that have no readers left.
    pub fn take_unused(&mut self) -> Vec<UnusedArena> {
        let unused = self.retired.extract_if(.., |arena| Arc::strong_count(arena) == 1);
        unused.map(|arena| UnusedArena { arena }).collect()
    }
}

impl UnusedArena {
    /// Frees all but the first `keep` bytes of the arena.
    pub fn shrink(&mut self, keep: u64) {
        Arena::shrink(&mut self.arena, keep);
    }
}

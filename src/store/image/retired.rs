//! The memory of arenas that the store has left.

use std::sync::Arc;

use crate::store::Store;
use crate::store::keys::arena::Arena;

/// Memory without readers. Dropping it takes long, because the system frees page after page.
pub struct Unread {
    pub(super) arena: Arc<Arena>,
}

impl Store {
    /// Whether former arenas still take memory.
    pub fn has_retired(&self) -> bool {
        !self.retired.is_empty()
    }

    /// The memory of former arenas that have no readers any more.
    pub fn take_unread(&mut self) -> Vec<Unread> {
        let unread = self.retired.extract_if(.., |arena| Arc::strong_count(arena) == 1);
        unread.map(|arena| Unread { arena }).collect()
    }
}

impl Unread {
    /// Frees all but so many bytes.
    pub fn shrink(&mut self, keep: u64) {
        Arena::shrink(&mut self.arena, keep);
    }
}

//! Applies a large command in slices, so that the event loop can run in between.
//!
//! The size of a command does not bound its work: a few bytes can delete a range or revoke a lease
//! with millions of keys. Execution therefore stops when its [`Slice`] is used up, and the store
//! keeps its `Progress` until it is given the same command again.
//!
//! # Invariants
//!
//! - The result of a command does not depend on where its slices end.
//! - The applied index, the state hash, the revision, the history and the permissions change only
//!   with the last slice, so a reader sees all of a command or none of it.
//! - The lease table and the size statistics change with each slice. No checkpoint is taken, and no
//!   memory compaction starts or ends, while a command is unfinished.

/// The work that one slice may still do, in keys.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Slice {
    pub(super) keys_left: usize,
}

/// The slice is used up, and the command needs another one.
#[derive(Debug)]
pub(crate) struct Unfinished;

impl Slice {
    pub(crate) const UNLIMITED: Slice = Slice::of(usize::MAX);

    pub(crate) const fn of(keys: usize) -> Slice {
        assert!(keys > 0, "an empty slice makes no progress");
        Slice { keys_left: keys }
    }

    pub(crate) fn keys_left(self) -> usize {
        self.keys_left
    }

    /// Accounts for one operation that copies or hashes this many bytes.
    #[inline]
    pub(crate) fn charge(&mut self, bytes: usize) {
        self.keys_left = self.keys_left.saturating_sub(1 + bytes / BYTES_PER_KEY);
    }

    /// Checks that another operation may start.
    #[inline]
    pub(crate) fn check(self) -> Result<(), Unfinished> {
        if self.keys_left > 0 { Ok(()) } else { Err(Unfinished) }
    }
}

/// Copying this many bytes takes about as long as writing a short key.
const BYTES_PER_KEY: usize = 1024;

//! File and memory map handles that are closed on a background thread if closing may be slow.
//!
//! The kernel frees an unlinked file's blocks when its last handle is closed, which takes
//! milliseconds for a WAL segment and longer for a snapshot. Discarding the blocks (TRIM) can take
//! as long again and stalls every fsync on the device, so large files are freed incrementally.

use std::fs;
use std::ops::Deref;
use std::os::unix::fs::MetadataExt;
use std::time::Duration;

use memmap2::MmapRaw;

use super::process;
use super::system::is_only_handle;
use crate::lock::Mutex;

/// An open file or memory map that is closed in the background if closing may free disk blocks.
#[derive(Debug)]
pub(super) struct Handle<T: Close>(Option<T>);

pub(super) trait Close: Send + 'static {
    /// Whether closing the handle may free the file's blocks.
    fn may_free(&self) -> bool;

    /// The number of bytes that closing would free.
    fn bytes(&self) -> u64 {
        0
    }

    /// Frees the blocks incrementally, if freeing them at once would delay other files' fsyncs.
    fn free(&self) {}
}

impl Close for fs::File {
    fn may_free(&self) -> bool {
        self.metadata().is_ok_and(|metadata| metadata.nlink() == 0)
    }
}

/// A file that was opened by name and then unlinked. Unlike an `O_TMPFILE` file, it can never be
/// linked again.
#[derive(Debug)]
pub(super) struct UnlinkedFile(pub(super) fs::File);

impl Close for UnlinkedFile {
    fn may_free(&self) -> bool {
        self.0.may_free()
    }

    fn bytes(&self) -> u64 {
        self.0.metadata().map_or(0, |metadata| metadata.len())
    }

    fn free(&self) {
        let mut left = self.bytes();
        if left < LARGE_BYTES || !self.may_free() || !is_only_handle(&self.0) {
            return;
        }
        while left > 0 {
            left = left.saturating_sub(STEP_BYTES);
            // Fsync so that the device discards these blocks now, not all at once later.
            if self.0.set_len(left).and_then(|()| self.0.sync_all()).is_err() {
                return;
            }
            std::thread::sleep(PAUSE);
        }
    }
}

impl Close for MmapRaw {
    /// Always true: a memory map cannot tell whether its file was deleted, and maps are few.
    fn may_free(&self) -> bool {
        true
    }
}

impl<T: Close> Handle<T> {
    pub(super) fn new(open: T) -> Handle<T> {
        Handle(Some(open))
    }
}

impl<T: Close> Deref for Handle<T> {
    type Target = T;

    fn deref(&self) -> &T {
        self.0.as_ref().expect("a Handle holds its file or map until it is dropped")
    }
}

impl<T: Close> Drop for Handle<T> {
    fn drop(&mut self) {
        if let Some(open) = self.0.take_if(|open| open.may_free()) {
            close_later(Box::new(open));
        }
    }
}

/// The queue of handles for the background thread to close.
struct CloseQueue {
    open: Vec<Box<dyn Close>>,
    /// The total bytes that closing the queued handles will free.
    bytes: u64,
    has_thread: bool,
}

impl CloseQueue {
    /// Whether the queue can take another file within its limits on disk space and descriptors.
    fn has_capacity(&self, bytes: u64, free_bytes: u64, files_max: Option<u64>) -> bool {
        self.bytes + bytes <= free_bytes / QUEUE_DIVISOR
            && files_max.is_none_or(|max| (self.open.len() as u64) < max / QUEUE_DIVISOR)
    }
}

static CLOSE_QUEUE: Mutex<CloseQueue> =
    Mutex::new(CloseQueue { open: Vec::new(), bytes: 0, has_thread: false });

/// Whether freeing another unlinked file of `bytes` bytes may be deferred to the background.
pub(super) fn may_defer(bytes: u64, free_bytes: u64) -> bool {
    CLOSE_QUEUE.lock().has_capacity(bytes, free_bytes, process::files_max())
}

fn close_later(open: Box<dyn Close>) {
    let bytes = open.bytes();
    let mut queue = CLOSE_QUEUE.lock();
    queue.bytes += bytes;
    queue.open.push(open);
    if !queue.has_thread {
        // The thread is detached, because the kernel closes any remaining files at exit. If
        // spawning fails, the next call retries.
        let thread = std::thread::Builder::new().name("close".into()).spawn(close_all);
        queue.has_thread = thread.is_ok();
    }
}

fn close_all() {
    loop {
        let mut queue = CLOSE_QUEUE.lock();
        let Some(next) = queue.open.pop() else {
            queue.has_thread = false;
            return;
        };
        drop(queue);
        let bytes = next.bytes();
        next.free();
        drop(next);
        let mut queue = CLOSE_QUEUE.lock();
        queue.bytes = queue.bytes.saturating_sub(bytes);
    }
}

/// The minimum size of a file that is freed incrementally.
pub(super) const LARGE_BYTES: u64 = 1 << 20;
/// The close queue may hold at most 1/N of the free disk space and of the descriptor limit.
const QUEUE_DIVISOR: u64 = 16;
/// The number of bytes by which a deleted file is truncated at a time to free it incrementally.
const STEP_BYTES: u64 = 16 << 20;
const PAUSE: Duration = Duration::from_millis(5);

#[cfg(test)]
mod tests {
    use std::sync::mpsc::{SyncSender, sync_channel};
    use std::thread::{self, ThreadId};

    use super::*;

    /// A fake handle that reports which thread closes it.
    struct Probe(bool, SyncSender<ThreadId>);

    impl Close for Probe {
        fn may_free(&self) -> bool {
            self.0
        }
    }

    impl Drop for Probe {
        fn drop(&mut self) {
            self.1.send(thread::current().id()).unwrap();
        }
    }

    #[test]
    fn an_unlinked_file_is_freed_unless_it_is_still_open() {
        let path = tempfile::NamedTempFile::new().unwrap().into_temp_path();
        let file = UnlinkedFile(fs::OpenOptions::new().read(true).write(true).open(&path).unwrap());
        file.0.set_len(3 * STEP_BYTES).unwrap();
        file.free();
        assert_eq!(file.bytes(), 3 * STEP_BYTES, "the file is still linked");
        let reader = fs::File::open(&path).unwrap();
        fs::remove_file(&path).unwrap();
        file.free();
        assert_eq!(reader.metadata().unwrap().len(), 3 * STEP_BYTES);
        drop(reader);
        file.free();
        assert_eq!(file.bytes(), 0);
    }

    #[test]
    fn the_close_queue_bounds_disk_space_and_descriptors() {
        let open = (0..64).map(|_| Box::new(tempfile::tempfile().unwrap()) as Box<dyn Close>);
        let queue = CloseQueue { open: open.collect(), bytes: 90, has_thread: true };
        assert!(queue.has_capacity(10, 1600, None));
        assert!(!queue.has_capacity(11, 1600, None));
        assert!(queue.has_capacity(10, 1600, Some(2048)));
        assert!(!queue.has_capacity(10, 1600, Some(1024)));
    }

    #[test]
    fn only_what_may_free_blocks_is_closed_by_another_thread() {
        let (sender, closed_by) = sync_channel(8);
        for may_free in [true, false, true, true, false] {
            drop(Handle::new(Probe(may_free, sender.clone())));
            assert_eq!(closed_by.recv().unwrap() != thread::current().id(), may_free);
        }
        let file = tempfile::NamedTempFile::new().unwrap();
        let (open, path) = file.keep().unwrap();
        assert!(!open.may_free());
        fs::remove_file(path).unwrap();
        assert!(open.may_free());
    }
}

//! Open files and maps that are closed without a wait.
//!
//! The system frees the blocks of a removed file with its last use. That takes milliseconds for
//! each segment of the log, and longer for a snapshot. So another thread closes what may be that
//! use. The device may take as long to discard the blocks (TRIM), and all syncs wait for it.
//! Therefore long files are freed in steps.

use std::fs;
use std::ops::Deref;
use std::os::unix::fs::MetadataExt;
use std::time::Duration;

use memmap2::MmapRaw;

use super::process;
use super::system::is_alone;
use crate::lock::Mutex;

/// An open file, or a map of one.
#[derive(Debug)]
pub(super) struct Handle<T: Close>(Option<T>);

pub(super) trait Close: Send + 'static {
    /// Whether closing it may free the file's blocks.
    fn may_free(&self) -> bool;

    /// The bytes of those blocks.
    fn bytes(&self) -> u64 {
        0
    }

    /// Frees the blocks in steps before, if all at once would delay the syncs of other files.
    fn free(&self) {}
}

impl Close for fs::File {
    fn may_free(&self) -> bool {
        self.metadata().is_ok_and(|about| about.nlink() == 0)
    }
}

/// A file that was opened by its name and then removed. It never gets a name again, unlike a file
/// that was made without one.
#[derive(Debug)]
pub(super) struct Removed(pub(super) fs::File);

impl Close for Removed {
    fn may_free(&self) -> bool {
        self.0.may_free()
    }

    fn bytes(&self) -> u64 {
        self.0.metadata().map_or(0, |about| about.len())
    }

    fn free(&self) {
        let mut left = self.bytes();
        if left < LONG_BYTES || !self.may_free() || !is_alone(&self.0) {
            return;
        }
        while left > 0 {
            left = left.saturating_sub(STEP_BYTES);
            // The sync makes the device forget them now, and not all at once later.
            if self.0.set_len(left).and_then(|()| self.0.sync_all()).is_err() {
                return;
            }
            std::thread::sleep(PAUSE);
        }
    }
}

impl Close for MmapRaw {
    /// A map does not tell. There are few.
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
        self.0.as_ref().expect("it is open until it is dropped")
    }
}

impl<T: Close> Drop for Handle<T> {
    fn drop(&mut self) {
        if let Some(open) = self.0.take_if(|open| open.may_free()) {
            close_later(Box::new(open));
        }
    }
}

/// What waits to be closed, and whether a thread does that.
struct Waiting {
    open: Vec<Box<dyn Close>>,
    /// The bytes that they will free.
    bytes: u64,
    is_closed_by_thread: bool,
}

impl Waiting {
    /// What waits holds room on the disk, and descriptors. A large snapshot has thousands of files.
    fn has_room(&self, bytes: u64, free_bytes: u64, files_max: Option<u64>) -> bool {
        self.bytes + bytes <= free_bytes / AMPLE
            && files_max.is_none_or(|max| (self.open.len() as u64) < max / AMPLE)
    }
}

static WAITING: Mutex<Waiting> =
    Mutex::new(Waiting { open: Vec::new(), bytes: 0, is_closed_by_thread: false });

/// Whether one more removed file, of so many bytes, may wait to be freed.
pub(super) fn may_wait(bytes: u64, free_bytes: u64) -> bool {
    WAITING.lock().has_room(bytes, free_bytes, process::files_max())
}

fn close_later(open: Box<dyn Close>) {
    let bytes = open.bytes();
    let mut waiting = WAITING.lock();
    waiting.bytes += bytes;
    waiting.open.push(open);
    if !waiting.is_closed_by_thread {
        // At the end of the process the system closes the rest. Without a thread, the next one that
        // starts does it.
        let thread = std::thread::Builder::new().name("close".into()).spawn(close_all);
        waiting.is_closed_by_thread = thread.is_ok();
    }
}

fn close_all() {
    loop {
        let mut waiting = WAITING.lock();
        let Some(next) = waiting.open.pop() else {
            waiting.is_closed_by_thread = false;
            return;
        };
        drop(waiting);
        let bytes = next.bytes();
        next.free();
        drop(next);
        let mut waiting = WAITING.lock();
        waiting.bytes = waiting.bytes.saturating_sub(bytes);
    }
}

/// A shorter file is freed at once.
pub(super) const LONG_BYTES: u64 = 1 << 20;
/// Removed files hold at most one in so many of the free bytes, and of the descriptors.
const AMPLE: u64 = 16;
/// Bytes that are freed in one step.
const STEP_BYTES: u64 = 16 << 20;
const PAUSE: Duration = Duration::from_millis(5);

#[cfg(test)]
mod tests {
    use std::sync::mpsc::{SyncSender, sync_channel};
    use std::thread::{self, ThreadId};

    use super::*;

    /// Tells who closes it.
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
    fn a_removed_file_is_freed_unless_somebody_still_reads_it() {
        let path = tempfile::NamedTempFile::new().unwrap().into_temp_path();
        let file = Removed(fs::OpenOptions::new().read(true).write(true).open(&path).unwrap());
        file.0.set_len(3 * STEP_BYTES).unwrap();
        file.free();
        assert_eq!(file.bytes(), 3 * STEP_BYTES, "it has a name");
        let reader = fs::File::open(&path).unwrap();
        fs::remove_file(&path).unwrap();
        file.free();
        assert_eq!(reader.metadata().unwrap().len(), 3 * STEP_BYTES);
        drop(reader);
        file.free();
        assert_eq!(file.bytes(), 0);
    }

    #[test]
    fn removed_files_leave_most_of_the_disk_and_of_the_descriptors() {
        let open = (0..64).map(|_| Box::new(tempfile::tempfile().unwrap()) as Box<dyn Close>);
        let waiting = Waiting { open: open.collect(), bytes: 90, is_closed_by_thread: true };
        assert!(waiting.has_room(10, 1600, None));
        assert!(!waiting.has_room(11, 1600, None));
        assert!(waiting.has_room(10, 1600, Some(2048)));
        assert!(!waiting.has_room(10, 1600, Some(1024)));
    }

    #[test]
    fn only_what_may_free_blocks_is_closed_by_another_thread() {
        let (tell, closed_by) = sync_channel(8);
        for may_free in [true, false, true, true, false] {
            drop(Handle::new(Probe(may_free, tell.clone())));
            assert_eq!(closed_by.recv().unwrap() != thread::current().id(), may_free);
        }
        let file = tempfile::NamedTempFile::new().unwrap();
        let (open, path) = file.keep().unwrap();
        assert!(!open.may_free());
        fs::remove_file(path).unwrap();
        assert!(open.may_free());
    }
}

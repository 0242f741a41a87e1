//! The file operations of snapshots, on any [`Disk`].
//!
//! **Always:** a file gets its name only when it is complete and synced, and the directory is
//! synced after that. Only its owner can read it. Errors name the file.
//!
//! On a full disk a new snapshot takes the room of the node's reserve, and then the room of all but
//! the newest snapshot: the new one is the way out, because the log before it can be removed.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use super::in_use::InUse;
use crate::disk::{self, Disk, File, Lent, Reserve, Space};
use crate::lock::Mutex;
use crate::raft::Index;
use crate::store::Error;

/// The speed at which a snapshot is written beside the node's work.
#[derive(Clone, Debug, Default)]
pub struct Pace {
    /// At most this many bytes a second; no limit if `None` or 0.
    pub bytes_per_second: Option<u64>,
    /// Set to stop.
    pub cancel: Arc<AtomicBool>,
    /// The next snapshot will soon replace this one, so it is kept out of the system's cache. Fresh
    /// pages are the main cost of a file that is written and read once.
    pub is_short_lived: bool,
}

impl Pace {
    /// Fails if the caller wants it to stop.
    pub(crate) fn check(&self) -> Result<(), Error> {
        if self.cancel.load(Ordering::Relaxed) { Err(Error::Cancelled) } else { Ok(()) }
    }

    /// Waits until `bytes` more may be written. `next` is the time at which the earlier ones are
    /// paid off.
    fn spend(&self, bytes: usize, next: &mut Option<Instant>) -> Result<(), Error> {
        self.check()?;
        if let Some(rate) = self.bytes_per_second.filter(|&rate| rate > 0) {
            let now = Instant::now();
            // Unused time is not made up for: the rate is a limit, not a target.
            let begin = next.map_or(now, |next| next.max(now));
            let nanos = (bytes as u64).saturating_mul(1_000_000_000) / rate;
            *next = Some(begin + Duration::from_nanos(nanos));
            std::thread::sleep(begin - now);
        }
        Ok(())
    }
}

/// A directory with snapshots, on some disk. Clones are the same directory.
#[derive(Clone, Debug)]
pub struct Dir {
    pub(crate) disk: Arc<dyn Disk>,
    pub(crate) path: PathBuf,
    reserve: Option<Arc<Reserve>>,
    /// The shared files in use; `None` if each new snapshot is one file.
    pub(crate) in_use: Option<InUse>,
    /// Its files are read and written in short steps.
    gives_way: bool,
}

impl Dir {
    /// The directory at `path`; nothing is read or made.
    pub fn new(disk: Arc<dyn Disk>, path: PathBuf) -> Dir {
        Dir { disk, path, reserve: None, in_use: None, gives_way: false }
    }

    /// The same directory, whose new snapshots may take this reserve on a full disk.
    #[must_use]
    pub fn with_reserve(self, reserve: &Arc<Reserve>) -> Dir {
        Dir { reserve: Some(Arc::clone(reserve)), ..self }
    }

    /// The same directory, whose new snapshots share files. All clones of it know which files are
    /// in use, and other users of the place do not.
    #[must_use]
    pub fn sharing_files(self) -> Dir {
        Dir { in_use: Some(InUse::default()), ..self }
    }

    /// The same directory, read and written in short steps. A sync of the log waits for one step.
    pub(crate) fn giving_way(&self) -> Dir {
        Dir { gives_way: true, ..self.clone() }
    }

    /// The most bytes that go to the device, or come from it, at once.
    fn step_bytes(&self) -> usize {
        if self.gives_way { SHORT_STEP_BYTES } else { STEP_BYTES }
    }

    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Makes the directory, durably, if it is missing.
    ///
    /// # Errors
    /// [`Error::Disk`].
    pub fn create(&self) -> Result<(), Error> {
        self.disk.create_dir(&self.path)?;
        let parent = self.path.parent().filter(|parent| !parent.as_os_str().is_empty());
        Ok(self.disk.sync_dir(parent.unwrap_or(Path::new(".")))?)
    }

    /// Bytes that a new snapshot may have, as far as that is known.
    pub fn room_bytes(&self) -> u64 {
        let place = self.path.ancestors().find_map(|path| self.disk.space(path).ok());
        let older = self.list().unwrap_or_default().into_iter().skip(1);
        let older = older.filter_map(|(_, path)| self.whole_bytes(&path).ok());
        let held = self.reserve.as_ref().map_or(0, |reserve| reserve.held_bytes());
        let free = place.map_or(u64::MAX, |space| space.free_bytes);
        free.saturating_add(held).saturating_add(older.sum())
    }

    /// Removes all snapshots but the newest, if the newest is sound. False if there is no other.
    fn remove_older(&self) -> Result<bool, Error> {
        let all = self.list()?;
        let is_sound = all.len() > 1 && self.verify(&all[0].1).is_ok();
        if is_sound {
            self.retain(1)?;
        }
        Ok(is_sound)
    }

    /// Removes the files that were not completed. An interrupted transfer may go on with complete
    /// ones that no snapshot names. So those stay, unless the disk is short of room.
    pub(crate) fn remove_unfinished(&self) -> Result<(), Error> {
        let names = self.names()?;
        let mut unfinished = names.iter().filter(|name| name.ends_with(TEMPORARY));
        unfinished.try_for_each(|name| self.remove(&self.path.join(name)))?;
        let is_short = |space: Space| space.free_bytes < (space.size_bytes / 4).min(AMPLE_BYTES);
        if self.disk.space(&self.path).is_ok_and(is_short) { self.remove_unused() } else { Ok(()) }
    }

    /// Removes all but the `count` newest snapshots. Returns the indexes of the others, newest
    /// first.
    ///
    /// # Errors
    /// [`Error::Disk`].
    pub fn retain(&self, count: usize) -> Result<Vec<Index>, Error> {
        let all = self.list()?;
        for (_, path) in all.iter().skip(count) {
            self.remove(path)?;
        }
        self.remove_unused()?;
        Ok(all.into_iter().take(count).map(|(index, _)| index).collect())
    }

    /// The names of the files, in order.
    ///
    /// # Errors
    /// [`Error::Disk`].
    pub fn names(&self) -> Result<Vec<String>, Error> {
        Ok(self.disk.list(&self.path)?)
    }

    /// Gives a file another name, durably.
    pub(crate) fn rename(&self, from: &Path, to: &Path) -> Result<(), Error> {
        self.disk.rename(from, to)?;
        Ok(self.disk.sync_dir(&self.path)?)
    }

    /// Removes a file, durably.
    pub(crate) fn remove(&self, path: &Path) -> Result<(), Error> {
        self.disk.remove(path)?;
        Ok(self.disk.sync_dir(&self.path)?)
    }
}

/// A file under a temporary name. It is removed if it is dropped before it is published.
pub(crate) struct NewFile {
    pub(crate) group: FileGroup,
    file: Arc<dyn File>,
    temporary: PathBuf,
    offset: u64,
    /// The bytes before this are on the device, though not yet durable.
    written_back: u64,
    published: bool,
}

/// The files of one snapshot. They have one speed, and share the reserve. Clones are the same.
#[derive(Clone)]
pub(crate) struct FileGroup {
    pub(crate) dir: Dir,
    pub(crate) pace: Pace,
    spent: Arc<Mutex<Spent>>,
}

#[derive(Default)]
struct Spent {
    /// The time at which the bytes so far are paid off.
    next: Option<Instant>,
    /// The reserve, once it was needed.
    lent: Option<Lent>,
}

impl FileGroup {
    /// Creates `name` with [`TEMPORARY`] added.
    pub(crate) fn create(&self, name: &str) -> Result<NewFile, Error> {
        let temporary = self.dir.path.join(format!("{name}{TEMPORARY}"));
        let (group, file) = (self.clone(), self.dir.disk.create(&temporary)?);
        Ok(NewFile { group, file, temporary, offset: 0, written_back: 0, published: false })
    }

    /// Waits until so many bytes more may be read or written.
    pub(crate) fn spend(&self, bytes: usize) -> Result<(), Error> {
        self.pace.spend(bytes, &mut self.spent.lock().next)
    }

    /// Frees room for this snapshot. False if there is none to free any more.
    fn make_room(&self) -> Result<bool, Error> {
        let lent = &mut self.spent.lock().lent;
        if lent.is_none() {
            *lent = self.dir.reserve.as_ref().and_then(Reserve::lend);
            if lent.is_some() {
                return Ok(true);
            }
        }
        self.dir.remove_older()
    }
}

impl NewFile {
    /// Creates the first file of a snapshot, as [`FileGroup::create`] does.
    pub(crate) fn create(dir: &Dir, name: &str, pace: Pace) -> Result<NewFile, Error> {
        // Under heavy writes it matters more that the snapshot ends soon.
        let gives_way = pace.bytes_per_second.is_some() && !pace.is_short_lived;
        let dir = if gives_way { dir.giving_way() } else { dir.clone() };
        FileGroup { dir, pace, spent: Arc::default() }.create(name)
    }

    /// Adds to the end.
    pub(crate) fn write(&mut self, bytes: &[u8]) -> Result<(), Error> {
        bytes.chunks(self.group.dir.step_bytes()).try_for_each(|step| self.write_step(step))
    }

    fn write_step(&mut self, bytes: &[u8]) -> Result<(), Error> {
        self.group.spend(bytes.len())?;
        loop {
            match self.file.write_at(self.offset, bytes) {
                Err(disk::Error::NoSpace { .. }) if self.group.make_room()? => {}
                written => break written?,
            }
        }
        self.offset += bytes.len() as u64;
        let pending = self.offset - self.written_back;
        if pending >= self.group.dir.step_bytes() as u64 {
            let is_sync_due = self.written_back / SYNC_BYTES != self.offset / SYNC_BYTES;
            if self.group.dir.gives_way && is_sync_due {
                self.file.sync()?;
            } else {
                self.file.write_back(self.written_back, pending)?;
            }
            self.written_back = self.offset;
            if self.group.pace.is_short_lived {
                self.file.forget_cache()?;
            }
        }
        Ok(())
    }

    /// What was written so far, as the beginning of a file of this length.
    pub(crate) fn beginning(&self, len: u64) -> Result<Source, Error> {
        Ok(Source { len, ..Source::open(&self.group.dir, &self.temporary)? })
    }

    /// Syncs the file, and returns it from the disk for reading back.
    pub(crate) fn sync(&mut self) -> Result<Source, Error> {
        self.file.sync()?;
        self.file.forget_cache()?;
        let mut source = Source::open(&self.group.dir, &self.temporary)?;
        source.forgets = self.group.pace.is_short_lived;
        Ok(source)
    }

    /// Gives the file its name, durably.
    pub(crate) fn publish_as(self, name: &str) -> Result<PathBuf, Error> {
        let dir = self.group.dir.clone();
        let path = self.rename_to(name)?;
        dir.disk.sync_dir(&dir.path)?;
        Ok(path)
    }

    /// Gives the file its name. That is durable once the directory is synced.
    pub(crate) fn rename_to(mut self, name: &str) -> Result<PathBuf, Error> {
        let path = self.group.dir.path.join(name);
        self.group.dir.disk.rename(&self.temporary, &path)?;
        self.published = true;
        Ok(path)
    }
}

impl Drop for NewFile {
    fn drop(&mut self) {
        if !self.published {
            // A file that stays is removed when the directory is opened next.
            let _ = self.group.dir.disk.remove(&self.temporary);
        }
    }
}

/// A file that is read from its beginning to its end.
#[derive(Clone)]
pub(crate) struct Source {
    pub(crate) dir: Dir,
    file: Arc<dyn File>,
    pub(crate) path: PathBuf,
    pub(crate) offset: u64,
    pub(crate) len: u64,
    /// The bytes that were read do not stay in the system's cache.
    forgets: bool,
}

impl Source {
    pub(crate) fn open(dir: &Dir, path: &Path) -> Result<Source, Error> {
        let file = dir.disk.open(path)?;
        let len = file.bytes()?;
        if dir.gives_way {
            file.read_no_further();
        }
        Ok(Source { dir: dir.clone(), file, path: path.to_owned(), offset: 0, len, forgets: false })
    }

    /// The same file, read from the device and not from the system's cache.
    pub(crate) fn uncached(self) -> Result<Source, Error> {
        self.file.forget_cache()?;
        Ok(Source { forgets: true, ..self })
    }

    /// Fills `bytes` with the next ones.
    pub(crate) fn read(&mut self, bytes: &mut [u8]) -> Result<(), Error> {
        let end = self.offset + bytes.len() as u64;
        if end > self.len {
            return Err(self.corrupt(self.len, "the file ends too early"));
        }
        let step_bytes = self.dir.step_bytes();
        for (at, step) in (self.offset..).step_by(step_bytes).zip(bytes.chunks_mut(step_bytes)) {
            self.file.read_at(at, step)?;
        }
        let is_step = self.offset / FORGET_BYTES != end / FORGET_BYTES;
        if self.forgets && (is_step || end == self.len) {
            self.file.forget_cache()?;
        }
        self.offset = end;
        Ok(())
    }

    /// The next `bytes` for another reader. This one continues after them.
    pub(crate) fn part(&mut self, bytes: u64) -> Result<Source, Error> {
        let end = self.offset + bytes;
        if end > self.len {
            return Err(self.corrupt(self.len, "the file ends too early"));
        }
        let part = Source { len: end, ..self.clone() };
        self.offset = end;
        Ok(part)
    }

    pub(crate) fn corrupt(&self, offset: u64, reason: &'static str) -> Error {
        Error::Corrupt { path: self.path.clone(), offset, reason }
    }
}

/// The extension of a damaged snapshot.
pub(super) const DAMAGED: &str = "damaged";
/// Room for a whole log, which a repair writes anew.
const AMPLE_BYTES: u64 = 8 << 30;
/// The suffix of an unfinished file.
const TEMPORARY: &str = ".tmp";
/// A file is brought to the device in steps of this length ...
const STEP_BYTES: usize = 1 << 20;
/// ... or of this one, which takes about as long as a sync of the log.
const SHORT_STEP_BYTES: usize = 128 << 10;
/// Short steps are synced this often. A sync of the log waits for all that is in the device's
/// cache, of any file.
const SYNC_BYTES: u64 = 256 << 10;
/// A file that stays out of the system's cache is dropped from it this often while it is read.
const FORGET_BYTES: u64 = 8 << 20;

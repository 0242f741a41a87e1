//! An in-memory disk. For tests, it can lose or tear unsynced writes, fail an fsync and fill up.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard};

use super::{Access, Disk, Error, File, Lock, Map, Result, Space};

/// An in-memory file system that also tracks the state a crash would leave. Clones share the files.
///
/// The durable names and bytes change only through fsyncs, allocations and crashes.
#[derive(Clone, Debug, Default)]
pub struct MemDisk {
    state: Arc<Mutex<State>>,
}

#[derive(Clone, Debug, Default)]
struct State {
    names: BTreeMap<PathBuf, u64>,
    names_durable: BTreeMap<PathBuf, u64>,
    /// Paths created or removed since their directory was last synced.
    names_changed: BTreeSet<PathBuf>,
    files: BTreeMap<u64, Content>,
    dirs: BTreeSet<PathBuf>,
    locks: BTreeSet<PathBuf>,
    capacity: Option<u64>,
    copies_on_write: bool,
    syncs: u64,
    fail_sync_at: Option<(u64, io::ErrorKind)>,
    /// The number of modifications that succeed before a simulated power failure.
    changes_left: Option<u64>,
    /// The number of reads that succeed before simulated file descriptor exhaustion.
    reads_left: Option<u64>,
    reads: u64,
    /// Whether files can be read without waiting for the device.
    has_page_cache: bool,
}

impl State {
    fn used_bytes(&self) -> u64 {
        self.names.values().map(|id| self.files[id].current.len() as u64).sum()
    }

    fn free_bytes(&self) -> u64 {
        self.capacity.map_or(u64::MAX, |max| max.saturating_sub(self.used_bytes()))
    }

    /// Counts a modification, and fails if the simulated power failure has occurred.
    fn change(&mut self, path: &Path) -> Result<()> {
        let has_power = count_down(&mut self.changes_left);
        if has_power { Ok(()) } else { Err(fail("access", path, io::ErrorKind::Other)) }
    }

    /// Counts a read of a file or directory, and fails with EMFILE once `reads_left` is used up.
    fn count_read(&mut self, op: &'static str, path: &Path) -> Result<()> {
        let error = || Error::from_io(op, path, io::Error::from_raw_os_error(libc::EMFILE));
        self.reads += 1;
        if count_down(&mut self.reads_left) { Ok(()) } else { Err(error()) }
    }

    /// Counts an fsync of a file, and fails if this fsync was scheduled to fail.
    fn sync(&mut self, path: &Path, id: u64) -> Result<()> {
        self.change(path)?;
        self.syncs += 1;
        if let Some((_, kind)) = self.fail_sync_at.filter(|(at, _)| *at == self.syncs) {
            let content = self.content(id);
            content.dropped = Some(content.current.clone());
            return Err(fail("sync", path, kind));
        }
        Ok(())
    }

    fn grow(&mut self, path: &Path, id: u64, bytes: u64) -> Result<()> {
        let old = self.files[&id].current.len() as u64;
        let grown = bytes.saturating_sub(old);
        if grown > 0 && grown > self.free_bytes() {
            return Err(fail("allocate", path, io::ErrorKind::StorageFull));
        }
        if grown > 0 {
            resize(&mut self.content(id).current, bytes as usize);
            self.content(id).touch(old as usize..bytes as usize);
        }
        Ok(())
    }

    /// Moves a directory with its content, or removes it if `to` is `None`. For simplicity the
    /// change is durable immediately, which makes no difference to any caller.
    fn move_dir(&mut self, from: &Path, to: Option<&Path>) {
        let moved = |path: &PathBuf| {
            let Ok(rest) = path.strip_prefix(from) else { return Some(path.clone()) };
            Some(if rest.as_os_str().is_empty() { to?.to_owned() } else { to?.join(rest) })
        };
        for names in [&mut self.names, &mut self.names_durable] {
            let all = std::mem::take(names).into_iter();
            *names = all.filter_map(|(path, id)| Some((moved(&path)?, id))).collect();
        }
        self.names_changed = self.names_changed.iter().filter_map(moved).collect();
        self.dirs = self.dirs.iter().filter_map(moved).collect();
    }

    fn content(&mut self, id: u64) -> &mut Content {
        self.files.get_mut(&id).expect("MemDisk keeps the content of every file it created")
    }
}

impl Disk for MemDisk {
    fn id(&self) -> usize {
        Arc::as_ptr(&self.state).addr()
    }

    fn create_dir(&self, path: &Path) -> Result<()> {
        self.lock_state().dirs.extend(path.ancestors().map(Path::to_owned));
        Ok(())
    }

    fn list(&self, path: &Path) -> Result<Vec<String>> {
        let mut state = self.lock_state();
        state.count_read("list", path)?;
        if !state.dirs.contains(path) {
            return Err(fail("list", path, io::ErrorKind::NotFound));
        }
        let inside = state.names.keys().filter(|name| name.parent() == Some(path));
        Ok(inside.filter_map(|name| Some(name.file_name()?.to_str()?.to_owned())).collect())
    }

    fn list_dirs(&self, path: &Path) -> Result<Vec<String>> {
        let state = self.lock_state();
        let inside = state.dirs.iter().filter(|dir| dir.parent() == Some(path));
        Ok(inside.filter_map(|dir| Some(dir.file_name()?.to_str()?.to_owned())).collect())
    }

    fn open(&self, path: &Path) -> Result<Arc<dyn File>> {
        let mut state = self.lock_state();
        state.count_read("open", path)?;
        let id =
            *state.names.get(path).ok_or_else(|| fail("open", path, io::ErrorKind::NotFound))?;
        Ok(Arc::new(MemFile { state: self.state.clone(), id, path: path.to_owned() }))
    }

    fn create(&self, path: &Path) -> Result<Arc<dyn File>> {
        let mut state = self.lock_state();
        state.count_read("create", path)?;
        state.change(path)?;
        let id = state.files.len() as u64;
        state.files.insert(id, Content::default());
        state.names.insert(path.to_owned(), id);
        state.names_changed.insert(path.to_owned());
        Ok(Arc::new(MemFile { state: self.state.clone(), id, path: path.to_owned() }))
    }

    fn rename(&self, from: &Path, to: &Path) -> Result<()> {
        let mut state = self.lock_state();
        state.change(from)?;
        if state.dirs.contains(from) {
            state.move_dir(from, Some(to));
            return Ok(());
        }
        let id = state.names.remove(from);
        let id = id.ok_or_else(|| fail("rename", from, io::ErrorKind::NotFound))?;
        state.names.insert(to.to_owned(), id);
        state.names_changed.extend([from.to_owned(), to.to_owned()]);
        Ok(())
    }

    fn remove(&self, path: &Path) -> Result<()> {
        let mut state = self.lock_state();
        state.change(path)?;
        let removed = state.names.remove(path);
        state.names_changed.insert(path.to_owned());
        removed.map(|_| ()).ok_or_else(|| fail("remove", path, io::ErrorKind::NotFound))
    }

    fn remove_dir(&self, path: &Path) -> Result<()> {
        let mut state = self.lock_state();
        state.change(path)?;
        state.move_dir(path, None);
        Ok(())
    }

    fn sync_dir(&self, path: &Path) -> Result<()> {
        let mut state = self.lock_state();
        state.change(path)?;
        let State { names, names_durable, names_changed, .. } = &mut *state;
        for name in names_changed.extract_if(.., |name| name.parent() == Some(path)) {
            match names.get(&name) {
                Some(id) => names_durable.insert(name, *id),
                None => names_durable.remove(&name),
            };
        }
        Ok(())
    }

    fn lock(&self, path: &Path) -> Result<Box<dyn Lock>> {
        let mut state = self.lock_state();
        state.count_read("lock", path)?;
        if !state.locks.insert(path.to_owned()) {
            return Err(Error::Locked { path: path.to_owned() });
        }
        Ok(Box::new(MemLock { state: self.state.clone(), path: path.to_owned() }))
    }

    fn space(&self, _path: &Path) -> Result<Space> {
        let state = self.lock_state();
        let size_bytes = state.capacity.unwrap_or(u64::MAX);
        Ok(Space { free_bytes: state.free_bytes(), size_bytes })
    }
}

#[derive(Debug)]
struct MemLock {
    state: Arc<Mutex<State>>,
    path: PathBuf,
}

impl Drop for MemLock {
    fn drop(&mut self) {
        lock(&self.state).locks.remove(&self.path);
    }
}

#[derive(Clone, Debug)]
struct MemFile {
    state: Arc<Mutex<State>>,
    id: u64,
    path: PathBuf,
}

impl File for MemFile {
    fn read_at(&self, offset: u64, buffer: &mut [u8]) -> Result<()> {
        let mut state = lock(&self.state);
        state.count_read("read", &self.path)?;
        let now = &state.content(self.id).current;
        let start = (offset as usize).min(now.len());
        let bytes = now.get(start..start + buffer.len());
        let bytes = bytes.ok_or_else(|| fail("read", &self.path, io::ErrorKind::UnexpectedEof))?;
        buffer.copy_from_slice(bytes);
        Ok(())
    }

    fn read_cached(&self, offset: u64, buffer: &mut [u8]) -> bool {
        let has_page_cache = lock(&self.state).has_page_cache;
        has_page_cache && File::read_at(self, offset, buffer).is_ok()
    }

    fn write_at(&self, offset: u64, bytes: &[u8]) -> Result<()> {
        let mut state = lock(&self.state);
        state.change(&self.path)?;
        if state.copies_on_write && bytes.len() as u64 > state.free_bytes() {
            return Err(fail("write", &self.path, io::ErrorKind::StorageFull));
        }
        let end = offset as usize + bytes.len();
        state.grow(&self.path, self.id, end as u64)?;
        state.content(self.id).write(offset as usize, bytes);
        Ok(())
    }

    fn sync(&self) -> Result<()> {
        let mut state = lock(&self.state);
        state.sync(&self.path, self.id)?;
        let content = state.content(self.id);
        let dirty = std::mem::take(&mut content.dirty);
        content.persist(dirty);
        Ok(())
    }

    fn bytes(&self) -> Result<u64> {
        Ok(lock(&self.state).content(self.id).current.len() as u64)
    }

    fn allocate(&self, bytes: u64) -> Result<u64> {
        lock(&self.state).grow(&self.path, self.id, bytes)?;
        File::sync(self).map(|()| bytes)
    }

    fn reserve(&self, bytes: u64) -> Result<()> {
        lock(&self.state).grow(&self.path, self.id, bytes)
    }

    fn truncate(&self, bytes: u64) -> Result<()> {
        let mut state = lock(&self.state);
        state.change(&self.path)?;
        state.content(self.id).truncate(bytes as usize);
        Ok(())
    }

    fn drop_cache(&self) -> Result<()> {
        let mut state = lock(&self.state);
        let content = state.content(self.id);
        if content.dropped.take().is_some() {
            content.current.clone_from(&content.durable);
        }
        Ok(())
    }

    fn map(&self, _access: Access) -> Result<Arc<dyn Map>> {
        lock(&self.state).count_read("map", &self.path)?;
        Ok(Arc::new(self.clone()))
    }
}

impl Map for MemFile {
    fn bytes(&self) -> usize {
        lock(&self.state).content(self.id).current.len()
    }

    fn read_at(&self, offset: usize, buffer: &mut [u8]) {
        let mut state = lock(&self.state);
        buffer.copy_from_slice(&state.content(self.id).current[offset..offset + buffer.len()]);
    }

    fn write_at(&self, offset: usize, bytes: &[u8]) -> bool {
        let mut state = lock(&self.state);
        if state.copies_on_write {
            return false;
        }
        state.content(self.id).write(offset, bytes);
        true
    }

    fn sync(&self, offset: usize, bytes: usize) -> Result<()> {
        let mut state = lock(&self.state);
        state.sync(&self.path, self.id)?;
        state.content(self.id).persist(offset..offset + bytes);
        Ok(())
    }
}

#[derive(Clone, Debug, Default)]
struct Content {
    current: Vec<u8>,
    durable: Vec<u8>,
    /// The range of `current` written since the last fsync of the entire file.
    dirty: Range<usize>,
    /// The file's content when an fsync failed. As in Linux, those pages are marked clean and are
    /// never written back.
    dropped: Option<Vec<u8>>,
}

impl Content {
    fn touch(&mut self, range: Range<usize>) {
        self.dirty = if self.dirty.is_empty() {
            range
        } else {
            self.dirty.start.min(range.start)..self.dirty.end.max(range.end)
        };
    }

    fn write(&mut self, offset: usize, bytes: &[u8]) {
        let range = offset..offset + bytes.len();
        self.current[range.clone()].copy_from_slice(bytes);
        self.touch(range);
    }

    /// Durably truncates the file to `length`.
    fn truncate(&mut self, length: usize) {
        self.current.truncate(length);
        self.durable.truncate(length);
        self.dirty = self.dirty.start.min(length)..self.dirty.end.min(length);
    }

    /// Makes a range durable, except for sectors that a failed fsync dropped and that have not
    /// changed since.
    fn persist(&mut self, range: Range<usize>) {
        let end = range.end.next_multiple_of(SECTOR_BYTES).min(self.current.len());
        let range = range.start / SECTOR_BYTES * SECTOR_BYTES..end;
        resize(&mut self.durable, self.current.len());
        let Some(dropped) = &self.dropped else {
            self.durable[range.clone()].copy_from_slice(&self.current[range]);
            return;
        };
        for start in range.clone().step_by(SECTOR_BYTES) {
            let sector = start..(start + SECTOR_BYTES).min(range.end);
            if dropped.get(sector.clone()) != Some(&self.current[sector.clone()]) {
                self.durable[sector.clone()].copy_from_slice(&self.current[sector]);
            }
        }
    }
}

/// What happens to a modified, unsynced sector in a power failure.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SectorFate {
    /// The sector keeps its old content.
    Lost,
    /// The sector gets its new content.
    Kept,
    /// Only this many leading bytes of the sector get their new content.
    Torn(usize),
}

impl MemDisk {
    /// An empty disk with unlimited capacity.
    pub fn new() -> MemDisk {
        MemDisk::default()
    }

    /// Limits the total size of all files. `None` removes the limit.
    pub fn set_capacity(&self, bytes: Option<u64>) {
        self.lock_state().capacity = bytes;
    }

    /// Simulates a copy-on-write file system, on which even an overwrite needs free space.
    pub fn copy_on_write(&self) {
        self.lock_state().copies_on_write = true;
    }

    /// The number of file fsyncs so far, excluding directory fsyncs.
    pub fn syncs(&self) -> u64 {
        self.lock_state().syncs
    }

    /// The number of reads of files and directories so far.
    pub fn reads(&self) -> u64 {
        lock(&self.state).reads
    }

    /// Sets whether files can be read without waiting for the device. By default they cannot.
    pub fn set_page_cache(&self, has_page_cache: bool) {
        lock(&self.state).has_page_cache = has_page_cache;
    }

    /// The total size of all files.
    pub fn used_bytes(&self) -> u64 {
        self.lock_state().used_bytes()
    }

    /// The paths of all files, in order.
    pub fn files(&self) -> Vec<PathBuf> {
        self.lock_state().names.keys().cloned().collect()
    }

    /// The current content of a file, including unsynced writes. `None` if it does not exist.
    pub fn dump(&self, path: &Path) -> Option<Vec<u8>> {
        let state = self.lock_state();
        state.names.get(path).map(|id| state.files[id].current.clone())
    }

    /// An independent copy of the disk, without its locks and scheduled faults.
    pub fn fork(&self) -> MemDisk {
        let state = self.lock_state();
        let copy = State {
            locks: BTreeSet::new(),
            syncs: 0,
            fail_sync_at: None,
            changes_left: None,
            reads_left: None,
            ..state.clone()
        };
        MemDisk { state: Arc::new(Mutex::new(copy)) }
    }

    fn lock_state(&self) -> MutexGuard<'_, State> {
        lock(&self.state)
    }

    /// Simulates a power failure: loses unsynced data and directory changes, and releases locks.
    pub fn crash(&self) {
        self.crash_keeping(|_, _| false);
    }

    /// Simulates a power failure. A modified 512-byte sector survives if `keep(path, sector)` is
    /// true. Unsynced names are lost, and scheduled faults are cancelled.
    pub fn crash_keeping(&self, mut keep: impl FnMut(&Path, usize) -> bool) {
        self.crash_with(false, |path, sector| {
            if keep(path, sector) { SectorFate::Kept } else { SectorFate::Lost }
        });
    }

    /// Simulates a power failure in which `fate` decides the outcome of each modified sector.
    /// `keep_names` decides whether unsynced creations, renames and removals survive.
    pub fn crash_with(&self, keep_names: bool, mut fate: impl FnMut(&Path, usize) -> SectorFate) {
        let mut state = self.lock_state();
        let state = &mut *state;
        if keep_names {
            state.names_durable = state.names.clone();
        } else {
            state.names = state.names_durable.clone();
        }
        state.names_changed.clear();
        state.locks.clear();
        (state.fail_sync_at, state.changes_left) = (None, None);
        for (path, id) in &state.names {
            let content = state.files.get_mut(id).expect("every path refers to an existing file");
            let Content { current: now, durable, dropped, dirty } = content;
            (*dropped, *dirty) = (None, 0..0);
            for (sector, fresh) in now.chunks(SECTOR_BYTES).enumerate() {
                let start = sector * SECTOR_BYTES;
                let end = start + fresh.len();
                let is_same = durable.get(start..end).is_some_and(|old| old == fresh);
                let kept = if is_same {
                    0
                } else {
                    match fate(path, sector) {
                        SectorFate::Lost => 0,
                        SectorFate::Kept => fresh.len(),
                        SectorFate::Torn(bytes) => bytes.min(fresh.len()),
                    }
                };
                if kept > 0 {
                    durable.resize(durable.len().max(end), 0);
                    durable[start..start + kept].copy_from_slice(&fresh[..kept]);
                }
            }
            *now = durable.clone();
        }
    }

    /// Simulates a process kill, which releases the locks but loses no data.
    pub fn kill(&self) {
        self.lock_state().locks.clear();
    }

    /// Lets `changes` more modifications (writes, fsyncs, directory changes) succeed, then fails
    /// all of them until the next crash, as if the power had failed.
    pub fn cut_power_after(&self, changes: u64) {
        self.lock_state().changes_left = Some(changes);
    }

    /// Lets `reads` more reads succeed, then fails all of them with EMFILE. Opening, reading or
    /// mapping a file and listing a directory count as reads. `None` clears the fault.
    pub fn fail_reads_after(&self, reads: Option<u64>) {
        self.lock_state().reads_left = reads;
    }

    /// Makes the `nth` file fsync from now fail once (1 is the next one).
    pub fn fail_sync(&self, nth: u64) {
        self.fail_sync_with(nth, io::ErrorKind::Other);
    }

    /// Makes the `nth` file fsync from now fail once, with error `kind`.
    pub fn fail_sync_with(&self, nth: u64, kind: io::ErrorKind) {
        let mut state = self.lock_state();
        state.fail_sync_at = Some((state.syncs + nth, kind));
    }

    /// Whether a scheduled fsync failure is still pending.
    pub fn is_sync_failure_pending(&self) -> bool {
        let state = self.lock_state();
        state.fail_sync_at.is_some_and(|(at, _)| at > state.syncs)
    }

    /// Durably changes a file's content without any I/O operation, to simulate media corruption.
    pub fn tamper(&self, path: &Path, change: impl FnOnce(&mut Vec<u8>)) {
        let mut state = self.lock_state();
        let id = state.names[path];
        let content = state.files.get_mut(&id).expect("every path refers to an existing file");
        change(&mut content.current);
        content.durable = content.current.clone();
    }
}

/// Decrements an optional countdown. Returns false if it was already zero.
fn count_down(left: &mut Option<u64>) -> bool {
    let has_one = *left != Some(0);
    *left = left.map(|left| left.saturating_sub(1));
    has_one
}

fn lock(state: &Mutex<State>) -> MutexGuard<'_, State> {
    state.lock().expect("no test panicked while holding the MemDisk mutex")
}

/// Like `Vec::resize` with zeros, which is slow in unoptimized tests.
fn resize(bytes: &mut Vec<u8>, len: usize) {
    bytes.truncate(len);
    bytes.append(&mut vec![0; len - bytes.len()]);
}

fn fail(op: &'static str, path: &Path, kind: io::ErrorKind) -> Error {
    Error::from_io(op, path, kind.into())
}

/// The unit that a device writes atomically.
const SECTOR_BYTES: usize = 512;

//! Shares a fixed number of descriptors among any number of value files.
//!
//! # Invariants
//!
//! - All files that are opened through one [`Disk`] handle share [`VALUE_DESCRIPTORS_MAX`] slots.
//!   Each file is assigned to a slot, and closes the slot's file once it is open. A slot therefore
//!   has one descriptor, or two while a thread replaces its file.
//! - Like an open file, a [`PooledFile`] stays readable after [`remove`], which gives it a
//!   temporary name. Its disk space is freed when it is dropped, or by the start after a crash.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::{Arc, RwLockWriteGuard, Weak};

use super::TEMPORARY;
use crate::disk::{Disk, Error, File, Result};
use crate::lock::{Mutex, RwLock};

/// A file that is opened on demand.
pub(crate) struct PooledFile {
    pool: Arc<Pool>,
    id: u64,
    slot: usize,
    name: Mutex<Name>,
}

struct Name {
    path: PathBuf,
    is_removed: bool,
}

struct Pool {
    disk: Arc<dyn Disk>,
    slots: [RwLock<Slot>; VALUE_DESCRIPTORS_MAX],
    table: Mutex<Table>,
}

/// The ID and the descriptor of the file that is open in a slot.
type Slot = Option<(u64, Arc<dyn File>)>;

#[derive(Default)]
struct Table {
    files: BTreeMap<PathBuf, Weak<PooledFile>>,
    /// The number of files that are assigned to each slot.
    assigned: [usize; VALUE_DESCRIPTORS_MAX],
    last_id: u64,
}

impl Pool {
    fn of(disk: &Arc<dyn Disk>) -> Arc<Pool> {
        static POOLS: Mutex<Vec<Weak<Pool>>> = Mutex::new(Vec::new());
        let mut pools = POOLS.lock();
        pools.retain(|pool| pool.strong_count() > 0);
        let found = pools.iter().filter_map(Weak::upgrade).find(|it| it.disk.id() == disk.id());
        found.unwrap_or_else(|| {
            let (slots, table) = Default::default();
            let pool = Arc::new(Pool { disk: Arc::clone(disk), slots, table });
            pools.push(Arc::downgrade(&pool));
            pool
        })
    }

    fn file(self: &Arc<Pool>, path: &Path) -> Arc<PooledFile> {
        let mut table = self.table.lock();
        table.files.get(path).and_then(Weak::upgrade).unwrap_or_else(|| {
            let slot = (0..VALUE_DESCRIPTORS_MAX).min_by_key(|&it| table.assigned[it]).unwrap_or(0);
            table.assigned[slot] += 1;
            table.last_id += 1;
            let name = Mutex::new(Name { path: path.to_owned(), is_removed: false });
            let file = PooledFile { pool: Arc::clone(self), id: table.last_id, slot, name };
            let file = Arc::new(file);
            table.files.insert(path.to_owned(), Arc::downgrade(&file));
            file
        })
    }

    /// Closes a file that no thread is reading. Returns false if there is none.
    fn close_idle(&self) -> bool {
        self.slots.iter().any(|slot| slot.try_write().is_some_and(|mut it| it.take().is_some()))
    }
}

/// Removes a file's name, without an fsync.
pub(super) fn remove(disk: &Arc<dyn Disk>, path: &Path) -> Result<()> {
    let pool = Pool::of(disk);
    let in_use = pool.table.lock().files.get(path).and_then(Weak::upgrade);
    let Some(file) = in_use else { return disk.remove(path) };
    let mut name = file.name.lock();
    if name.is_removed {
        return Ok(());
    }
    let temporary = path.with_extension(format!("{}{TEMPORARY}", file.id));
    match disk.rename(path, &temporary) {
        // The next cleanup tries again. This one must proceed to the files that do free space.
        Err(Error::NoSpace { .. }) => return Ok(()),
        renamed => renamed?,
    }
    let mut table = pool.table.lock();
    table.files.remove(path);
    table.files.insert(temporary.clone(), Arc::downgrade(&file));
    *name = Name { path: temporary, is_removed: true };
    Ok(())
}

impl PooledFile {
    /// Opens the file that has this name now. If it has replaced a file, that one is closed.
    pub(crate) fn open(disk: &Arc<dyn Disk>, path: &Path) -> Result<Arc<PooledFile>> {
        let file = Pool::of(disk).file(path);
        file.reopen(&mut file.slot().write())?;
        Ok(file)
    }

    /// Calls `access` with the open file. This may wait for the reads of another file.
    pub(crate) fn with<T>(&self, access: impl FnOnce(&dyn File) -> Result<T>) -> Result<T> {
        let mut slot = self.slot().read();
        loop {
            if let Some(file) = self.descriptor(&slot) {
                return access(file);
            }
            drop(slot);
            let mut exclusive = self.slot().write();
            if self.descriptor(&exclusive).is_none() {
                self.reopen(&mut exclusive)?;
            }
            slot = RwLockWriteGuard::downgrade(exclusive);
        }
    }

    /// Like [`PooledFile::with`], but returns `None` instead of waiting or failing.
    pub(crate) fn try_with<T>(&self, access: impl FnOnce(&dyn File) -> T) -> Option<T> {
        if let Some(file) = self.descriptor(&*self.slot().try_read()?) {
            return Some(access(file));
        }
        let mut slot = self.slot().try_write()?;
        self.reopen(&mut slot).ok()?;
        self.descriptor(&slot).map(access)
    }

    /// Durably overwrites the file, and creates it if another program has deleted it.
    pub(crate) fn overwrite(&self, contents: &[u8]) -> Result<()> {
        let write = |file: &dyn File| file.write_at(0, contents).and_then(|()| file.sync());
        let path = self.name.lock().path.clone();
        // The pool's own descriptor may belong to a directory that has replaced the node's.
        if let Err(error @ Error::Displaced { .. }) = self.pool.disk.open(&path) {
            return Err(error);
        }
        match self.with(write) {
            Err(error) if error.is_not_found() => write(&*self.pool.disk.create(&path)?),
            written => written,
        }
    }

    fn slot(&self) -> &RwLock<Slot> {
        &self.pool.slots[self.slot]
    }

    fn descriptor<'a>(&self, slot: &'a Slot) -> Option<&'a dyn File> {
        slot.as_ref().filter(|(id, _)| *id == self.id).map(|(_, file)| &**file)
    }

    fn reopen(&self, slot: &mut Slot) -> Result<()> {
        // If another program has deleted the slot's file, its descriptor is the last way to read
        // it, so a failure must leave it open.
        let name = self.name.lock();
        let file = loop {
            match self.pool.disk.open_unguarded(&name.path) {
                Err(error)
                    if error.is_out_of_descriptors()
                        && (self.pool.close_idle() || slot.take().is_some()) => {}
                opened => break opened?,
            }
        };
        file.disable_readahead();
        *slot = Some((self.id, file));
        Ok(())
    }
}

impl Drop for PooledFile {
    fn drop(&mut self) {
        // Do not wait for the readers of another file in this slot.
        if self.slot().try_read().is_none_or(|slot| self.descriptor(&slot).is_some()) {
            self.slot().write().take_if(|(id, _)| *id == self.id);
        }
        let name = self.name.lock();
        if name.is_removed {
            // Ignore errors: the next start removes temporary files.
            let _ = self.pool.disk.remove(&name.path);
        }
        let mut table = self.pool.table.lock();
        table.assigned[self.slot] -= 1;
        if table.files.get(&name.path).is_some_and(|file| file.strong_count() == 0) {
            table.files.remove(&name.path);
        }
    }
}

/// The most value files that a node keeps open between reads.
pub const VALUE_DESCRIPTORS_MAX: usize = if cfg!(test) { 4 } else { 32 };

#[cfg(test)]
mod tests {
    use super::*;
    use crate::disk::{CountedDisk, MemDisk, OsDisk};

    #[test]
    fn a_deleted_file_stays_readable_after_an_attempt_to_reopen_it() {
        let disk: Arc<dyn Disk> = Arc::new(MemDisk::new());
        let path = PathBuf::from("/snapshots/values");
        disk.create_dir(path.parent().unwrap()).unwrap();
        disk.create(&path).unwrap().write_at(0, b"value").unwrap();
        let file = PooledFile::open(&disk, &path).unwrap();
        disk.remove(&path).unwrap();
        assert!(PooledFile::open(&disk, &path).is_err_and(|error| error.is_not_found()));
        assert_eq!(file.with(|file| file.bytes()).unwrap(), 5);
    }

    /// More files than descriptors, in a directory that is locked.
    fn locked_files(dir: &Path) -> Vec<Arc<PooledFile>> {
        let disk: Arc<dyn Disk> = Arc::new(CountedDisk::default());
        disk.lock(&dir.join("LOCK")).unwrap();
        let create = |number: usize| {
            let path = dir.join(number.to_string());
            disk.create(&path).unwrap();
            PooledFile::open(&disk, &path).unwrap()
        };
        (0..2 * VALUE_DESCRIPTORS_MAX).map(create).collect()
    }

    #[test]
    fn files_stay_usable_after_the_lock_file_is_deleted() {
        let dir = tempfile::tempdir().unwrap();
        let files = locked_files(dir.path());
        OsDisk.remove(&dir.path().join("LOCK")).unwrap();
        assert!(files.iter().all(|file| file.with(|file| file.bytes()).is_ok()));
        files[0].overwrite(b"x").unwrap();
    }

    #[test]
    fn a_failed_read_closes_no_other_file_of_a_deleted_directory() {
        let dir = tempfile::tempdir().unwrap();
        let files = locked_files(dir.path());
        dir.close().unwrap();
        let readable = files.iter().filter(|file| file.with(|file| file.bytes()).is_ok());
        assert_eq!(readable.count(), VALUE_DESCRIPTORS_MAX);
    }
}

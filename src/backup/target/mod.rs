//! A backup target as a store of immutable objects, in a directory or an S3 bucket.
//!
//! A key is a path relative to the target, with `/` as the separator.

mod backend;
mod directory;
mod http;
mod listing;
mod response;
mod s3;
mod snapshot_file;

use std::fmt;
use std::path::PathBuf;
use std::sync::Arc;

use bytes::Bytes;

pub(super) use self::backend::{Backend, Object, ObjectReader};
use self::backend::{Cursor, Page};
use self::directory::Directory;
use self::s3::Bucket;
use self::snapshot_file::SnapshotFile;
use super::error::Error;
use super::location::Location;
use super::names::{MARKER_SUFFIX, PROBE_SUFFIX, Timeline, nonce};
use super::options::{Options, Phase};
use crate::disk::ReadDisk;
use crate::store::{self, snapshot};

/// A directory or bucket prefix that holds the backups of one or more clusters.
#[derive(Clone)]
pub struct Target {
    pub(super) backend: Arc<dyn Backend>,
    pub(super) options: Options,
    pub(super) location: Location,
    /// The only timeline to consider, if the target was opened at that timeline's directory.
    pub(super) selected: Option<Timeline>,
}

impl fmt::Debug for Target {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Target({})", self.location)
    }
}

impl Target {
    /// Returns a handle to a target or to one timeline in it, without accessing the target.
    ///
    /// # Errors
    /// [`Error::Environment`] if the `AWS_*` variables are invalid or provide no credentials.
    pub fn open(location: &Location, options: Options) -> Result<Target, Error> {
        let (root, selected) = location.split_timeline().unzip();
        let location = root.unwrap_or_else(|| location.clone());
        let backend: Arc<dyn Backend> = match &location {
            Location::Directory(path) => Arc::new(Directory::new(path.clone(), options.names_max)),
            Location::S3 { .. } => Arc::new(Bucket::new(&location, &options)?),
        };
        Ok(Target { backend, options, location, selected })
    }

    /// Creates the timeline and its marker if necessary, and tests access to them. Returns the
    /// marker's nonce, which remains valid for [`Target::check`].
    ///
    /// # Errors
    /// If the target does not exist or cannot be accessed.
    pub fn prepare(&self, timeline: &Timeline) -> Result<u64, Error> {
        if self.selected.is_some() {
            return Err(Error::Location("the last component names a cluster's backups: omit it"));
        }
        let dir = timeline.to_string();
        self.backend.create_dir(&dir)?;
        let objects = self.objects(dir, String::new()).collect::<Result<Vec<_>, _>>()?;
        let mut markers = objects.iter().filter_map(|it| it.name.strip_suffix(MARKER_SUFFIX));
        if let Some(nonce) = markers.find_map(|digits| u64::from_str_radix(digits, 16).ok()) {
            return self.check(timeline, nonce).map(|()| nonce);
        }
        let nonce = nonce();
        self.put_verified(&marker_key(timeline, nonce), &Bytes::from_static(MARKER_CONTENT))?;
        Ok(nonce)
    }

    /// Checks that this machine sees the target that another machine prepared, and can write to it.
    ///
    /// # Errors
    /// [`Error::NotMounted`] for a directory that is not shared, and access errors.
    pub fn check(&self, timeline: &Timeline, marker: u64) -> Result<(), Error> {
        let found = self.backend.get(&marker_key(timeline, marker), MARKER_CONTENT.len() as u64);
        if let (Err(Error::Missing { .. }), Location::Directory(root)) = (&found, &self.location) {
            return Err(Error::NotMounted(root.join(timeline.to_string())));
        }
        found?;
        let probe = format!("{}/{:016x}{PROBE_SUFFIX}", timeline.backups_dir(), nonce());
        self.put_verified(&probe, &Bytes::from_static(MARKER_CONTENT))?;
        self.discard(&probe);
        Ok(())
    }

    /// Checks that this machine has the encryption key with which the timeline was prepared.
    ///
    /// # Errors
    /// [`Error::WrongKey`], or if the target is unavailable.
    pub fn check_key(&self, timeline: &Timeline, marker: u64) -> Result<(), Error> {
        match self.backend.get(&marker_key(timeline, marker), MARKER_CONTENT.len() as u64) {
            Err(error) if error.is_lost() || matches!(error, Error::Unreadable { .. }) => Ok(()),
            found => found.map(drop),
        }
    }

    /// Writes the marker again if it was deleted. Only for a machine that has passed
    /// [`Target::check`], and so is known to see the right target.
    ///
    /// # Errors
    /// [`Error::NotMounted`] if the timeline's directory is missing too, and access errors.
    pub fn restore_marker(&self, timeline: &Timeline, marker: u64) -> Result<(), Error> {
        let key = marker_key(timeline, marker);
        match self.backend.get(&key, MARKER_CONTENT.len() as u64) {
            Err(Error::Missing { .. }) => {
                self.put_verified(&key, &Bytes::from_static(MARKER_CONTENT))
            }
            found => found.map(drop),
        }
    }

    /// The timelines in the target, in name order. A timeline may have no backups.
    ///
    /// # Errors
    /// If the target cannot be listed.
    pub fn timelines(&self) -> Result<Vec<Timeline>, Error> {
        let mut timelines = self.all_timelines()?;
        timelines.retain(|timeline| self.is_selected(timeline));
        Ok(timelines)
    }

    pub(super) fn all_timelines(&self) -> Result<Vec<Timeline>, Error> {
        Ok(self.backend.list_dirs()?.iter().filter_map(|name| Timeline::parse(name)).collect())
    }

    pub(super) fn is_selected(&self, timeline: &Timeline) -> bool {
        self.selected.as_ref().is_none_or(|selected| selected == timeline)
    }

    pub(super) fn url(&self, key: &str) -> String {
        self.location.join(key).to_string()
    }

    /// Creates an object and reads it back. An object that differs is removed, if permitted.
    pub(super) fn put_verified(&self, key: &str, content: &Bytes) -> Result<(), Error> {
        self.options.check_cancelled()?;
        self.backend.put(key, content.clone())?;
        match self.backend.get(key, content.len() as u64) {
            Ok(stored) if stored == *content => Ok(()),
            Err(error) if !error.is_lost() => Err(error),
            Ok(_) | Err(_) => {
                self.discard(key);
                Err(Error::corrupt(self.url(key), "the target did not store what was written"))
            }
        }
    }

    /// Removes the object of a failed upload. If that fails too, pruning removes the object later.
    pub(super) fn discard(&self, key: &str) {
        let _ = self.backend.delete(&[key.to_owned()]);
    }

    /// Iterates over the objects in `dir` whose names sort after `after`, in name order. Every
    /// operation finds its objects here, so a restore sees the objects that were verified.
    pub(super) fn objects(
        &self,
        dir: String,
        after: String,
    ) -> impl Iterator<Item = Result<Object, Error>> {
        let mut page = Page::empty(Some(Cursor::after(after)));
        std::iter::from_fn(move || {
            loop {
                if let Some(object) = page.objects.next() {
                    return Some(object);
                }
                let cursor = page.next.take()?;
                let proceed = self.options.check_cancelled();
                match proceed.and_then(|()| self.backend.list(&dir, &cursor)) {
                    Ok(next) => page = next,
                    Err(error) => return Some(Err(error)),
                }
            }
        })
    }

    /// Opens an object of the given size for the store's snapshot readers, which stream it.
    pub(super) fn open_snapshot(
        &self,
        key: &str,
        bytes: u64,
        phase: Phase,
    ) -> Result<(snapshot::Dir, PathBuf), Error> {
        let path = PathBuf::from(self.url(key));
        let reader = self.backend.open(key)?;
        if reader.bytes() != bytes {
            return Err(Error::wrong_size(self.url(key), reader.bytes(), bytes));
        }
        let file = SnapshotFile::new(reader, path.clone(), self.options.clone(), phase);
        let disk = ReadDisk::with_file(&path, Arc::new(file));
        Ok((snapshot::Dir::new(Arc::new(disk), PathBuf::new()), path))
    }

    /// Converts an error from reading the snapshot at `key`.
    pub(super) fn snapshot_error(&self, key: &str, error: store::Error) -> Error {
        match error {
            _ if self.options.check_cancelled().is_err() => Error::Cancelled,
            store::Error::Corrupt { offset, reason, .. } => {
                Error::corrupt(self.url(key), format!("{reason} at offset {offset}"))
            }
            error if error.is_lost() => Error::corrupt(self.url(key), error.to_string()),
            error => Error::Store(error),
        }
    }
}

fn marker_key(timeline: &Timeline, nonce: u64) -> String {
    format!("{timeline}/{nonce:016x}{MARKER_SUFFIX}")
}

const MARKER_CONTENT: &[u8] = b"Quicraft nodes use this file to check their access to backups.\n";

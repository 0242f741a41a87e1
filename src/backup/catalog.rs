//! Uploads, lists and opens the full backups of a timeline.

use std::collections::BTreeMap;
use std::io::{self, Read};
use std::ops::RangeInclusive;
use std::path::PathBuf;

use super::error::Error;
use super::manifest::{Backup, MANIFEST_BYTES_MAX};
use super::names::{BackupName, EMPTY_ORIGIN, MANIFEST_SUFFIX, SNAPSHOT_SUFFIX, Timeline, nonce};
use super::options::Phase;
use super::pack::Input;
use super::target::{Object, Target};
use crate::raft::Index;
use crate::store::snapshot::{self, Header, SnapshotMeta};

/// A timeline and the names of its backups.
pub(super) struct History {
    pub(super) timeline: Timeline,
    /// Oldest first.
    pub(super) backups: Vec<BackupName>,
    /// The parent in the newest readable manifest.
    pub(super) parent: Option<u64>,
    /// Whether the timeline belongs to a schedule, rather than holding single backups.
    pub(super) is_scheduled: bool,
}

/// The backups of a timeline.
#[derive(Debug, Default)]
pub struct Listing {
    /// The verified backups, oldest first.
    pub backups: Vec<Backup>,
    /// The backups whose manifest is corrupt or unreadable, or whose snapshot is missing or has the
    /// wrong size.
    pub corrupt: Vec<Error>,
    /// The backups among them that may be intact.
    pub(super) unreadable: Vec<BackupName>,
    /// The last log entry of the newest backup, even if it is corrupt.
    pub(super) newest_index: Index,
}

/// The entries that should follow the end of an archive.
#[derive(Debug)]
pub struct Unarchived {
    /// The last entry that the archive should have by now.
    pub due: Option<Index>,
    /// The entries before the newest backup that the cluster may still be uploading.
    pub pending: Option<RangeInclusive<Index>>,
}

impl Listing {
    /// Judges an archive that ends at `last`. `reported` is the last entry that the cluster has
    /// archived, if it is known.
    pub fn unarchived(&self, last: Index, reported: Option<Index>, now_ms: u64) -> Unarchived {
        let missing = self.missing_through(last);
        let age_ms = |backup: &Backup| now_ms.abs_diff(backup.time_ms);
        let is_recent = self.backups.last().is_some_and(|it| age_ms(it) < ARCHIVE_DELAY_MS_MAX);
        if !is_recent || reported > Some(last) {
            return Unarchived { due: reported.max(missing), pending: None };
        }

        let first = last.max(self.backups[0].index).next();
        Unarchived { due: reported, pending: missing.map(|missing| first..=missing) }
    }

    /// The newest backup's index, if that backup shows that writes are missing from an archive that
    /// ends at `last`, because it has more new revisions than there are archived entries. Indexes
    /// alone do not show it: an idle cluster does not archive the entries before a backup, and a
    /// timeline without a parent has no schedule.
    fn missing_through(&self, last: Index) -> Option<Index> {
        let newest = self.backups.last().filter(|newest| newest.parent.is_some())?;
        let base = self.backups.iter().rfind(|it| it.index <= last).or(self.backups.first())?;
        let revisions = newest.revision.0.saturating_sub(base.revision.0);
        (revisions > last.0.saturating_sub(base.index.0)).then_some(newest.index)
    }
}

impl Target {
    /// Like [`Target::upload_backup`], for a cluster that may have no schedule. Such a cluster has
    /// the same timeline ID as any earlier one with its name, so the backup goes to the first
    /// timeline from `timeline` onward that does not belong to another cluster.
    ///
    /// # Errors
    /// As [`Target::prepare`] and [`Target::upload_backup`].
    pub fn upload_single_backup(
        &self,
        mut timeline: Timeline,
        time_ms: u64,
        parent: Option<u64>,
        source: &mut dyn Read,
    ) -> Result<Backup, Error> {
        self.prepare(&timeline)?;
        let (header, prefix) = read_header(source).map_err(Error::Source)?;
        while parent.is_none() && self.is_foreign(&timeline, &header.meta)? {
            timeline.id = timeline.id.wrapping_add(1);
            self.prepare(&timeline)?;
        }
        self.upload_backup(&timeline, time_ms, parent, &mut prefix.as_slice().chain(source))
    }

    /// Whether a timeline's newest backup belongs to another cluster than a new snapshot.
    fn is_foreign(&self, timeline: &Timeline, new: &SnapshotMeta) -> Result<bool, Error> {
        let Some(newest) = self.backup_names(timeline)?.pop() else { return Ok(false) };
        let key = format!("{}/{newest}{SNAPSHOT_SUFFIX}", timeline.backups_dir());
        let header = match self.backend.open(&key) {
            Err(error) if error.affects_one_object() => None,
            opened => read_header(&mut Input::new(opened?, self.url(&key))).ok(),
        };
        // Even an unreadable backup must not take precedence over the new one.
        Ok(header.map_or(newest.index > new.index, |(old, _)| !new.may_follow(&old.meta)))
    }

    /// Uploads the snapshot in `source` as a backup, verifies it by reading it back, and then
    /// writes its manifest. Everything in the snapshot must have been committed by `time_ms`.
    ///
    /// # Errors
    /// If the source or the target fails, or either corrupts the data. The backup does not count.
    pub fn upload_backup(
        &self,
        timeline: &Timeline,
        time_ms: u64,
        parent: Option<u64>,
        source: &mut dyn Read,
    ) -> Result<Backup, Error> {
        let (header, prefix) = read_header(source).map_err(Error::Source)?;
        let (index, revision) = (header.meta.index, header.revision);
        let bytes = header.file_bytes().ok_or_else(|| Error::Source(invalid_header()))?;
        let mut backup = Backup {
            name: BackupName { index, time_ms, revision, nonce: nonce() }.to_string(),
            timeline: timeline.clone(),
            parent,
            time_ms,
            index,
            revision,
            keys: header.counts.keys,
            bytes: 0,
            digest: [0; 16],
        };
        let key = backup.snapshot_key();
        let mut source = prefix.as_slice().chain(source);
        self.backend.upload(&key, bytes, &mut |bytes_max| {
            self.options.check_cancelled()?;
            self.options.report(Phase::Upload, backup.bytes.min(bytes), bytes);
            let mut chunk = Vec::with_capacity(bytes_max.min(bytes) as usize);
            source.by_ref().take(bytes_max).read_to_end(&mut chunk).map_err(Error::Source)?;
            // The digest is not always last in the stream, because a label may follow the footer.
            for (offset, byte) in (bytes - FOOTER_BYTES..).zip(&mut backup.digest) {
                let found = offset.checked_sub(backup.bytes).and_then(|at| chunk.get(at as usize));
                *byte = found.copied().unwrap_or(*byte);
            }
            backup.bytes += chunk.len() as u64;
            Ok(chunk)
        })?;
        self.verify_backup(&backup).inspect_err(|_| self.discard(&key))?;
        self.put_verified(&backup.manifest_key(), &backup.encode().into())?;
        Ok(backup)
    }

    /// Lists a timeline's backups, without reading their snapshots.
    ///
    /// # Errors
    /// If the target cannot be read, or the encryption key fits no backup.
    pub fn backups(&self, timeline: &Timeline) -> Result<Listing, Error> {
        let objects = self.backup_objects(timeline)?;
        let mut listing = self.listing(timeline, &objects, &manifest_names(&objects))?;
        if listing.backups.is_empty()
            && let Some(error) = listing.corrupt.pop_if(|it| matches!(it, Error::WrongKey { .. }))
        {
            return Err(error);
        }
        Ok(listing)
    }

    /// The index of the oldest backup, and the newest backup that [`Target::backups`] would list.
    /// Reads no older manifest.
    ///
    /// # Errors
    /// If the target cannot be read.
    pub fn backup_span(&self, timeline: &Timeline) -> Result<Option<(Index, Backup)>, Error> {
        let objects = self.backup_objects(timeline)?;
        let names = manifest_names(&objects);
        for name in names.iter().rev() {
            if let Some(newest) = self.listing(timeline, &objects, &[*name])?.backups.pop() {
                return Ok(Some((names[0].index, newest)));
            }
        }
        Ok(None)
    }

    /// The location of a backup's snapshot.
    pub fn url_of(&self, backup: &Backup) -> String {
        self.url(&backup.snapshot_key())
    }

    /// Opens a backup's snapshot in place, after checking that it matches the manifest.
    ///
    /// # Errors
    /// [`Error::Missing`], [`Error::Corrupt`], and access errors.
    pub fn open_backup(&self, backup: &Backup) -> Result<(snapshot::Dir, PathBuf), Error> {
        self.open_for(backup, Phase::Load)
    }

    fn open_for(&self, backup: &Backup, phase: Phase) -> Result<(snapshot::Dir, PathBuf), Error> {
        let key = backup.snapshot_key();
        let (dir, path) = self.open_snapshot(&key, backup.bytes, phase)?;
        let digest = dir.digest(&path).map_err(|error| self.snapshot_error(&key, error))?;
        if digest != backup.digest {
            return Err(Error::corrupt(self.url(&key), "its digest does not match its manifest"));
        }
        Ok((dir, path))
    }

    /// Reads a backup's snapshot from the target and verifies every byte.
    pub(super) fn verify_backup(&self, backup: &Backup) -> Result<(), Error> {
        let (dir, path) = self.open_for(backup, Phase::Verify)?;
        let verified = dir.verify(&path);
        verified.map(drop).map_err(|error| self.snapshot_error(&backup.snapshot_key(), error))
    }

    /// Everything in a timeline's backup directory.
    pub(super) fn backup_objects(&self, timeline: &Timeline) -> Result<Vec<Object>, Error> {
        self.objects(timeline.backups_dir(), String::new()).collect()
    }

    /// The names of a timeline's backups, oldest first, without reading their manifests.
    pub(super) fn backup_names(&self, timeline: &Timeline) -> Result<Vec<BackupName>, Error> {
        Ok(manifest_names(&self.backup_objects(timeline)?))
    }

    pub(super) fn history(&self, timeline: Timeline) -> Result<History, Error> {
        let backups = self.backup_names(&timeline)?;
        let newest = backups.iter().rev().find_map(|name| self.manifest(&timeline, name).ok());
        let parent = newest.and_then(|backup| backup.parent);
        let is_scheduled = parent == Some(EMPTY_ORIGIN)
            || self.segments(&timeline, Index(0)).next().transpose()?.is_some();
        Ok(History { timeline, backups, parent, is_scheduled })
    }

    pub(super) fn listing(
        &self,
        timeline: &Timeline,
        objects: &[Object],
        names: &[BackupName],
    ) -> Result<Listing, Error> {
        let sizes: BTreeMap<_, _> = objects.iter().map(|it| (it.name.as_str(), it.bytes)).collect();
        let newest_index = names.last().map_or(Index(0), |name| name.index);
        let mut listing = Listing { newest_index, ..Listing::default() };
        for &name in names {
            let backup = match self.manifest(timeline, &name) {
                Ok(backup) => backup,
                // Another node has pruned the backup in the meantime.
                Err(Error::Missing { .. }) => continue,
                Err(error) if error.affects_one_object() => {
                    listing.unreadable.extend((!error.is_lost()).then_some(name));
                    listing.corrupt.push(error);
                    continue;
                }
                Err(error) => return Err(error),
            };
            let url = self.url_of(&backup);
            match sizes.get(format!("{name}{SNAPSHOT_SUFFIX}").as_str()) {
                Some(&bytes) if bytes == backup.bytes => listing.backups.push(backup),
                Some(&bytes) => listing.corrupt.push(Error::wrong_size(url, bytes, backup.bytes)),
                None => listing.corrupt.push(Error::Missing { url }),
            }
        }
        Ok(listing)
    }

    pub(super) fn manifest(&self, timeline: &Timeline, name: &BackupName) -> Result<Backup, Error> {
        let key = format!("{}/{name}{MANIFEST_SUFFIX}", timeline.backups_dir());
        let backup = Backup::decode(&self.backend.get(&key, MANIFEST_BYTES_MAX)?, &self.url(&key))?;
        if backup.manifest_key() != key {
            return Err(Error::corrupt(self.url(&key), "it describes another cluster or backup"));
        }
        Ok(backup)
    }
}

/// The backups that have a manifest among `objects`, oldest first.
pub(super) fn manifest_names(objects: &[Object]) -> Vec<BackupName> {
    let stems = objects.iter().filter_map(|object| object.name.strip_suffix(MANIFEST_SUFFIX));
    let mut names: Vec<_> = stems.filter_map(BackupName::parse).collect();
    names.sort();
    names
}

/// Reads a snapshot's header, and returns it with the bytes that were consumed.
fn read_header(source: &mut dyn Read) -> io::Result<(Header, Vec<u8>)> {
    let mut bytes = Vec::new();
    while bytes.len() < Header::bytes_of(&bytes) {
        let (start, end) = (bytes.len(), Header::bytes_of(&bytes));
        bytes.resize(end, 0);
        source.read_exact(&mut bytes[start..])?;
    }
    Ok((Header::of(&bytes).ok_or_else(invalid_header)?, bytes))
}

fn invalid_header() -> io::Error {
    io::Error::other("its header is corrupt")
}

/// How long after a backup the archive may take to reach it, including a change of the uploader.
const ARCHIVE_DELAY_MS_MAX: u64 = 30_000;
/// The length of a snapshot's footer, which starts with the digest.
const FOOTER_BYTES: u64 = 24;

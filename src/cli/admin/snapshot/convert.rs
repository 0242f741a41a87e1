//! Converts other backup sources to the current snapshot format: an etcd snapshot, a backup from an
//! older version, or the data directory of a stopped node.
//!
//! The conversion is deterministic, because all nodes of the new cluster must start from an
//! identical snapshot.

use std::fs::File;
use std::io;
use std::path::Path;
use std::sync::Arc;

use super::{dir_of, etcd};
use crate::cli::console::{Failure, Result};
use crate::disk::{Disk, OsDisk, ReadDisk};
use crate::migration::{self, ImportSummary};
use crate::store::Store;
use crate::store::snapshot::Dir;
use crate::{node, wal};

/// Converts `file` to the current snapshot format if necessary. For an etcd snapshot, also returns
/// a summary of its other contents.
pub(super) fn from_file(
    path: &Path,
    file: File,
    skip_hash_check: bool,
) -> Result<(File, Option<ImportSummary>)> {
    if let Some((store, found)) = etcd::read(path, &file, skip_hash_check)? {
        return Ok((snapshot_of(store, [0; 16])?, Some(found)));
    }
    let older = migration::load_backup(&dir_of(path, file.try_clone()?), path);
    Ok(match older.map_err(Failure::refused)? {
        Some(older) => (snapshot_of(older.store, older.cluster)?, None),
        None => (file, None),
    })
}

/// Converts the data directory of a stopped node to a snapshot.
pub(super) fn from_directory(path: &Path) -> Result<File> {
    let disk: Arc<dyn Disk> = Arc::new(ReadDisk::default());
    let refused =
        |error: &dyn std::fmt::Display| Failure::refused(format!("{}: {error}", path.display()));
    let older = migration::load_directory(&disk, path).map_err(|error| refused(&error))?;
    if let Some(older) = older {
        return snapshot_of(older.store, older.cluster);
    }
    let identity = wal::identity(&*disk, &path.join("wal")).map_err(|error| refused(&error))?;
    let found = node::salvage(&disk, path).map_err(|error| refused(&error))?;
    match found.corruption {
        Some(damage) => Err(refused(&damage)),
        None => snapshot_of(found.store, identity.cluster),
    }
}

/// Writes `store` as a snapshot to an unnamed temporary file.
fn snapshot_of(store: Store, cluster: [u8; 16]) -> Result<File> {
    let temporary = |error: io::Error| {
        let dir = std::env::temp_dir();
        Failure::usage(format!(
            "cannot use the temporary directory {}: {error}; set TMPDIR to use another one",
            dir.display()
        ))
    };
    // The open file remains readable after the temporary directory is removed.
    let temp_dir = tempfile::tempdir().map_err(temporary)?;
    let to = Dir::new(Arc::new(OsDisk), temp_dir.path().to_owned());
    let written = migration::write(store, cluster, &to);
    let written = written.map_err(Failure::refused)?;
    File::open(written.path).map_err(temporary)
}

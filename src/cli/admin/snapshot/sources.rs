//! Opens the local sources of a restore: a backup file of any version, an etcd snapshot, or the
//! data directory of a stopped node.

use std::convert::Infallible;
use std::fmt::Display;
use std::fs::File;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::sync::Arc;

use clap::Args;

use crate::backup::CarryOptions;
use crate::cli::console::{Failure, HistoryPoint, Result, eprint_line, source};
use crate::config::REVISION;
use crate::datadir;
use crate::disk::{Disk, ReadDisk, parent};
use crate::migration::{self, ImportSummary};
use crate::node::{self, State};
use crate::startup::Backup;
use crate::store::snapshot::{Dir, Preview};
use crate::store::{Scratch, Store};
use crate::{pki, wal};

/// The flags that select which state of a backup to restore.
#[derive(Args, Clone, Debug, Default)]
pub(crate) struct PointFlags {
    /// Restore a backup target to this time, such as 2026-01-31T12:00:00Z, or age, such as 10m
    /// [default: the latest state]
    #[arg(long, value_name = "TIME|AGE", value_parser = checked_point)]
    pub(crate) at: Option<String>,
    /// Restore a backup target to this revision
    #[arg(long, value_name = "N", conflicts_with = "at", value_parser = REVISION)]
    pub(crate) revision: Option<u64>,
    /// Accept `member/snap/db` from a stopped etcd, which has no checksum. Warning: this file lacks
    /// the writes that etcd had stored only in its WAL
    #[arg(long)]
    pub(crate) skip_hash_check: bool,
    /// Restore a backup target although later log entries are lost. Warning: access that those
    /// entries revoked or withdrew returns
    #[arg(long)]
    pub(crate) allow_missing_withdrawals: bool,
    /// Another cluster in the backup target that was in production later: access that it lacks is
    /// removed from the restored cluster; repeatable
    #[arg(long, value_name = "NAME", value_parser = timeline_name)]
    pub(crate) successor: Vec<String>,
    /// Another cluster in the backup target that was only a test, and is ignored; repeatable
    #[arg(long, value_name = "NAME", value_parser = timeline_name)]
    pub(crate) rehearsal: Vec<String>,
}

/// Keeps the text, so that a repeated command is recognized even if it gives an age.
fn checked_point(text: &str) -> Result<String, String> {
    match HistoryPoint::parse(text)? {
        HistoryPoint::Revision(_) => Err("a number is not a time: use --revision".to_owned()),
        HistoryPoint::Time(_) | HistoryPoint::Ago(_) => Ok(text.to_owned()),
    }
}

/// Accepts a cluster's name, or its URL from the list of a target's clusters.
fn timeline_name(text: &str) -> Result<String, Infallible> {
    let path = text.strip_prefix("s3://").and_then(|url| url.split('?').next()).unwrap_or(text);
    Ok(path.rsplit('/').find(|part| !part.is_empty()).unwrap_or(text).to_owned())
}

impl PointFlags {
    /// The flags for the record of a restore, each after a space: those that select the recovery
    /// point, and all others.
    pub(crate) fn recorded(&self) -> (String, String) {
        // The pattern is exhaustive, so that a new flag cannot be omitted.
        let PointFlags {
            at,
            revision,
            skip_hash_check,
            allow_missing_withdrawals: _,
            successor: _,
            rehearsal: _,
        } = self;
        let point = flag_text("at", at) + &flag_text("revision", revision);
        (point, switch_text("skip-hash-check", *skip_hash_check) + &self.carry_options().flags())
    }

    /// The decisions about withdrawals, for a restore of the backup's voters.
    pub(super) fn carry_options(&self) -> CarryOptions {
        CarryOptions {
            allows_missing: self.allow_missing_withdrawals,
            successors: self.successor.clone(),
            rehearsals: self.rehearsal.clone(),
            members: None,
            creates_ca: false,
            ca_cluster: None,
        }
    }

    /// Fails for the flags about withdrawals, if the source is not a backup target.
    pub(crate) fn reject_withdrawal_flags(&self) -> Result {
        if self.allow_missing_withdrawals || self.successor.len() + self.rehearsal.len() > 0 {
            return Err(Failure::usage(
                "--allow-missing-withdrawals, --successor and --rehearsal apply only to the \
                 restore of a backup target",
            ));
        }
        Ok(())
    }

    /// The requested point; `None` for the latest state.
    pub(crate) fn point(&self) -> Result<Option<HistoryPoint>> {
        let at = self.at.as_deref().map(HistoryPoint::parse).transpose();
        Ok(at.map_err(Failure::usage)?.or(self.revision.map(HistoryPoint::Revision)))
    }
}

/// Formats a flag once for each of its values, after a space.
pub(crate) fn flag_text(name: &str, values: impl IntoIterator<Item = impl Display>) -> String {
    values.into_iter().map(|value| format!(" --{name} {value}")).collect()
}

/// Formats a flag without a value after a space, if it is set.
pub(super) fn switch_text(name: &str, is_set: bool) -> String {
    if is_set { format!(" --{name}") } else { String::new() }
}

impl Backup {
    /// Opens a file or a data directory. A backup file in the current format is not loaded.
    pub(crate) fn open_local(path: &Path, flags: &PointFlags, scratch: &Scratch) -> Result<Backup> {
        if flags.point()?.is_some()
            && (path.is_file()
                || datadir::wal_dir(&datadir::node_dir(path)).exists()
                || source::is_stdin(path))
        {
            return Err(Failure::usage(format!(
                "--at and --revision require a backup target with an archive, but {} is not one: \
                 omit the flag to restore a single backup file or data directory",
                path.display()
            )));
        }
        flags.reject_withdrawal_flags()?;
        if path.is_dir() {
            return from_directory(&datadir::node_dir(path));
        }
        let file = source::open_seekable(path)?;
        source::check_uncompressed(path, &file)?;
        if let Some((store, found)) = read_etcd(path, &file, flags.skip_hash_check, scratch)? {
            let mut backup = Backup::of_store(store, [0; 16]);
            backup.about.cluster = found.cluster.as_deref().map_or([0; 16], pki::cluster_id);
            backup.about.label.clone_from(&found.label);
            if let Some(warning) = found.warning {
                eprint_line(format_args!("warning: {}: {warning}", path.display()));
            }
            return Ok(Backup { etcd: Some(found), ..backup });
        }
        let dir = dir_of(path, file);
        if let Some(older) = migration::load_backup(&dir, path).map_err(Failure::refused)? {
            return Ok(Backup::of_store(older.store, older.cluster));
        }
        let about = dir.preview(path).map_err(Failure::refused)?;
        Ok(Backup::of(State::File { dir, path: path.to_owned() }, about))
    }

    pub(super) fn of_store(store: Store, cluster: [u8; 16]) -> Backup {
        let about = store.preview(cluster);
        Backup::of(State::Store { store: Box::new(store), cluster }, about)
    }

    fn of(state: State, about: Preview) -> Backup {
        let highest_revision = about.revision;
        Backup { state, about, etcd: None, highest_revision, flags: String::new() }
    }
}

/// Loads `file` as an etcd snapshot, returning its data and a summary of its other contents.
/// Returns `None` if it is not an etcd snapshot.
pub(super) fn read_etcd(
    path: &Path,
    file: &File,
    skip_hash_check: bool,
    scratch: &Scratch,
) -> Result<Option<(Store, ImportSummary)>> {
    let mut header = [0; 20];
    let is_etcd = file.read_exact_at(&mut header, 0).is_ok() && migration::is_snapshot(&header);
    if !is_etcd {
        return Ok(None);
    }
    let disk = ReadDisk::with(path, file.try_clone()?);
    let loaded = migration::load(&disk, path, skip_hash_check, scratch);
    let loaded =
        loaded.map_err(|error| Failure::refused(format!("{}: {error}", path.display())))?;
    Ok(Some(loaded))
}

/// A directory in which `path` refers to the open `file`.
pub(super) fn dir_of(path: &Path, file: File) -> Dir {
    Dir::new(Arc::new(ReadDisk::with(path, file)), parent(path).to_owned())
}

/// Loads the data directory of a stopped node.
fn from_directory(path: &Path) -> Result<Backup> {
    if !datadir::wal_dir(path).exists() {
        let entries = path.read_dir().into_iter().flatten().flatten().map(|it| it.path());
        let advice = match entries.filter(|it| datadir::wal_dir(it).exists()).min() {
            Some(node) => format!("specify the directory of one node, such as {}", node.display()),
            None => "is the path correct, and is its disk mounted?".to_owned(),
        };
        return Err(Failure::usage(format!(
            "{} contains neither backups nor a node's data: {advice}",
            path.display()
        )));
    }
    let disk: Arc<dyn Disk> = Arc::new(ReadDisk::default());
    let refused = |error: &dyn Display| Failure::refused(format!("{}: {error}", path.display()));
    let older = migration::load_directory(&disk, path).map_err(|error| refused(&error))?;
    if let Some(older) = older {
        return Ok(Backup::of_store(older.store, older.cluster));
    }
    let identity =
        wal::identity(&*disk, &datadir::wal_dir(path)).map_err(|error| refused(&error))?;
    let found = node::salvage(&disk, path).map_err(|error| refused(&error))?;
    if let Some(corruption) = found.corruption {
        return Err(refused(&corruption));
    }
    let mut backup = Backup::of_store(found.store, identity.cluster);
    backup.about.membership = node::known_membership(&disk, path, identity).unwrap_or_default();
    Ok(backup)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_cluster_is_named_by_its_name_or_its_url() {
        for text in
            ["a.1f", "/mnt/a?b/a.1f/", "s3://bucket/a.1f", "s3://b/p/a.1f?endpoint=http://h"]
        {
            assert_eq!(timeline_name(text).unwrap(), "a.1f");
        }
    }

    #[test]
    fn the_parent_of_a_data_directory_is_rejected_with_the_path_to_use() {
        let root = tempfile::tempdir().unwrap();
        let node = root.path().join("n1");
        std::fs::create_dir_all(datadir::wal_dir(&node)).unwrap();
        let Err(failure) = from_directory(root.path()) else { panic!("the parent was loaded") };
        assert!(failure.to_string().ends_with(&format!("such as {}", node.display())), "{failure}");
    }
}

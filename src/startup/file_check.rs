//! Reports the files that have changed so that the running node could not start again, or would be
//! rejected by its peers. The node itself keeps using the content that it loaded earlier.
//!
//! The same poll checks that the data directory is still the one that the node has locked, and
//! that it has all WAL segments. The server reports on the node's own certificates, because it
//! reloads and renews them.

use std::env;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use rustix::fs::{Access, access};
use rustix::io::Errno;

use super::error::Error;
use super::native::{check_plan, check_planned};
use super::plan::Intent;
use crate::config::Config;
use crate::disk::DirGuard;
use crate::pki::{self, Stamp};
use crate::proto::address::{host_of, url_address};
use crate::server::{EtcdMemberSettings, Overview, Settings, own_member};
use crate::task;
use crate::{api, datadir};

/// A check that returns the further files on which its result depends.
type Check = Box<dyn Fn() -> Result<Vec<PathBuf>, String> + Send>;

/// Files that are checked together.
struct FileGroup {
    paths: Vec<PathBuf>,
    /// The files that `paths` referred to when they were last usable.
    referenced: Vec<PathBuf>,
    check: Check,
    /// The state of the files at the last poll.
    seen: Stamp,
    /// The state in which the files were last usable.
    usable: Stamp,
    error: Option<String>,
}

impl FileGroup {
    /// Returns `None` if the files cannot be read twice, as a pipe cannot, or are already unusable
    /// although the node works.
    fn new<E: ToString>(
        paths: impl IntoIterator<Item = impl AsRef<Path>>,
        check: impl Fn() -> Result<(), E> + Send + 'static,
    ) -> Option<FileGroup> {
        let paths: Vec<PathBuf> = paths.into_iter().map(|it| it.as_ref().to_owned()).collect();
        let seen = Stamp::of_files(&paths);
        if paths.is_empty() || !paths.iter().all(|path| path.is_file()) || check().is_err() {
            return None;
        }
        let check = move || check().map(|()| Vec::new()).map_err(|error| error.to_string());
        Some(FileGroup::unchecked(paths, seen, Box::new(check)))
    }

    fn unchecked(paths: Vec<PathBuf>, seen: Stamp, check: Check) -> FileGroup {
        FileGroup { paths, referenced: Vec::new(), check, usable: seen.clone(), seen, error: None }
    }

    /// Checks changed files once they have stayed the same for two polls, because a rotation
    /// replaces them one at a time.
    fn poll(&mut self) {
        let found = Stamp::of_files(self.paths.iter().chain(&self.referenced));
        if found != self.seen {
            self.seen = found;
        } else if found != self.usable || self.error.is_some() {
            match (self.check)() {
                Ok(referenced) => {
                    self.referenced = referenced;
                    self.usable = found;
                    self.error = None;
                }
                Err(error) => self.error = Some(error),
            }
        }
    }
}

/// Polls the files until the process exits.
pub(super) async fn run(settings: Settings, overview: Arc<Overview>) {
    let data = settings.data.clone();
    // The files may be on a network file system that hangs.
    let first_read = task::spawn_blocking(move || {
        warn_of_certificates(&settings);
        file_groups(&settings)
    });
    let Ok(mut groups) = first_read.await else { return };
    loop {
        tokio::time::sleep(POLL_INTERVAL).await;
        // The node is loading or replacing its data.
        let Some(guard) = overview.service().map(|it| Arc::clone(it.disk.guard())) else {
            continue;
        };
        let data = data.clone();
        let polled = task::spawn_blocking(move || {
            let errors = poll(&mut groups, &guard, &data);
            (groups, errors)
        });
        let Ok((polled, errors)) = polled.await else { return };
        groups = polled;
        if let Some(service) = overview.service() {
            *service.monitoring.file_errors.lock() = errors;
        }
    }
}

fn warn_of_certificates(settings: &Settings) {
    let rejected = settings.rejected_chains().into_iter().map(|error| error.to_string());
    for warning in settings.unusable_issuers().into_iter().chain(rejected) {
        tracing::warn!("{warning}");
    }
}

/// Returns the current errors.
fn poll(groups: &mut [FileGroup], guard: &DirGuard, data: &Path) -> Vec<String> {
    if guard.check().is_ok()
        && let Some(path) = guard.check_required()
    {
        tracing::error!("{} was deleted or moved, so the node could not restart", path.display());
    }
    if guard.is_displaced() {
        return Vec::new();
    }
    groups.iter_mut().for_each(FileGroup::poll);
    let mut errors: Vec<String> = groups.iter().filter_map(|it| it.error.clone()).collect();
    errors.dedup();

    let is_denied = |dir: &PathBuf| access(dir, Access::WRITE_OK) == Err(Errno::ACCESS);
    let dirs = [data.to_owned(), datadir::wal_dir(data), datadir::snapshots_dir(data)];
    errors.extend(dirs.into_iter().find(is_denied).map(|dir| {
        format!("cannot write to {}: correct its owner or its permissions", dir.display())
    }));
    errors
}

fn file_groups(settings: &Settings) -> Vec<FileGroup> {
    let mut groups = Vec::new();
    if let Some(path) = settings.file.clone() {
        let complete = configuration_group(&path, settings);
        // A file that only the node's flags complete cannot be checked as a whole.
        let check_values = || FileGroup::new([path.clone()], move || Config::check_file(&path));
        groups.extend(complete.or_else(check_values));
    }
    if let Some(path) = settings.http.metrics_token.clone() {
        groups.extend(FileGroup::new([path.clone()], move || pki::Token::load(&path).map(drop)));
    }

    let own = settings.clone();
    groups.extend(FileGroup::new(etcd_files(settings), move || api::etcd::check_files(&own)));

    if let Some(EtcdMemberSettings { peer_files: Some(files), .. }) = &settings.etcd_member {
        let urls = own_member(settings).into_iter().flat_map(|it| it.peer_address.split(','));
        let hosts: Vec<String> =
            urls.filter_map(url_address).map(|it| host_of(it).to_owned()).collect();
        let own = files.clone();
        let accepted = FileGroup::new(files.paths(), move || own.check_accepted(&hosts));
        // A member's CA file need not include the CA of its own certificate.
        let own = files.clone();
        groups.extend(accepted.or_else(|| FileGroup::new(files.paths(), move || own.check())));
    }
    groups
}

/// The certificates and keys of the etcd port.
fn etcd_files(settings: &Settings) -> impl Iterator<Item = &Path> {
    let jwt = settings.etcd.jwt.iter().flat_map(|it| [&it.public_key, &it.private_key]);
    settings.etcd.external.paths().chain(jwt.filter_map(Option::as_deref))
}

/// Runs the checks of a start on each new version of the configuration file. Returns `None` if the
/// current version does not pass them without the node's flags.
fn configuration_group(path: &Path, running: &Settings) -> Option<FileGroup> {
    let paths = vec![path.to_owned()];
    let seen = Stamp::of_files(&paths);
    let (path, running) = (path.to_owned(), running.clone());
    if !path.is_file() {
        return None;
    }
    let initial = load(&path).ok()?;
    // The node is opening its directory now, and an inspection could take its lock.
    let planned = if initial.data == running.data {
        Some(Ok(String::new()))
    } else {
        check_plan(&initial, &Intent::Restart)
    };
    check_start(&initial, planned, &[&running, &initial]).ok()?;

    let check = move || {
        let next = load(&path)?;
        // A port that the file had from the start is the node's own, or is overridden by a flag.
        let checked =
            check_start(&next, check_plan(&next, &Intent::Restart), &[&running, &initial]);
        checked.map_err(|error| format!("{}: {error}", path.display()))?;
        // The files that the node uses are checked separately.
        let in_use = files_of(&running);
        Ok(files_of(&next).into_iter().filter(|path| !in_use.contains(path)).collect())
    };
    Some(FileGroup::unchecked(paths, seen, Box::new(check)))
}

fn load(path: &Path) -> Result<Settings, String> {
    let loaded = Config::load(Some(path), |name| env::var_os(name), &[], None);
    loaded.map(|config| config.settings).map_err(|error| error.to_string())
}

/// The first error of [`check_planned`].
fn check_start(
    settings: &Settings,
    planned: Option<Result<String, Error>>,
    running: &[&Settings],
) -> Result<(), Error> {
    // Reading a pipe would block the poll.
    if let Some(pipe) = files_of(settings).iter().find(|path| path.exists() && !path.is_file()) {
        return Err(Error::Invalid(format!("{} is not a regular file", pipe.display())));
    }
    check_planned(settings, planned, running).into_iter().try_for_each(|result| result.map(drop))
}

fn files_of(settings: &Settings) -> Vec<PathBuf> {
    let own = ["crt", "key"].map(|it| settings.certs.join(format!("{}.{it}", settings.name)));
    let others = etcd_files(settings).chain(settings.http.metrics_token.as_deref());
    others.map(Path::to_owned).chain(own).collect()
}

const POLL_INTERVAL: Duration = Duration::from_secs(2);

//! Reports the files that have changed so that the running node could not start again, or would be
//! rejected by its peers. The node itself keeps using the content that it loaded earlier.
//!
//! The server reports on the node's own certificates, because it reloads and renews them.

use std::env;
use std::net::UdpSocket;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use crate::config::Config;
use crate::pki::{self, Stamp};
use crate::proto::address::{host_of, url_address};
use crate::server::{EtcdMemberSettings, Overview, Settings, load_credentials, own_member};
use crate::task;
use crate::{api, datadir};

/// Files that are checked together.
struct FileGroup {
    paths: Vec<PathBuf>,
    check: Box<dyn Fn() -> Result<(), String> + Send>,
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
        let check = Box::new(move || check().map_err(|error| error.to_string()));
        Some(FileGroup { paths, check, usable: seen.clone(), seen, error: None })
    }

    /// Checks changed files once they have stayed the same for two polls, because a rotation
    /// replaces them one at a time.
    fn poll(&mut self) {
        let found = Stamp::of_files(&self.paths);
        if found != self.seen {
            self.seen = found;
        } else if found != self.usable || self.error.is_some() {
            self.error = (self.check)().err();
            if self.error.is_none() {
                self.usable = found;
            }
        }
    }
}

/// Polls the files until the process exits.
pub(super) async fn run(settings: Settings, overview: Arc<Overview>) {
    // The files may be on a network file system that hangs.
    let Ok(mut groups) = task::spawn_blocking(move || file_groups(&settings)).await else { return };
    loop {
        tokio::time::sleep(POLL_INTERVAL).await;
        let polled = task::spawn_blocking(move || {
            groups.iter_mut().for_each(FileGroup::poll);
            groups
        });
        let Ok(polled) = polled.await else { return };
        groups = polled;

        let mut errors: Vec<String> = groups.iter().filter_map(|it| it.error.clone()).collect();
        errors.dedup();
        if let Some(service) = overview.service() {
            *service.monitoring.file_errors.lock() = errors;
        }
    }
}

fn file_groups(settings: &Settings) -> Vec<FileGroup> {
    let mut groups = Vec::new();
    if let Some(path) = settings.file.clone() {
        let running = settings.clone();
        let complete = FileGroup::new([&path], move || check_configuration(&running));
        // A file that only the node's flags complete cannot be checked as a whole.
        let check_values = || FileGroup::new([path.clone()], move || Config::check_file(&path));
        groups.extend(complete.or_else(check_values));
    }
    if let Some(path) = settings.http.metrics_token.clone() {
        groups.extend(FileGroup::new([path.clone()], move || pki::Token::load(&path).map(drop)));
    }

    let jwt = settings.etcd.jwt.iter().flat_map(|it| [&it.public_key, &it.private_key]);
    let paths = settings.etcd.external.paths().chain(jwt.filter_map(Option::as_deref));
    let own = settings.clone();
    groups.extend(FileGroup::new(paths, move || api::etcd::check_files(&own)));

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

/// Loads the configuration file, and checks the paths and addresses that have changed.
fn check_configuration(running: &Settings) -> Result<(), String> {
    let loaded = Config::load(running.file.as_deref(), |name| env::var_os(name), &[], None);
    let next = loaded.map_err(|error| error.to_string())?.settings;
    let file = running.file.as_deref().unwrap_or(Path::new("")).display();

    let wal = datadir::wal_dir(&datadir::node_dir(&next.data));
    if next.data != running.data && !wal.exists() {
        return Err(format!("{file}: {} holds no data", next.data.display()));
    }
    if next.name != running.name || next.certs != running.certs {
        load_credentials(&next).map_err(|error| format!("{file}: {error}"))?;
    }
    for listen in [Some(next.peer_listen), next.client_listen].into_iter().flatten() {
        // The running node may occupy the port.
        let bound = UdpSocket::bind((listen.ip(), 0));
        bound.map_err(|error| format!("{file}: cannot listen on {listen}: {error}"))?;
    }
    Ok(())
}

const POLL_INTERVAL: Duration = Duration::from_secs(2);

//! Takes over the data directory of a stopped etcd.
//!
//! # Invariants
//!
//! - A directory is taken over only if its log has every write that etcd has acknowledged.
//! - etcd's files are in {} until the imported data is durable.

use std::fs::{File, TryLockError};
use std::net::{TcpStream, ToSocketAddrs};
use std::path::Path;
use std::time::Duration;

use tracing::info;

use super::bootstrap::initial_members;
use super::error::{Error, Result};
use super::etcd_check;
use crate::datadir::EtcdDir;
use crate::disk::ReadDisk;
use crate::migration::{self, EtcdFiles, Imported, MemberState};
use crate::node;
use crate::proto::address::url_address;
use crate::server::{self, Settings};
use crate::store::Rebase;
use crate::text::counted;

/// The import of etcd's data.
pub(super) struct Takeover {
    dir: EtcdDir,
    pub(super) files: EtcdFiles,
    /// Keeps etcd from opening the database during the import.
    _lock: File,
}

impl Takeover {
    /// Checks that etcd's data can be taken over, and changes nothing.
    pub(super) fn open(dir: &EtcdDir, is_forced: bool) -> Result<Takeover> {
        let (root, path) = (dir.root(), dir.database());
        if !path.exists() {
            let why = "it has a directory named member, but no member/snap/db. Move member away, \
                       and restore a backup or add the member to its cluster again";
            return Err(refusal(root, why));
        }
        let lock = lock(root, &path)?;
        let disk = ReadDisk::default();
        let files = EtcdFiles::open(&disk, &path, &dir.etcd_wal()).map_err(unreadable(root))?;
        check_complete(root, &files.state, is_forced)?;
        Ok(Takeover { dir: dir.clone(), files, _lock: lock })
    }

    /// Imports the database into the staging directory of `settings`, and installs the result.
    pub(super) fn run(self, settings: &Settings) -> Result {
        let (dir, files) = (self.dir.root(), &self.files);
        info!("taking over etcd's data in {}", self.dir.member().display());
        let Imported { store, warnings, .. } =
            etcd_check::check(files, settings).map_err(|why| refusal(dir, &why))?;
        warnings.iter().for_each(|warning| tracing::warn!("{warning}"));
        let origin = files.content_digest().map_err(unreadable(dir))?;
        let (leases, users) = (store.leases() as u64, store.users().users.len() as u64);
        let etcd_ids = settings.etcd_member.as_ref().and_then(|it| it.etcd_ids.clone());
        let (revision, keys) = (store.revision(), store.keys());
        let members = initial_members(settings);
        let recovery = Some(crate::store::Recovery::new("migration.takeover", revision.0));
        let rebase = Rebase { recovery, etcd_ids, ..Rebase::to(revision) };
        // etcd's data does not record the IDs that an earlier Quicraft cluster assigned, so new IDs
        // start at a random number. Several initial members must agree on it.
        let seed = match members.len() {
            1 => server::generate_data_id()?.0,
            _ => u128::from_le_bytes(origin) as u64,
        };
        let last_member_id = seed % FIRST_ID_MAX;
        let new = node::NewCluster { members, origin, last_member_id, rebase };
        let mut state = node::State::Store { store: Box::new(store), cluster: [0; 16] };
        node::restore_state(&server::load_options(settings)?, &mut state, &new)?;
        self.dir.install_takeover()?;
        info!(
            "took over etcd's data at revision {revision}: {}, {}, {}; etcd's files are in {}",
            counted(keys, "key"),
            counted(leases, "lease"),
            counted(users, "user"),
            self.dir.outdated_etcd().display()
        );
        Ok(())
    }
}

/// Takes a shared lock on the database, which a running etcd has locked exclusively.
fn lock(dir: &Path, path: &Path) -> Result<File> {
    let file = File::open(path).map_err(Error::io("open", path))?;
    match file.try_lock_shared() {
        Ok(()) => Ok(file),
        Err(TryLockError::WouldBlock) => Err(refusal(
            dir,
            "etcd is still running on it. Stop etcd with SIGTERM, and start again",
        )),
        Err(TryLockError::Error(error)) => Err(Error::io("lock", path)(error)),
    }
}

/// Checks that no acknowledged write can be missing from the database. With `is_forced`, the
/// operator accepts the loss of what only other members have.
fn check_complete(dir: &Path, state: &MemberState, is_forced: bool) -> Result {
    let is_alone = !state.has_peers() && !state.members_at(state.last_index).is_empty();
    if state.has_run && !is_alone && !is_forced {
        return Err(refusal(
            dir,
            "it belongs to a cluster with other members, which may have later writes. With etcd \
             running and its clients stopped, run `etcdctl snapshot save etcd.db`, and restore \
             that file for each member with `etcdutl snapshot restore`. To migrate without \
             downtime, or to undo a conversion to etcd, see `quicraft manual migrate.md`",
        ));
    }
    if state.has_run
        && let Some(url) = reachable_peer(state)
    {
        let why = format!(
            "another member is reachable at {url}, so --force-new-cluster would split the \
             cluster. Stop all members, and force only the one with the latest data"
        );
        return Err(refusal(dir, &why));
    }
    Ok(())
}

/// A peer URL of another etcd member that accepts connections, if there is one.
fn reachable_peer(state: &MemberState) -> Option<&String> {
    let others = state.members.iter().filter(|member| member.id != state.member_id);
    let mut urls = others.flat_map(|member| &member.peer_urls);
    urls.find(|url| {
        let mut addresses =
            url_address(url).and_then(|it| it.to_socket_addrs().ok()).into_iter().flatten();
        addresses.any(|address| TcpStream::connect_timeout(&address, PROBE_TIMEOUT).is_ok())
    })
}

fn refusal(dir: &Path, why: &str) -> Error {
    Error::Refused(format!("cannot take over etcd's data in {}: {why}", dir.display()))
}

fn unreadable(dir: &Path) -> impl Fn(migration::Error) -> Error {
    move |error| {
        let advice = "Start etcd itself on the directory, run `etcdctl snapshot save etcd.db`, \
                      and restore that file into a new directory with `etcdutl snapshot restore`";
        refusal(dir, &format!("{error}. {advice}"))
    }
}

const FIRST_ID_MAX: u64 = 1_000_000_000;
const PROBE_TIMEOUT: Duration = Duration::from_secs(2);

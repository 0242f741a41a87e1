//! Takes over the data directory of a stopped etcd.
//!
//! # Invariants
//!
//! - A directory is taken over only if its database has every write that etcd has acknowledged.
//! - etcd's files are in {} until the imported data is durable.

use std::fs::{File, TryLockError};
use std::net::{TcpStream, ToSocketAddrs};
use std::path::Path;
use std::time::Duration;

use tracing::info;

use super::bootstrap::initial_members;
use super::error::{Error, Result};
use crate::datadir::EtcdDir;
use crate::disk::ReadDisk;
use crate::migration::{self, EtcdDatabase, MemberState};
use crate::node;
use crate::proto::address::url_address;
use crate::server::{self, Settings};
use crate::store::Rebase;
use crate::text::{counted, human_bytes, shell_quote};

/// The import of etcd's data.
pub(super) struct Takeover {
    dir: EtcdDir,
    database: EtcdDatabase,
    pub(super) state: MemberState,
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
        let database = EtcdDatabase::open(&disk, &path).map_err(unreadable(root))?;
        let state = database.member_state(&disk, &dir.etcd_wal()).map_err(unreadable(root))?;
        check_complete(root, &state, is_forced)?;
        Ok(Takeover { dir: dir.clone(), database, state, _lock: lock })
    }

    /// Imports the database into the staging directory of `settings`, and installs the result.
    pub(super) fn run(self, settings: &Settings) -> Result {
        let (dir, database) = (self.dir.root(), &self.database);
        info!("taking over etcd's data in {}", self.dir.member().display());
        let (origin, bytes) = database.content_digest().map_err(unreadable(dir))?;
        if bytes > settings.store_bytes_max {
            let why = format!(
                "its keys and history need {} of memory, and the store is limited to {}. Raise the \
                 memory limit and --quota-backend-bytes, or run `etcdctl compaction` on etcd",
                human_bytes(bytes),
                human_bytes(settings.store_bytes_max)
            );
            return Err(refusal(dir, &why));
        }
        let loaded = migration::load(&ReadDisk::default(), &self.dir.database(), true);
        let (store, found) = loaded.map_err(|error| refusal(dir, &error.to_string()))?;
        let (revision, keys) = (store.revision(), store.keys());
        let members = initial_members(settings);
        let recovery = Some(crate::store::Recovery::new("migration.takeover", revision.0));
        let rebase = Rebase { recovery, ..Rebase::to(revision) };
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
            counted(found.leases, "lease"),
            counted(found.users, "user"),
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
    let is_alone = matches!(&state.members[..], [only] if only.id == state.member_id);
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
    if state.has_corrupt_alarm {
        return Err(refusal(
            dir,
            "it has a CORRUPT alarm, so it is damaged, or a migration has moved its later writes \
             to another cluster. To use it anyway, start etcd, run `etcdctl alarm disarm`, and \
             stop etcd with SIGTERM",
        ));
    }
    if state.unapplied > 0 {
        // Without a quorum, etcd does not apply the end of its WAL.
        let force = if is_alone { "" } else { " --force-new-cluster" };
        let why = format!(
            "etcd was not stopped cleanly, and its database may lack {} of its WAL. Start etcd \
             itself once more with its usual flags (`etcd --data-dir {}{force}`), and stop it \
             with SIGTERM",
            counted(state.unapplied, "write"),
            quoted(dir)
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

fn quoted(path: &Path) -> String {
    shell_quote(&path.to_string_lossy()).to_string()
}

const FIRST_ID_MAX: u64 = 1_000_000_000;
const PROBE_TIMEOUT: Duration = Duration::from_secs(2);

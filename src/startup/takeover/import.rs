//! Takes over the data directory of a stopped etcd.
//!
//! # Invariants
//!
//! - A directory is taken over only if its log has every write that etcd has acknowledged.
//! - etcd's files are kept until the imported data is durable.

use std::fs::{File, TryLockError};
use std::net::{TcpStream, ToSocketAddrs};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use tracing::info;

use super::etcd_check::copy::{self, MemberData};
use crate::datadir::{EtcdDir, MemberFile};
use crate::disk::ReadDisk;
use crate::migration::{self, EtcdFiles, EtcdMember, MemberState};
use crate::node;
use crate::proto::address::url_address;
use crate::proto::command::Level;
use crate::proto::etcd_ids::EtcdIds;
use crate::raft::{Bootstrap, Membership, Term};
use crate::random;
use crate::server::{self, Settings};
use crate::startup::bootstrap::initial_members;
use crate::startup::error::{Error, Result};
use crate::store::{Pace, Rebase, Store};
use crate::text::counted;

/// The import of etcd's data.
pub(crate) struct Takeover {
    pub(super) dir: EtcdDir,
    /// Whether other members may have later writes.
    pub(super) needs_agreement: bool,
    pub(super) files: Arc<EtcdFiles>,
    /// Keeps etcd from opening the database during the import.
    _lock: File,
}

impl Takeover {
    /// Checks that etcd's data can be taken over, and changes nothing unless it is fenced.
    pub(crate) fn open(dir: &EtcdDir, is_forced: bool) -> Result<Takeover> {
        let (root, [path, wal]) = (dir.root(), dir.etcd_files()?);
        if !path.exists() {
            let why = "it has a directory named member, but no member/snap/db. Move member away, \
                       and restore a backup or add the member to its cluster again";
            return Err(refusal(root, why));
        }
        let lock = lock(root, &path)?;
        if dir.is_fenced()? {
            dir.fence()?;
        }
        if let Some(why) = EtcdDir::missing_wal_advice(&wal) {
            return Err(refusal(root, &why));
        }
        let disk = ReadDisk::default();
        let files = EtcdFiles::open(&disk, &path, &wal).map_err(unreadable(root))?;
        let needs_agreement = needs_agreement(root, &files.state, is_forced)?;
        Ok(Takeover { dir: dir.clone(), needs_agreement, files: Arc::new(files), _lock: lock })
    }

    pub(crate) fn state(&self) -> &MemberState {
        &self.files.state
    }

    /// Loads etcd's whole log, and checks that a node with these settings can serve the result.
    pub(super) fn check(&self, settings: &Settings) -> Result<MemberData> {
        let data = copy::load(&self.files, self.state().last_index, &self.dir, settings)
            .map_err(|why| refusal(self.dir.root(), &why))?;
        data.imported.warnings.iter().for_each(|warning| tracing::warn!("{warning}"));
        match data.copied {
            Some(revision) => info!("loaded etcd's changes since the copy at revision {revision}"),
            None => info!("loaded etcd's data in {}", self.dir.member().display()),
        }
        Ok(data)
    }

    /// Performs a takeover that needs no agreement, as the member that the flags define.
    pub(super) fn run(&self, file: &MemberFile, settings: &Settings) -> Result {
        assert!(!self.needs_agreement, "a member with peers may lack acknowledged writes");
        info!("taking over etcd's data in {}", self.dir.member().display());
        let store = self.check(settings)?.imported.store;
        let mut origin = if self.state().has_run {
            random::bytes()
        } else {
            self.files.content_digest().map_err(unreadable(self.dir.root()))?
        };
        // Earlier releases import all data at the first level, so their state would differ.
        origin[15] ^= u8::from(store.level() != Level::FIRST);
        let members = initial_members(settings);
        // etcd's data does not record the IDs that an earlier Quicraft cluster assigned, so new IDs
        // start at a random number. Several initial members must agree on it, and on the term.
        let (seed, term) = match members.len() {
            1 => (random::number(), self.state().term.max(1)),
            _ => (u128::from_le_bytes(origin) as u64, 1),
        };
        let membership = Membership::succeeding(Bootstrap { members, origin }, seed % FIRST_ID_MAX);
        let etcd_ids = settings.etcd_member.as_ref().and_then(|it| it.etcd_ids.clone());
        let staged = create_in(&self.dir.stage_takeover()?, file, settings)?;
        self.install(&staged, store, &membership, Term(term), etcd_ids)
    }

    /// Writes the first state of the new cluster to the staging directory of `settings`, and
    /// installs it. The term continues etcd's, because clients take a lower term for a stale
    /// member.
    pub(super) fn install(
        &self,
        settings: &Settings,
        store: Store,
        membership: &Membership,
        term: Term,
        etcd_ids: Option<EtcdIds>,
    ) -> Result {
        let (leases, users) = (store.leases() as u64, store.metadata().users.len() as u64);
        let (revision, keys) = (store.revision(), store.keys());
        let recovery = Some(crate::store::Recovery::new("migration.takeover", revision.0));
        let rebase = Rebase { recovery, etcd_ids, ..Rebase::to(revision) };
        let mut state = node::State::Store { store: Box::new(store), cluster: [0; 16] };
        node::restore_in_term(
            &server::load_options(settings)?,
            &mut state,
            &rebase,
            membership,
            term,
            // A sole voter could not repair the snapshot, so it verifies it before installing it.
            &Pace { is_loaded_next: membership.voters.len() > 1, ..Pace::default() },
            true,
        )?;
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

/// Writes the member's file to `dir`, and returns the settings for a node in that directory.
pub(crate) fn create_in(dir: &Path, file: &MemberFile, settings: &Settings) -> Result<Settings> {
    file.write(dir)?;
    let mut settings = Settings { data: dir.to_owned(), ..settings.clone() };
    settings.etcd_member.iter_mut().for_each(|member| member.dir = dir.to_owned());
    Ok(settings)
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

/// The members at the commit index, and after each later change in the log.
pub(super) fn memberships(state: &MemberState) -> impl Iterator<Item = &[EtcdMember]> {
    let pending = state.changes.iter().filter(|change| change.index > state.commit_index);
    [state.members_at(state.commit_index)].into_iter().chain(pending.map(|it| &it.members[..]))
}

/// Whether acknowledged writes may be missing from the log. With `is_forced`, the operator accepts
/// the loss of what only other members have.
fn needs_agreement(dir: &Path, state: &MemberState, is_forced: bool) -> Result<bool> {
    if !state.has_run {
        return Ok(false);
    }
    if !is_forced {
        if memberships(state).flatten().any(|member| member.id == state.member_id) {
            return Ok(state.has_peers());
        }
        return Err(refusal(
            dir,
            "it was removed from a cluster with other members, or has not caught up since it was \
             added. Start etcd until the member is healthy, or wait until the other members have \
             taken over, move this directory away, and add the member again",
        ));
    }
    if let Some(url) = reachable_peer(state) {
        let why = format!(
            "another member is reachable at {url}, so --force-new-cluster would split the \
             cluster. Stop all members, and force only the one with the latest data"
        );
        return Err(refusal(dir, &why));
    }
    Ok(false)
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

pub(super) fn refusal(dir: &Path, why: &str) -> Error {
    Error::Refused(format!("cannot take over etcd's data in {}: {why}", dir.display()))
}

fn unreadable(dir: &Path) -> impl Fn(migration::Error) -> Error {
    move |error| {
        let advice = "Start etcd itself on the directory, which repairs its WAL after a power \
                      failure, and stop it with SIGTERM once it is healthy. If this error \
                      remains, run `etcdctl snapshot save etcd.db`, \
                      and restore that file into a new directory with `etcdutl snapshot restore`";
        refusal(dir, &format!("{error}. {advice}"))
    }
}

pub(super) const FIRST_ID_MAX: u64 = 1_000_000_000;
const PROBE_TIMEOUT: Duration = Duration::from_secs(2);

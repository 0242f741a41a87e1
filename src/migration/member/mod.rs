//! Reads the files of an etcd member as etcd does when it recovers, but without changing them.
//!
//! etcd commits its database lazily, so after a crash the last acknowledged writes are only in the
//! WAL. `wal` verifies the records, `log` reconstructs the Raft log, and `cluster` the membership.

mod cluster;
mod hash;
mod log;
mod wal;

use std::path::{Path, PathBuf};
use std::sync::OnceLock;
use std::sync::atomic::Ordering;

use aws_lc_rs::digest::{Context, SHA256};

use self::cluster::Cluster;
pub use self::cluster::EtcdMember;
pub use self::hash::KeyHash;
use self::log::Log;
use self::wal::Tail;
use super::database::EtcdDatabase;
use super::error::Error;
use super::raft_records::{CONF_CHANGE, HardState, Metadata};
use super::records::{
    AUTH, CONSISTENT_INDEX, KEYS, LEASES, META, METADATA, OLDEST, QUICRAFT, ROLES, USERS,
};
use super::replay::{Imported, LoadOptions, Replay};
use crate::disk::{Disk, parent};
use crate::proto::standby::{EtcdEntry, LogEnd};
use crate::raft::{INDEX_MAX, Index};
use crate::store::Store;

/// The open database and WAL of an etcd member.
pub struct EtcdFiles {
    pub state: MemberState,
    patch_version: OnceLock<u64>,
    backend: Backend,
    log: Log,
    /// Whether clients have written through the v2 API.
    pub has_v2_keys: bool,
}

/// The Raft state of an etcd member. `applied_index <= commit_index <= last_index`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct MemberState {
    pub cluster_id: u64,
    pub member_id: u64,
    pub term: u64,
    pub vote: u64,
    pub commit_index: u64,
    pub last_term: u64,
    pub last_index: u64,
    /// The last entry that the database includes.
    pub applied_index: u64,
    /// The members at `applied_index` by ascending ID, with their latest names and client URLs.
    pub members: Vec<EtcdMember>,
    /// The later configuration changes, committed or not, except those that etcd rejects.
    pub changes: Vec<MembershipChange>,
    /// Whether this member has seen a leader. If not, it has the cluster's initial state.
    pub has_run: bool,
    /// The `N` of the cluster version `3.N`, once a leader has set it.
    pub minor_version: Option<u64>,
}

/// The members after the entry `index`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MembershipChange {
    pub index: u64,
    pub members: Vec<EtcdMember>,
}

/// A database file, and what it records about Raft.
struct Backend {
    path: PathBuf,
    database: EtcdDatabase,
    applied: u64,
    cluster: Cluster,
}

impl MemberState {
    pub fn log_end(&self) -> LogEnd {
        LogEnd { term: self.last_term, index: self.last_index }
    }

    /// The members after the entry `index`, which is at least `applied_index`.
    pub fn members_at(&self, index: u64) -> &[EtcdMember] {
        self.changes.iter().rfind(|it| it.index <= index).map_or(&self.members, |it| &it.members)
    }

    /// Whether the committed membership, or any later one, has another member.
    pub fn has_peers(&self) -> bool {
        let pending = self.changes.iter().filter(|it| it.index > self.commit_index);
        let mut all = pending.flat_map(|it| &it.members).chain(self.members_at(self.commit_index));
        all.any(|member| member.id != self.member_id)
    }
}

impl EtcdFiles {
    /// Opens the database and the WAL directory of a stopped etcd. No keys are read.
    ///
    /// # Errors
    /// If a file is missing, unreadable or corrupt, or belongs to an unsupported version.
    pub fn open(disk: &dyn Disk, database: &Path, wal: &Path) -> Result<EtcdFiles, Error> {
        EtcdFiles::read(disk, database, wal, Tail::Torn)
    }

    /// Opens the files of a running etcd. They are not read at one point in time, so the leases,
    /// users and log entries may not match the keys.
    ///
    /// # Errors
    /// As [`EtcdFiles::open`].
    pub fn open_live(disk: &dyn Disk, database: &Path, wal: &Path) -> Result<EtcdFiles, Error> {
        // etcd may truncate or purge a file after it was listed.
        let read = || EtcdFiles::read(disk, database, wal, Tail::Growing);
        read().or_else(|_| read()).or_else(|_| read())
    }

    fn read(disk: &dyn Disk, database: &Path, wal: &Path, tail: Tail) -> Result<EtcdFiles, Error> {
        let mut backend = Backend::open(disk, database, tail)?;
        let (mut base, mut cluster) = backend.base_cluster(disk)?;
        let log = Log::read(disk, wal, base, tail)?;
        // etcd records a snapshot from the leader in its WAL before it replaces the database.
        let received = format!("{:016x}.snap.db", log.start);
        if log.start > backend.applied && disk.list(parent(database))?.contains(&received) {
            backend = Backend::open(disk, &database.with_file_name(received), tail)?;
            (base, cluster) = backend.base_cluster(disk)?;
        }
        if log.is_initial() {
            (base, cluster) = (0, Cluster::default());
        }
        let last_index = log.last.index.max(backend.applied);
        let HardState { term, vote, commit } = log.hard_state;
        if log.start > base || commit > last_index {
            let first = if log.start > base { base } else { last_index } + 1;
            return Err(Error::file(
                wal,
                format!("a segment or a snapshot with entry {first} is missing"),
            ));
        }
        let Metadata { member_id, cluster_id } = log.identity;
        let state = MemberState {
            cluster_id,
            member_id,
            term,
            vote,
            commit_index: commit.max(backend.applied),
            last_term: log.last.term,
            last_index,
            applied_index: backend.applied,
            has_run: !log.is_initial(),
            ..MemberState::default()
        };
        EtcdFiles { state, patch_version: OnceLock::new(), backend, log, has_v2_keys: false }
            .with_members(base, cluster)
    }

    /// Completes the state, given the cluster after the entry `base`.
    fn with_members(mut self, base: u64, mut cluster: Cluster) -> Result<EtcdFiles, Error> {
        let EtcdFiles { state, backend, log, .. } = &mut self;
        let list = |cluster: &Cluster| Vec::from_iter(cluster.members.values().cloned());
        state.members = list(&cluster);
        cluster.version.clone_from(&backend.cluster.version);
        log.visit(&log.cluster_entries, base, u64::MAX, |entry| {
            let index = entry.index;
            let has_changed =
                cluster.apply(&entry).ok_or(Error::InvalidEntry { index: Index(index) })?;
            if entry.kind == CONF_CHANGE && (index <= backend.applied || entry.term == 1) {
                // A flag limits the learners, so only the database shows which ones etcd accepted.
                let was_added = |id| backend.cluster.has_known(id);
                cluster.members.retain(|id, it| !it.is_learner || was_added(*id));
                state.members = list(&cluster);
            } else if has_changed {
                state.changes.push(MembershipChange { index, members: list(&cluster) });
            }
            Ok(())
        })?;
        let later = state.changes.iter_mut().flat_map(|change| &mut change.members);
        for member in state.members.iter_mut().chain(later) {
            if let Some(latest) = cluster.members.get(&member.id) {
                member.name.clone_from(&latest.name);
                member.client_urls.clone_from(&latest.client_urls);
            }
        }
        state.minor_version = cluster.minor_version()?;
        match state.minor_version {
            Some(minor @ ..MINOR_VERSION_MIN) if state.has_run => {
                Err(Error::Version(format!("3.{minor}")))
            }
            _ => Ok(EtcdFiles { has_v2_keys: cluster.has_v2_keys, ..self }),
        }
    }

    /// Records the version of etcd, such as `3.6.11`, unless one is known or it contradicts the
    /// minor version in the files.
    pub fn set_version(&self, version: &str) {
        let prefix = format!("3.{}.", self.state.minor_version.unwrap_or(MINOR_VERSION_MAX));
        let patch = version.trim_start_matches('v').strip_prefix(&prefix);
        if let Some(patch) = patch.and_then(|it| it.split('-').next()?.parse().ok()) {
            self.patch_version.get_or_init(|| patch);
        }
    }

    /// Whether a load may fail without [`EtcdFiles::set_version`].
    pub fn needs_version(&self) -> bool {
        self.state.minor_version == Some(6) && self.patch_version.get().is_none()
    }

    /// Loads the database, and applies the entries that it lacks up to the index `through`.
    ///
    /// # Errors
    /// If a file is unreadable or corrupt, or the data exceeds a limit.
    ///
    /// # Panics
    /// If the log ends before `through`.
    pub fn load(&self, through: u64, options: &LoadOptions) -> Result<Imported, Error> {
        self.load_from(None, through, options)
    }

    /// Like [`EtcdFiles::load`], but takes the first revisions from `copy`, an exact load of an
    /// earlier state of the database without any entries.
    ///
    /// # Errors
    /// As [`EtcdFiles::load`].
    pub fn load_from(
        &self,
        copy: Option<Store>,
        through: u64,
        options: &LoadOptions,
    ) -> Result<Imported, Error> {
        let EtcdFiles { state, backend, log, .. } = self;
        assert!(through <= state.last_index, "the log has no entry {through}");
        let minor_version = state.minor_version.unwrap_or(MINOR_VERSION_MAX);
        let mut replay = Replay::new(&backend.database, copy, minor_version, options)
            .map_err(|error| error.in_file(&backend.path))?;
        replay.patch_version = self.patch_version.get().copied();
        let database_revision = replay.revision().cast_unsigned();
        let mut committed_revision = database_revision;
        log.visit(&log.data_entries, backend.applied, through, |entry| {
            replay.apply(entry.index, &entry.data)?;
            if entry.index <= state.commit_index {
                committed_revision = replay.revision().cast_unsigned();
            }
            Ok(())
        })?;
        if let Some(index) = replay.ambiguous.filter(|_| !backend.database.is_live) {
            return Err(Error::PatchVersion { index });
        }
        if state.has_run {
            replay.renew_leases(state.has_peers(), options);
        }
        let mut imported =
            replay.finish(Index(if state.has_run { through.max(backend.applied) } else { 0 }));
        if self.has_v2_keys {
            imported.warnings.push("the keys of etcd's v2 API are not taken over".to_owned());
        }
        Ok(Imported { database_revision, committed_revision, ..imported })
    }

    /// The entries that may change the data after `end`. Returns `None` unless the log that ends
    /// there is a prefix of this one (Raft 5.3), and the entries fit in `bytes_max`.
    pub fn entries_after(&self, end: LogEnd, bytes_max: u64) -> Option<Vec<EtcdEntry>> {
        let (log, mut entries, mut bytes) = (&self.log, Vec::new(), 0);
        if log.last.index < self.state.last_index || !log.contains(end.index, end.term) {
            return None;
        }
        let visited = log.visit(&log.data_entries, end.index, u64::MAX, |entry| {
            bytes += entry.data.len() as u64;
            entries.push(EtcdEntry { index: entry.index, data: entry.data.to_vec() });
            if bytes > bytes_max { Err(Error::Memory(bytes_max)) } else { Ok(()) }
        });
        visited.ok().map(|()| entries)
    }

    /// Whether etcd was running when the files were opened.
    pub fn is_live(&self) -> bool {
        self.backend.database.is_live
    }

    /// Makes a running or later [`EtcdFiles::load`] fail at its next read of the database.
    pub fn cancel(&self) {
        self.backend.database.is_cancelled.store(true, Ordering::Relaxed);
    }

    /// A digest of the database's content. It is equal for all restores of one snapshot, although
    /// their files differ.
    ///
    /// # Errors
    /// If the file is unreadable or corrupt.
    pub fn content_digest(&self) -> Result<[u8; 16], Error> {
        let database = self.backend.database.bolt()?;
        let mut hash = Context::new(&SHA256);
        for bucket in [KEYS, LEASES, AUTH, USERS, ROLES, META, QUICRAFT] {
            database.rows(bucket.as_bytes(), |row| {
                let is_content = match bucket {
                    META => OLDEST.iter().any(|key| row.key == key.as_bytes()),
                    QUICRAFT => row.key == METADATA,
                    _ => true,
                };
                if is_content {
                    for field in [bucket.as_bytes(), row.key, row.value] {
                        hash.update(&(field.len() as u64).to_le_bytes());
                        hash.update(field);
                    }
                }
                Ok::<_, Error>(())
            })?;
        }
        Ok(*hash.finish().as_ref().first_chunk().expect("a digest has 32 bytes"))
    }
}

impl Backend {
    fn open(disk: &dyn Disk, path: &Path, tail: Tail) -> Result<Backend, Error> {
        let database =
            EtcdDatabase { is_live: tail == Tail::Growing, ..EtcdDatabase::open(disk, path)? };
        let mut applied = 0;
        let cluster = database.bolt().and_then(|database| {
            database.rows(META.as_bytes(), |row| {
                if row.key == CONSISTENT_INDEX {
                    let index = row.value.try_into().map(u64::from_be_bytes).ok();
                    applied = index
                        .filter(|it| *it < INDEX_MAX)
                        .ok_or_else(|| Error::corrupt(row, "invalid index"))?;
                }
                Ok::<_, Error>(())
            })?;
            Cluster::from_database(&database)
        });
        let cluster = cluster.map_err(|error| error.in_file(path))?;
        Ok(Backend { path: path.to_owned(), database, applied, cluster })
    }

    /// The latest reliable record of the cluster that is not after `applied`, and its index.
    fn base_cluster(&self, disk: &dyn Disk) -> Result<(u64, Cluster), Error> {
        if self.cluster.minor_version()? >= Some(6) {
            return Ok((self.applied, self.cluster.clone()));
        }
        let snapshots = disk.list(parent(&self.path))?.into_iter().filter_map(|name| {
            let (_, index) = name.strip_suffix(".snap")?.split_once('-')?;
            Some((u64::from_str_radix(index, 16).ok()?, self.path.with_file_name(name)))
        });
        let Some((index, path)) = snapshots.filter(|(index, _)| *index <= self.applied).max()
        else {
            return Ok((0, Cluster::default()));
        };
        let file = disk.open(&path)?;
        let mut bytes = vec![0; file.bytes()? as usize];
        file.read_at(0, &mut bytes)?;
        let cluster = Cluster::from_snapshot(&bytes);
        Ok((index, cluster.ok_or_else(|| Error::file(&path, "the snapshot is corrupt"))?))
    }
}

/// The versions of etcd whose entries can be replayed.
const MINOR_VERSION_MIN: u64 = 4;
const MINOR_VERSION_MAX: u64 = 7;

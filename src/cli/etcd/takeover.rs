//! Takes over the data directory of a stopped etcd, whose files are in `member`.
//!
//! # Invariants
//!
//! - Nothing in `member` is modified, so etcd can be started on it again.
//! - A directory is taken over only if its database has every write that etcd has acknowledged.
//! - A marker file records the fingerprint of the database that was imported. It has a temporary
//!   name until the import is durable. A node never starts while the database differs from it, and
//!   never imports the same database twice.

use std::fs::{self, File, TryLockError};
use std::net::{TcpStream, ToSocketAddrs};
use std::path::{Path, PathBuf};
use std::time::Duration;

use tracing::info;

use super::options::{InitialMember, Options};
use super::url::Url;
use crate::cli::console::{Failure, Result, counted, human_bytes};
use crate::cli::host::etcd_data;
use crate::disk::{Disk, OsDisk, ReadDisk, write_new};
use crate::migration::{self, EtcdDatabase, EtcdMember, MemberState};
use crate::node;
use crate::raft::NodeId;
use crate::server::{self, Settings};
use crate::store::Rebase;
use crate::text::shell_quote;

/// The import of etcd's data.
pub(super) struct Takeover {
    dir: PathBuf,
    database: EtcdDatabase,
    /// The content of the marker file.
    marker: String,
    /// Keeps etcd from opening the database during the import.
    _lock: File,
}

/// Decides whether the data directory has data of etcd to take over, and changes nothing. As in
/// etcd, the members in that data replace the `--initial-*` flags in `options`.
pub(super) fn inspect(options: &mut Options) -> Result<Option<Takeover>> {
    let dir = options.data_dir.clone();
    let path = dir.join(DATABASE);
    let has_data = node::holds_data(&OsDisk, &dir).map_err(Failure::refused)?;
    if !path.try_exists().map_err(Failure::io("read", &path))? {
        if !has_data && dir.join("member").is_dir() {
            return Err(refusal(&dir, "it has a directory named member, but no member/snap/db"));
        }
        return etcd_data::check(&dir).map(|()| None);
    }
    let lock = lock(&dir)?;
    let disk = ReadDisk::default();
    let database = EtcdDatabase::open(&disk, &path).map_err(unreadable(&dir))?;
    let marker = marker_text(database.fingerprint().map_err(unreadable(&dir))?);
    let is_marked = |name| fs::read_to_string(dir.join(name)).is_ok_and(|text| text == marker);
    match (is_marked(MARKER), has_data) {
        (true, true) => return Ok(None),
        (true, false) => return Err(outdated(&dir)),
        (false, true) if !is_marked(PENDING_MARKER) => return Err(diverged(&dir)),
        (false, _) => {}
    }
    let state = database.member_state(&disk, &dir.join("member/wal")).map_err(unreadable(&dir))?;
    check_complete(&dir, &state, options.force_new_cluster)?;
    adopt_members(options, &state).map_err(|why| refusal(&dir, &why))?;
    Ok(Some(Takeover { dir, database, marker, _lock: lock }))
}

impl Takeover {
    /// Creates the node's data from etcd's database, and marks that database as old.
    pub(super) fn run(self, settings: &Settings) -> Result {
        let Takeover { dir, database, marker, .. } = &self;
        info!("taking over etcd's data in {}", dir.join("member").display());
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
        let pending = dir.join(PENDING_MARKER);
        write_new(&pending, 0o644, true, marker.as_bytes())
            .map_err(Failure::io("write", &pending))?;
        let loaded = migration::load(&ReadDisk::default(), &dir.join(DATABASE), true);
        let (store, found) = loaded.map_err(|error| refusal(dir, &error.to_string()))?;
        let (revision, keys) = (store.revision(), store.keys());
        let members = settings.members.iter().map(|it| (NodeId(it.id), it.name.clone())).collect();
        let recovery = Some(crate::store::Recovery::new("migration.takeover", revision.0));
        let rebase = Rebase { recovery, ..Rebase::to(revision) };
        let new = node::NewCluster { members, origin, rebase };
        let mut state = node::State::Store { store: Box::new(store), cluster: [0; 16] };
        match server::restore_state(settings, &mut state, &new) {
            Ok(_) => {}
            // An earlier start was interrupted before it could rename the marker. Without a WAL,
            // the error refers to leftover snapshots instead, and nothing was imported.
            Err(server::Error::Data(node::Error::NotEmpty(_)))
                if node::holds_data(&OsDisk, dir).unwrap_or(false) => {}
            Err(error) => return Err(error.into()),
        }
        fs::rename(&pending, dir.join(MARKER)).map_err(Failure::io("rename", &pending))?;
        OsDisk.sync_dir(dir).map_err(Failure::refused)?;
        info!(
            "took over etcd's data at revision {revision}: {}, {}, {}; etcd's files are unchanged",
            counted(keys, "key"),
            counted(found.leases, "lease"),
            counted(found.users, "user")
        );
        Ok(())
    }
}

/// Takes a shared lock on the database, which a running etcd has locked exclusively.
fn lock(dir: &Path) -> Result<File> {
    let path = dir.join(DATABASE);
    let file = File::open(&path).map_err(Failure::io("open", &path))?;
    match file.try_lock_shared() {
        Ok(()) => Ok(file),
        Err(TryLockError::WouldBlock) => Err(refusal(
            dir,
            "etcd is still running on it. Stop etcd with SIGTERM, and start again",
        )),
        Err(TryLockError::Error(error)) => Err(Failure::io("lock", &path)(error)),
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
             downtime, see `quicraft manual migrate.md`",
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
fn reachable_peer(state: &MemberState) -> Option<Url> {
    let others = state.members.iter().filter(|member| member.id != state.member_id);
    let urls = others.flat_map(|member| &member.peer_urls);
    urls.filter_map(|url| url.parse::<Url>().ok()).find(|url| {
        let mut addresses = url.address.to_socket_addrs().into_iter().flatten();
        addresses.any(|address| TcpStream::connect_timeout(&address, PROBE_TIMEOUT).is_ok())
    })
}

/// Makes `options` bootstrap the cluster that etcd's data describes. A single member keeps the name
/// and the URLs of its flags, because `etcdutl snapshot restore` is often run without them.
fn adopt_members(options: &mut Options, state: &MemberState) -> Result<(), String> {
    options.is_existing = false;
    if state.has_run || state.members.len() == 1 {
        let (name, peer_urls) = (options.name.clone(), options.advertise_peer_urls.clone());
        options.initial_cluster = vec![InitialMember { name, peer_urls }];
        return Ok(());
    }
    let member = |EtcdMember { name, peer_urls, .. }: &EtcdMember| {
        let peer_urls = peer_urls.iter().map(|url| url.parse()).collect::<Result<_, String>>()?;
        Ok(InitialMember { name: name.clone(), peer_urls })
    };
    let own = state.members.iter().find(|member| member.id == state.member_id);
    let own = member(own.ok_or("its WAL belongs to none of its members")?)?;
    (options.name, options.advertise_peer_urls) = (own.name, own.peer_urls);
    options.initial_cluster = state.members.iter().map(member).collect::<Result<_, String>>()?;
    options.initial_cluster.sort_by(|a, b| a.name.cmp(&b.name));
    options.cluster_token = format!("{:x}", state.cluster_id);
    Ok(())
}

fn marker_text(fingerprint: u128) -> String {
    format!(
        "Quicraft has taken over etcd's data. The directory \"member\" is unchanged, and lacks\n\
         all later writes. Delete it when you no longer need to go back to etcd.\n\n\
         fingerprint {fingerprint:032x}\n"
    )
}

fn refusal(dir: &Path, why: &str) -> Failure {
    Failure::refused(format!("cannot take over etcd's data in {}: {why}", dir.display()))
}

fn unreadable(dir: &Path) -> impl Fn(migration::Error) -> Failure {
    move |error| {
        let advice = "Start etcd itself on the directory, run `etcdctl snapshot save etcd.db`, \
                      and restore that file into a new directory with `etcdutl snapshot restore`";
        refusal(dir, &format!("{error}. {advice}"))
    }
}

/// The error for a directory whose database was taken over, and whose node data is gone.
fn outdated(dir: &Path) -> Failure {
    let why = "it was taken over before, so it lacks all later writes, and the node's own data is \
               missing. Restore a backup, or add this member to its cluster again with an empty \
               directory. To accept the loss of those writes, move everything except member out of \
               the directory";
    refusal(dir, why)
}

/// The error for a directory with node data, and with a database that is not the imported one.
fn diverged(dir: &Path) -> Failure {
    Failure::refused(format!(
        "{} has data of both Quicraft and etcd, and each may have writes that the other lacks, \
         because etcd has run on it or restored into it. To continue with Quicraft's data, run `mv \
         {} {}`. To continue with etcd's data, move everything except member out of the directory",
        dir.display(),
        quoted(&dir.join("member")),
        quoted(&dir.join("member.old"))
    ))
}

fn quoted(path: &Path) -> String {
    shell_quote(&path.to_string_lossy()).to_string()
}

const PROBE_TIMEOUT: Duration = Duration::from_secs(2);
const DATABASE: &str = "member/snap/db";
const MARKER: &str = "member-is-old.txt";
const PENDING_MARKER: &str = "member-is-old.tmp";

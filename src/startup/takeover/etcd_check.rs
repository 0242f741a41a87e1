//! Checks whether a node with the given settings can take over the data of an etcd member.
//!
//! `migrate check`, a supervisor and a standby all load the data with the same checks. They also
//! check the peer certificates and query the running members (`survey`, `hashes`).

pub(crate) mod checksum;
pub(crate) mod copy;
pub(super) mod hashes;
pub(super) mod survey;

use std::fs::{File, TryLockError};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use serde_json::Value;
use tokio::time::timeout;

use self::survey::{LocalMember, Survey};
use crate::api;
use crate::datadir::EtcdDir;
use crate::disk::{Disk, OsDisk, ReadDisk};
use crate::migration::{self, EtcdFiles, Imported, LoadOptions, MemberState};
use crate::pki::{Credentials, Identity};
use crate::proto::size::PlainBytes;
use crate::quic::EtcdPeers;
use crate::server::{self, Settings};
use crate::startup::etcd_peer_port::fetch;
use crate::store::{self, Scratch, Store};
use crate::text::human_bytes;

/// Opens the files of an etcd that may be running. No lock is kept, so that etcd can always start.
/// With `may_start`, they are read as if etcd were running, even if it has not locked them.
pub fn inspect(dir: &EtcdDir, wal: Option<&Path>, may_start: bool) -> Result<EtcdFiles, String> {
    let database = &dir.database();
    if dir.node_dir().exists() {
        return Err("it already belongs to Quicraft".to_owned());
    }
    let is_running = File::open(database)
        .is_ok_and(|file| matches!(file.try_lock_shared(), Err(TryLockError::WouldBlock)));
    let open = if is_running || may_start { EtcdFiles::open_live } else { EtcdFiles::open };
    let wal = wal.map_or_else(|| dir.etcd_wal(), Path::to_owned);
    if let Some(why) = EtcdDir::missing_wal_advice(&wal).filter(|_| database.exists()) {
        return Err(why);
    }
    open(&ReadDisk::default(), database, &wal).map_err(|error| error.to_string())
}

/// The version of the etcd that is taken over, whose files lack the patch version.
pub const VERSION_VARIABLE: &str = "QUICRAFT_ETCD_VERSION";

/// Takes a missing patch version from the members that run etcd. Returns a warning if none of them
/// responds, or if their versions differ.
pub async fn query_version(files: &EtcdFiles, settings: &Settings) -> Option<String> {
    files.set_version(&std::env::var(VERSION_VARIABLE).unwrap_or_default());
    if !files.needs_version() || !files.state.has_peers() {
        return None;
    }
    let mut requests = Vec::new();
    for (_, url) in hashes::running_members(files, settings, VERSION_TIMEOUT).await {
        requests.push(timeout(VERSION_TIMEOUT, async move {
            let response = fetch(&url, settings, "/version", String::new()).await?;
            let body: Value = serde_json::from_slice(&response.body).ok()?;
            body["etcdserver"].as_str().map(str::to_owned)
        }));
    }
    let mut versions: Vec<_> = join_all(requests).await.into_iter().flatten().flatten().collect();
    versions.dedup();
    if let [version] = &versions[..] {
        files.set_version(version);
    }
    files.needs_version().then(|| {
        format!(
            "the members report no common patch version of etcd 3.6, which the takeover may need: \
             set {VERSION_VARIABLE} on all of them"
        )
    })
}

/// Only memory limits a load, so that writes after the check cannot make it fail on the quota.
pub(super) fn load_options(settings: &Settings, scratch: &Scratch) -> LoadOptions {
    LoadOptions {
        bytes_max: settings.memory.store_bytes().max(settings.store_bytes_max),
        cache_bytes: settings.value_cache_bytes,
        scratch: scratch.clone(),
        value_bytes_max: settings.value_bytes_max,
        election_timeout_ms: settings.election_timeout.as_millis() as u64,
    }
}

/// Loads the member's whole log without its long values, and checks the result. The error is the
/// reason with advice.
pub fn check(files: &EtcdFiles, settings: &Settings) -> Result<Imported, String> {
    check_from(None, files, files.state.last_index, settings, &Scratch::Discard)
}

fn check_from(
    copy: Option<Store>,
    files: &EtcdFiles,
    through: u64,
    settings: &Settings,
    scratch: &Scratch,
) -> Result<Imported, String> {
    load_keys(settings)?;
    if files.has_v2_keys && settings.etcd.has_v2_flag {
        return Err("clients have written keys through etcd's v2 API, which Quicraft does not \
                    serve. Move those clients to the v3 API, and then remove --enable-v2"
            .to_owned());
    }
    files.set_version(&std::env::var(VERSION_VARIABLE).unwrap_or_default());
    let loaded = files.load_from(copy, through, &load_options(settings, scratch));
    let mut imported = loaded.map_err(|error| match error {
        migration::Error::Memory(_) => format!("{error}. {MEMORY_ADVICE}"),
        migration::Error::Rejected { .. } => {
            format!("{error}. Delete it in etcd, and run `etcdctl compaction`")
        }
        migration::Error::Store(store::Error::Scratch { .. }) => format!("{error}. {DISK_ADVICE}"),
        error => error.to_string(),
    })?;
    if imported.has_corrupt_alarm {
        return Err(
            "it has a CORRUPT alarm, so it is corrupt, or a migration has moved its later \
                    writes to another cluster. To use it anyway, run `etcdctl alarm disarm` on etcd"
                .to_owned(),
        );
    }
    check_size(&imported, settings)?;
    if imported.has_space_alarm {
        imported.warnings.push("the takeover clears etcd's NOSPACE alarm".to_owned());
    }
    let has_files = matches!(scratch, Scratch::Files(_));
    let scratch_bytes = if has_files { imported.store.evicted_bytes() } else { 0 };
    check_disk(imported.bytes, scratch_bytes, settings)?;
    Ok(imported)
}

/// Loads all keys and certificates as a node does, and returns its peer transport.
fn load_keys(settings: &Settings) -> Result<EtcdPeers, String> {
    api::etcd::check_files(settings).map_err(|error| error.to_string())?;
    let hosts = settings.etcd_member.as_ref().map_or(&[][..], |member| &member.hosts);
    let own = Credentials::self_signed(Identity::node(CLUSTER, "check"), hosts, b"unused");
    let peers = server::etcd_peers(settings, &own.map_err(|error| error.to_string())?);
    Ok(peers.map_err(|error| error.to_string())?.expect("the node has etcd's flags"))
}

/// Performs once the checks that a standby repeats, and returns the warnings.
pub async fn check_cluster(
    files: &EtcdFiles,
    settings: &Settings,
    imported: &Imported,
) -> Result<Vec<String>, String> {
    if !files.state.has_run {
        return Ok(Vec::new());
    }
    // The remaining members would be unhealthy, which would stall a rolling replacement.
    if imported.has_space_alarm && files.state.has_peers() {
        return Err("it has a NOSPACE alarm. Run `etcdctl compaction`, `etcdctl defrag` and \
                    `etcdctl alarm disarm` on etcd"
            .to_owned());
    }
    let local = if files.is_live() { LocalMember::Etcd } else { LocalMember::Stopped };
    let mut survey = Survey::new(&files.state, settings, imported, local);
    survey.check_credentials().await?;
    let findings = survey.run().await;
    if !findings.obstacles.is_empty() {
        return Err(findings.obstacles.join("; "));
    }
    Ok(findings.warnings)
}

/// Compares the data with the members that run etcd, which blocks the writes of each in turn.
/// Returns the warnings.
pub async fn compare_members(
    files: &Arc<EtcdFiles>,
    settings: &Settings,
    imported: &Imported,
) -> Result<Vec<String>, String> {
    if !files.state.has_run {
        return Ok(Vec::new());
    }
    let running = hashes::running_members(files, settings, PROBE_TIMEOUT).await;
    hashes::compare(files, settings, imported, &running).await
}

/// Warns if a rolling replacement has a step at which neither etcd nor Quicraft has a quorum.
pub fn rollout_warning(state: &MemberState) -> Option<String> {
    let voters = state.members_at(state.last_index).iter().filter(|it| !it.is_learner).count();
    (state.has_run && voters.is_multiple_of(2)).then(|| {
        format!(
            "etcd has an even number of voters: with {} of {voters} in standby, the cluster is \
             unavailable, and a rollout that waits for readiness stalls. Add or remove a voter \
             first, or restart {} voters together",
            voters / 2,
            voters / 2 + 1
        )
    })
}

fn check_size(imported: &Imported, settings: &Settings) -> Result<(), String> {
    let exceeded = |needed: String, max, advice| {
        let max = human_bytes(max);
        Err(format!(
            "its keys and history need {needed}, and the store is limited to {max}. {advice}"
        ))
    };
    if let Some(quota) = settings.quota_bytes.filter(|quota| PlainBytes(imported.bytes) > *quota) {
        return exceeded(human_bytes(imported.bytes), quota.0, QUOTA_ADVICE);
    }
    let memory = imported.store.counted_bytes();
    if memory > settings.store_bytes_max {
        let needed = format!("{} of memory", human_bytes(memory));
        return exceeded(needed, settings.store_bytes_max, MEMORY_ADVICE);
    }
    settings.check_total_size(imported.bytes).map_err(|why| format!("its data {why}"))
}

/// A node needs space for two snapshots, two WAL segments and the ballast file.
pub fn disk_bytes(store_bytes: u64, settings: &Settings) -> u64 {
    2 * store_bytes + 3 * settings.segment_bytes
}

/// The first snapshot frees or reuses the files of the import, which take `scratch_bytes`.
pub(super) fn check_disk(
    store_bytes: u64,
    scratch_bytes: u64,
    settings: &Settings,
) -> Result<(), String> {
    let needed = disk_bytes(store_bytes, settings);
    let space = settings.data.ancestors().find_map(|path| OsDisk.space(path).ok());
    match space.map(|space| space.free_bytes + scratch_bytes) {
        Some(free) if free < needed => Err(format!(
            "it needs {} of disk space in addition to etcd's files, and {} is free. {DISK_ADVICE}",
            human_bytes(needed),
            human_bytes(free)
        )),
        Some(_) | None => Ok(()),
    }
}

/// The cluster name in a certificate that is never presented.
const CLUSTER: &str = "etcd-00000000-00000000";
const PROBE_TIMEOUT: Duration = Duration::from_secs(5);
/// A machine that is down delays the takeover by this time.
const VERSION_TIMEOUT: Duration = Duration::from_secs(1);
const DISK_ADVICE: &str = "Enlarge the volume, or run `etcdctl compaction` and `etcdctl defrag` on \
    etcd. If etcdutl has just restored this directory and you still have the backup, keep the \
    backup elsewhere, remove the directory, and repeat the restore on all members with \
    `quicraft snapshot restore`, which takes the same arguments and needs no copy in etcd's format";
const QUOTA_ADVICE: &str = "Raise --quota-backend-bytes, or run `etcdctl compaction` on etcd";
const MEMORY_ADVICE: &str = "Raise the memory limit, or run `etcdctl compaction` on etcd";

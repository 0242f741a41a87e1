//! Derives the options of the node's components from its settings.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use crate::batch_size::COMMAND_SLICE_KEYS;
use crate::datadir::{self, Joined, MemberFile};
use crate::disk::{self, OsDisk};
use crate::node::{self, OpenOptions};
use crate::pki::{self, Authority, Certificate, Credentials};
use crate::proto::level::Levels;
use crate::proto::mode::Mode;
use crate::quic::EtcdPeers;
use crate::raft::{Config, Contact, DataId, MemberKey, NodeId, TICK_MS};
use crate::random;
use crate::server::{Error, Member, Settings};
use crate::store::snapshot::Copies;
use crate::tls::PeerTls;
use crate::unix_time::unix_time;
use crate::{store, wal};

/// This node's entry in the configured member list.
///
/// # Errors
/// [`Error::NotAMember`].
pub(crate) fn own_member(settings: &Settings) -> Result<&Member, Error> {
    let own = settings.members.iter().find(|member| member.name == settings.name);
    own.ok_or_else(|| Error::NotAMember(settings.name.clone()))
}

/// Loads the node's certificate and key, after [`renew_if_invalid`].
///
/// # Errors
/// If the files are unusable or belong to another node.
pub(crate) fn load_credentials(settings: &Settings) -> Result<Credentials, Error> {
    if let Some(member) = &settings.etcd_member {
        let MemberFile { cluster, secret, .. } = MemberFile::read(&member.dir)?;
        let identity = pki::Identity::node(&cluster, &settings.name);
        return Ok(Credentials::self_signed(identity, &member.hosts, secret.as_bytes())?);
    }
    renew_if_invalid(settings)?;
    let Settings { certs, name, .. } = settings;
    let credentials = Credentials::load(certs, name).map_err(|it| suggest_name(settings, it))?;
    let identity = credentials.identity();
    if identity.is_node() && identity.name() == name {
        return Ok(credentials);
    }
    Err(Error::WrongCertificate { certificate: identity.to_string(), name: name.clone() })
}

/// Extends the advice for a missing file if the directory has the private key of only one member,
/// and that is another member: `name` was probably not changed in a copied configuration file.
fn suggest_name(settings: &Settings, mut error: pki::Error) -> pki::Error {
    let has_key = |it: &&Member| settings.certs.join(format!("{}.key", it.name)).exists();
    let owners: Vec<&Member> = settings.members.iter().filter(has_key).collect();
    if let pki::Error::Missing { hint, .. } = &mut error
        && let [Member { name, .. }] = owners[..]
        && *name != settings.name
    {
        *hint = format!("if this node is {name}, set name = {name:?}; otherwise {hint}");
    }
    error
}

/// Loads the peer transport of a node that `quicraft etcd` started; `None` for any other node.
///
/// # Errors
/// [`Error::PeerFiles`].
pub(crate) fn etcd_peers(
    settings: &Settings,
    credentials: &Credentials,
) -> Result<Option<EtcdPeers>, Error> {
    let Some(member) = &settings.etcd_member else { return Ok(None) };
    let tls = PeerTls::load(member.peer_files.as_ref(), credentials);
    let tls = tls.map_err(|error| Error::PeerFiles(error.to_string()))?;
    Ok(Some(EtcdPeers::new(tls, &credentials.identity().cluster)))
}

/// Renews the node's certificate if it is not valid at the current time, as a running node would.
///
/// # Errors
/// If the certificate cannot be renewed.
pub fn renew_if_invalid(settings: &Settings) -> Result<(), Error> {
    if needs_renewal(settings) {
        let path = renew(settings, None)?;
        tracing::info!(
            "renewed {}, which was not valid at the current time or for its key",
            path.display()
        );
    }
    Ok(())
}

/// Whether the node has the intermediate CA's key, and its certificate has expired, was issued
/// while the clock was ahead, or is for another key. False if the CA itself is not valid now.
pub(crate) fn needs_renewal(settings: &Settings) -> bool {
    let Settings { certs, name, .. } = settings;
    pki::has_signer(certs)
        && matches!(
            Credentials::load(certs, name),
            Err(pki::Error::Expired { path, .. } | pki::Error::NotYetValid { path, .. }
                | pki::Error::KeyMismatch { certificate: path, .. })
                if path == certs.join(format!("{name}.crt"))
        )
}

/// Issues a new node certificate with the local intermediate CA, and returns its path.
///
/// # Errors
/// See [`Authority::renew_own`].
pub(crate) fn renew(
    settings: &Settings,
    in_use: Option<&Certificate>,
) -> Result<PathBuf, pki::Error> {
    Authority::load_signer(&settings.certs)?.renew_own(
        &settings.name,
        settings.certificate_life,
        in_use,
    )
}

/// Rejects a data directory on a read-only file system.
///
/// # Errors
/// [`Error::ReadOnly`].
pub(crate) fn check_writable(settings: &Settings) -> Result<(), Error> {
    let data = std::path::absolute(&settings.data).unwrap_or_else(|_| settings.data.clone());
    if disk::is_read_only(&data) { Err(Error::ReadOnly(data)) } else { Ok(()) }
}

/// Moves a newly created WAL to `--wal-dir`, if that flag was given.
///
/// # Errors
/// On a disk error.
pub(crate) fn move_wal(settings: &Settings) -> Result<(), Error> {
    if let Some(dir) = settings.etcd_member.as_ref().and_then(|it| it.wal_dir.as_deref()) {
        datadir::move_wal(&settings.data, dir, random::number()).map_err(node::Error::from)?;
    }
    Ok(())
}

/// The options for opening the node's data directory.
///
/// # Errors
/// If the member list lacks this node, or the data directory is read-only.
pub(crate) fn open_options(
    settings: &Settings,
    credentials: &Credentials,
) -> Result<OpenOptions, Error> {
    check_writable(settings)?;
    let joined = Joined::read(&OsDisk, &settings.data)?;
    let (id, data) = match &joined {
        Some(joined) => {
            let id = joined.id.ok_or_else(|| Error::NotJoined(settings.name.clone()))?;
            (NodeId(id), DataId(joined.data))
        }
        None => (NodeId(own_member(settings)?.id), generate_data_id()),
    };
    let ticks = |time: Duration| {
        u32::try_from(time.as_millis() / TICK.as_millis()).unwrap_or(u32::MAX).max(1)
    };
    let heartbeat_ticks = ticks(settings.heartbeat);
    let seed = unix_time(SystemTime::now()).as_nanos() as u64;
    let cluster = &credentials.identity().cluster;
    let secret = credentials.derive_secret(b"quicraft store hash");
    // Initial members use the configured IDs. A node that joined was assigned a different one.
    let initial_members = settings.members.iter().filter(|_| joined.is_none());
    let initial_members =
        initial_members.map(|member| (NodeId(member.id), member.name.clone())).collect();
    Ok(OpenOptions {
        dir: settings.data.clone(),
        disk: Arc::new(OsDisk),
        identity: wal::Identity { cluster: pki::cluster_id(cluster), node: id, data },
        log: wal::Options {
            segment_bytes: settings.segment_bytes,
            cache_bytes: settings.memory.log_cache_bytes(),
            ..wal::Options::new(settings.log_io)
        },
        store: store::Options {
            arena_bytes: settings.store_address_bytes,
            hash_seed: u64::from_le_bytes(
                *secret.first_chunk().expect("derived secret is at least 8 bytes"),
            ),
            shard_bytes: settings.store_shard_bytes,
            split_bytes_max: settings.store_split_bytes_max,
            chunk_bytes: store::CHUNK_BYTES,
            cache_bytes: settings.value_cache_bytes,
        },
        raft: Config {
            id,
            data,
            heartbeat_ticks,
            election_ticks: ticks(settings.election_timeout).max(heartbeat_ticks + 1),
            seed,
            append_bytes_max: APPEND_BYTES_MAX,
            append_entries_max: APPEND_ENTRIES_MAX,
            window_bytes_max: settings.memory.log_cache_bytes() as u64,
            uncommitted_bytes_max: settings.memory.pending_write_bytes() as u64,
            has_leases: settings.lease_reads,
            member_key: match settings.mode() {
                Mode::Native => MemberKey::Name,
                Mode::EtcdFlags => MemberKey::PeerUrls,
            },
        },
        settings: node_settings(settings, cluster, joined.as_ref()),
        initial_members,
        has_peers: joined.is_some() || settings.members.len() > 1,
    })
}

/// Like [`open_options`], but also loads the credentials.
pub(crate) fn load_options(settings: &Settings) -> Result<OpenOptions, Error> {
    open_options(settings, &load_credentials(settings)?)
}

fn node_settings(settings: &Settings, cluster: &str, joined: Option<&Joined>) -> node::Settings {
    let millis = |time: Duration| u64::try_from(time.as_millis()).unwrap_or(u64::MAX);
    let (mut configured, mut seeds) = (configured(settings), seeds(joined));
    if settings.mode() == Mode::EtcdFlags {
        // As in etcd, the URLs in the log take precedence over the initial URLs.
        seeds.append(&mut configured);
    }
    node::Settings {
        name: settings.name.clone(),
        cluster: cluster.to_owned(),
        configured,
        seeds,
        value_bytes_max: settings.value_bytes_max,
        txn_operations_max: settings.txn_operations_max,
        slice_keys: COMMAND_SLICE_KEYS.get(),
        store_bytes_max: settings.store_bytes_max,
        quota_bytes: settings.quota_bytes,
        memory: node::MemoryLimits {
            unsynced_bytes_max: settings.memory.pending_write_bytes(),
            snapshot_entries: settings.memory.log_entries(),
            deleting_bytes_max: settings.memory.deleting_store_bytes(settings.store_bytes_max),
        },
        snapshot_log_bytes: settings
            .snapshot_log_bytes
            .min(disk::disk_bytes(&settings.data).unwrap_or(u64::MAX) / SNAPSHOT_DISK_DIVISOR),
        replay_bytes: (settings.snapshot_log_bytes == Settings::SNAPSHOT_LOG_BYTES)
            .then_some(REPLAY_BYTES),
        snapshot_copies: settings
            .snapshot_copies
            .map(|n| if n == 1 { Copies::One } else { Copies::Two }),
        retention: crate::node::Retention {
            revisions: settings.history_revisions.unwrap_or(u64::MAX),
            age_ms: settings.history_age.map_or(u64::MAX, millis),
            interval_ms: millis(settings.history_interval),
        },
        levels: Levels::OWN,
    }
}

/// The member addresses in the configuration, by name.
fn configured(settings: &Settings) -> BTreeMap<String, Contact> {
    let members = settings.members.iter();
    let contact = |Member { name, peer_address, client_address, .. }| {
        (name.clone(), Contact { name, peer_address, client_address })
    };
    members.cloned().map(contact).collect()
}

/// The member addresses in the join response, by name.
fn seeds(joined: Option<&Joined>) -> BTreeMap<String, Contact> {
    let members = joined.into_iter().flat_map(|joined| &joined.members);
    members.map(|member| (member.name.clone(), member.clone())).collect()
}

/// Generates a random ID for a new data directory.
pub(crate) fn generate_data_id() -> DataId {
    DataId(random::number().max(1))
}

/// The duration of one Raft tick.
pub(crate) const TICK: Duration = Duration::from_millis(TICK_MS);

/// A snapshot is taken at the latest when the WAL has grown by 1/32 of the disk size. The disk must
/// hold up to 8 times that much WAL, plus two snapshots and a third being written.
const SNAPSHOT_DISK_DIVISOR: u64 = 32;
/// The amount of log that a restart replays so quickly that it justifies no snapshot.
const REPLAY_BYTES: u64 = 32 << 20;
/// Maximum size of the entries in one `AppendEntries` message.
const APPEND_BYTES_MAX: u64 = 256 << 10;
/// Maximum number of entries in one `AppendEntries` message.
const APPEND_ENTRIES_MAX: usize = 4096;

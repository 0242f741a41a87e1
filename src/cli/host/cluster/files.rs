//! Creates the files of a local cluster: certificates, a data directory and configuration file per
//! node, and `client.toml`.

use std::fs;
use std::net::{SocketAddr, UdpSocket};
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use super::ClusterArgs;
use super::members::{self, NewCluster};
use super::ports::{self, Listen, ReservedPorts};
use super::show;
use crate::cli::console::start_errors::init_failure;
use crate::cli::console::{Failure, Result, source, write_text};
use crate::cli::host::restore;
use crate::config::{Config, MEMORY_BYTES_MIN};
use crate::pki::{Authority, CA_CERT_FILE, Identity, IssueParams, Role};
use crate::proto::users::all_nodes_before_ms;
use crate::server::{Member, Settings};
use crate::startup::{self, certificate_hosts};

/// The name of a local cluster, to which a random suffix is added.
const CLUSTER_NAME: &str = "local";
/// The client name that commands use by default.
const CLIENT_NAME: &str = "client";
/// How long to wait for the nodes of a killed supervisor to exit and release their ports.
const PORT_TIMEOUT: Duration = Duration::from_secs(5);

/// A prepared local cluster: the settings and reserved ports of the nodes to start.
pub(super) struct Plan {
    pub(super) args: ClusterArgs,
    pub(super) nodes: Vec<Settings>,
    /// Sockets that reserve the nodes' ports until the nodes start.
    pub(super) reserved: ReservedPorts,
    /// One-line messages to show the user at startup.
    pub(super) notes: Vec<String>,
    /// A client address to suggest to the user if `client.toml` points to a different cluster.
    pub(super) endpoint: Option<String>,
}

impl Plan {
    /// The memory budget of the node at `index`. The nodes share the machine's memory equally.
    pub(super) fn memory_share(&self, index: usize) -> u64 {
        let own = self.nodes[index].memory.total();
        let machine = Config::load(None, |_| None, &[], None);
        let all = machine.map_or(own, |config| config.settings.memory.total());
        let share_mib = (all >> 20) / self.nodes.len() as u64;
        own.min(share_mib << 20).max(MEMORY_BYTES_MIN)
    }
}

/// Creates any missing files, printing progress. `new` holds the members chosen for a new cluster.
pub(super) fn prepare(args: &ClusterArgs, new: Option<NewCluster>) -> Result<Plan> {
    match (members::existing(&args.data)?, new) {
        (None, Some(new)) => create(args, new),
        // The directory holds no cluster and no members were chosen earlier, so choose them now.
        (None, None) => create(args, members::choose(args)?),
        (Some(members), _) => resume(args, members),
    }
}

fn create(args: &ClusterArgs, new: NewCluster) -> Result<Plan> {
    let NewCluster { members, reserved, note, backup, has_data } = new;
    let has_old_ca = exists(&args.certs.join(CA_CERT_FILE))?;
    // A new key must also retire an old node's key that a wrong clock has dated in the future.
    let newest_key_ms = match &backup {
        Some(backup) if has_old_ca => {
            all_nodes_before_ms(&backup.about.metadata.enrollment.revocations, 0)
        }
        _ => 0,
    };
    create_certificates(args, &members, has_data, newest_key_ms)?;

    if let (Some(backup), Some(request)) = (backup, args.restore.request()?) {
        let settings = |member: &Member| {
            let text = config_text(args, &members, member)?;
            Ok(Config::parse(&config_path(&args.data, &member.name), &text)?.settings)
        };
        let nodes = members.iter().map(settings).collect::<Result<Vec<_>>>()?;
        let command = request.command(None);
        restore::reported(&nodes, backup, |backup| {
            startup::restore_local_cluster(&args.data, &nodes, &command, backup, has_old_ca)
        })?;
    }
    let nodes = plan_nodes(args, &members)?;
    let endpoint = write_client(args, &members, true)?;
    Ok(Plan { args: args.clone(), nodes, reserved, notes: note.into_iter().collect(), endpoint })
}

fn resume(args: &ClusterArgs, mut members: Vec<Member>) -> Result<Plan> {
    members::check_flags(args, &members)?;
    create_certificates(args, &members, true, 0)?;
    let mut nodes = plan_nodes(args, &members)?;
    let mut notes = Vec::new();
    let n = u16::try_from(nodes.len()).unwrap_or(u16::MAX);
    let who = || members.iter().map(|member| (member.id, member.name.clone()));
    let wanted = args.base_port.map(|base| members::on_ports(who(), base));
    let listen: Vec<Listen> = match &wanted {
        Some(wanted) => members::listening(wanted),
        None => nodes.iter().flat_map(listening).collect(),
    };
    let first = listen.first().map_or(ports::BASE_PORT_DEFAULT, |first| first.port());
    let hint = || match ports::next_free(first, n) {
        Some((free, _)) => {
            format!(
                "stop the process that uses it, or move this cluster to free ports with \
                 --base-port {free}"
            )
        }
        None => "stop the process that uses it, or move this cluster with --base-port".to_owned(),
    };
    let reserved = ports::reserve(&listen, Instant::now() + PORT_TIMEOUT, hint)?;
    let moves = wanted.filter(|wanted| *wanted != members);
    if let Some(wanted) = &moves {
        for Settings { name, .. } in &nodes {
            move_node(&config_path(&args.data, name), wanted)?;
        }
        members.clone_from(wanted);
        nodes = plan_nodes(args, &members)?;
        notes.push(format!("The cluster has moved to ports starting at {first}."));
    }
    let endpoint = write_client(args, &members, moves.is_some())?;
    Ok(Plan { args: args.clone(), nodes, reserved, notes, endpoint })
}

/// Creates a directory with mode 0700 if it does not exist.
pub(super) fn create_directory(path: &Path) -> Result {
    let mut builder = fs::DirBuilder::new();
    builder
        .recursive(true)
        .mode(0o700)
        .create(path)
        .map_err(Failure::io("create the directory", path))
}

/// Issues the missing certificates. Node keys are dated no earlier than `newest_key_ms`.
fn create_certificates(
    args: &ClusterArgs,
    members: &[Member],
    old: bool,
    newest_key_ms: u64,
) -> Result {
    let has = |name: &str| exists(&args.certs.join(name));
    let mut missing = Vec::new();
    for name in members.iter().map(|member| member.name.as_str()).chain([CLIENT_NAME]) {
        if !has(&format!("{name}.crt"))? {
            missing.push(name);
        }
    }
    let has_authority = has(CA_CERT_FILE)?;
    if has_authority && missing.is_empty() {
        return Ok(());
    }
    if old && !has_authority {
        return Err(Failure::usage(format!(
            "{} is missing, but the cluster in {} requires it: restore the file, or use another \
             --data directory",
            args.certs.join(CA_CERT_FILE).display(),
            args.data.display()
        )));
    }
    show::line(format_args!("creating certificates in {}", args.certs.display()));
    let root = Authority::load_or_create(&args.certs, CLUSTER_NAME)?;
    // Join tokens need an intermediate CA, which must also issue the nodes' certificates.
    let is_fresh = members.iter().all(|member| missing.contains(&member.name.as_str()));
    if is_fresh && root.allows_signer() {
        root.create_signer()?;
    }
    let authority = Authority::load(&args.certs)?;
    let terms = IssueParams::manual(None)?;
    // An interrupted start may have written a key without its certificate.
    let overwrite = true;
    for name in missing {
        let Some(member) = members.iter().find(|member| member.name == name) else {
            // The user who runs a local cluster is its administrator.
            let admin = Identity::client(authority.cluster(), name, Role::Admin);
            authority.issue(&admin, &[], terms, overwrite)?;
            continue;
        };
        let address = member.client_address.parse::<SocketAddr>();
        let host = address.map_or_else(|_| "localhost".to_owned(), |it| it.ip().to_string());
        let identity = Identity::node(authority.cluster(), name);
        let terms = terms.not_revoked_at(newest_key_ms);
        authority.issue(&identity, &certificate_hosts(&host), terms, overwrite)?;
    }
    Ok(())
}

/// Loads each node's configuration, first initializing any node that has none.
fn plan_nodes(args: &ClusterArgs, members: &[Member]) -> Result<Vec<Settings>> {
    members.iter().map(|member| plan_node(args, members, member)).collect()
}

fn plan_node(args: &ClusterArgs, members: &[Member], member: &Member) -> Result<Settings> {
    let config = config_path(&args.data, &member.name);
    if !exists(&config)? {
        // Initialize the data directory before writing the configuration: an existing configuration
        // marks a node that must never be initialized again.
        let text = config_text(args, members, member)?;
        let settings = Config::parse(&config, &text)?.settings;
        if args.restore.source.is_none() {
            show::line(format_args!("creating the data directory {}", settings.data.display()));
        }
        startup::bootstrap(&settings).map_err(init_failure)?;
        write_text(&config, &text)?;
    }
    let flags: Vec<_> = args.etcd_tls.iter().map(|how| ("etcd_tls", how.clone())).collect();
    Ok(Config::load(Some(&config), |_| None, &flags, None)?.settings)
}

/// Returns all addresses that a node listens on.
fn listening(node: &Settings) -> impl Iterator<Item = Listen> {
    let udp = node.quic_addresses().map(Listen::Udp);
    let etcd = node.etcd.listen.iter().filter_map(|url| url.socket_address());
    let tcp: Vec<_> = etcd.chain(node.http.listen).map(Listen::Tcp).collect();
    udp.chain(tcp)
}

pub(super) fn config_path(data: &Path, name: &str) -> PathBuf {
    data.join(format!("{name}.toml"))
}

fn config_text(args: &ClusterArgs, members: &[Member], member: &Member) -> Result<String> {
    let off = || "off".to_owned();
    let [etcd, http] =
        ports::tcp_addresses_of(&member.client_address).unwrap_or_else(|| [off(), off()]);
    let keys = [
        ("name", member.name.clone()),
        ("data", args.data.join(&member.name).display().to_string()),
        ("certs", args.certs.display().to_string()),
        ("peer_listen", member.peer_address.clone()),
        ("client_listen", member.client_address.clone()),
        ("etcd_listen", etcd),
        ("http_listen", http),
    ];
    Ok(Config::load(None, |_| None, &[], None)?.initial_file(&keys, members))
}

/// Replaces the members' addresses in a node's configuration file, preserving all other text.
fn move_node(config: &Path, members: &[Member]) -> Result {
    let text = source::read_settings(config).map_err(Failure::io("read", config))?;
    // Take the old addresses from this file itself: after a crash during a move, only some files
    // have been updated.
    let old = Config::parse(config, &text)?.settings.members;
    let moved = |part: &str| {
        let is = |address: &String| address == part;
        old.iter().zip(members).find_map(|(old, new)| match part {
            _ if part == old.client_address => Some(new.client_address.clone()),
            _ if part == old.peer_address => Some(new.peer_address.clone()),
            _ => {
                let index = ports::tcp_addresses_of(&old.client_address)?.iter().position(is)?;
                Some(ports::tcp_addresses_of(&new.client_address)?[index].clone())
            }
        })
    };
    let parts: Vec<_> =
        text.split('"').map(|part| moved(part).unwrap_or_else(|| part.to_owned())).collect();
    write_text(config, &parts.join("\""))
}

/// Writes `client.toml` if it is missing or outdated. If it points to another running cluster,
/// leaves it unchanged and returns a client address of this cluster instead.
fn write_client(
    args: &ClusterArgs,
    members: &[Member],
    has_changed: bool,
) -> Result<Option<String>> {
    let path = args.certs.join("client.toml");
    let existed = exists(&path)?;
    let old = if existed {
        source::read_settings(&path).map_err(Failure::io("read", &path))?
    } else {
        String::new()
    };
    let is_own = |address: &SocketAddr| {
        members.iter().any(|member| member.client_address == address.to_string())
    };
    let listed = old.split('"').filter_map(|part| part.parse::<SocketAddr>().ok());
    let elsewhere: Vec<_> = listed.filter(|address| !is_own(address)).collect();
    let is_used = |address: &SocketAddr| UdpSocket::bind(address).is_err();
    if existed && (!has_changed || elsewhere.iter().any(is_used)) {
        let first = members.first().filter(|_| !elsewhere.is_empty());
        return Ok(first.map(|member| member.client_address.clone()));
    }
    let endpoints: Vec<_> = members.iter().map(|member| &member.client_address).collect();
    let text = format!(
        "# Client addresses of the cluster's nodes. Generated by `quicraft cluster`.\nendpoints = \
         {endpoints:?}\n"
    );
    write_text(&path, &text)?;
    Ok(None)
}

fn exists(path: &Path) -> Result<bool> {
    path.try_exists().map_err(Failure::io("access", path))
}

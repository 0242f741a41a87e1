//! The first start of a node that has neither certificates nor a configuration file: `quicraft node
//! --new`, and the steps that it shares with `--join --token` (`enroll`).
//!
//! `node.toml` is written last. Once it exists, the same command simply starts the node; until
//! then, the command resumes an interrupted first start.

use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;
use std::{fs, io};

use super::etcd_data;
use super::listeners::{self, listen_ip};
use crate::cli::admin::token::node_line;
use crate::cli::console::{
    Failure, NodeFlags, Result, client_file, eprint_line, print_line, write_text,
};
use crate::config::Config;
use crate::disk::{self, OsDisk};
use crate::enrollment::{Listeners, check_node_name};
use crate::node;
use crate::pki::{Authority, Error, Identity, IssueParams, Role, has_signer, signer_certificate};
use crate::proto::address::{check_address, host_of};
use crate::proto::client::Refusal;
use crate::server::{self, Member, Overview, Phase, Settings};
use crate::task;

/// Bootstraps a single-node cluster and returns `true`, or returns `false` if the configuration
/// file already exists. Fails if the directories belong to another node.
pub(crate) fn bootstrap(keys: &NodeFlags, host: Option<&str>) -> Result<bool> {
    let (file, exists) = keys.file();
    if exists {
        return check_host(keys, host).map(|()| false);
    }
    let (text, settings) = new_config(keys, host)?;
    check_new(&settings)?;
    create_certificates(&settings, host.unwrap_or_default())?;
    remember_signer(&settings.certs);
    match server::init(&settings) {
        Ok(()) | Err(server::Error::Data(node::Error::NotEmpty(_))) => {}
        Err(error) => return Err(error.into()),
    }
    let endpoints: Vec<_> = settings.members.iter().map(|own| own.client_address.clone()).collect();
    client_file::write(&settings.certs, &endpoints)?;
    write_text(&file, &text)?;
    eprint_line(format_args!(
        "Bootstrapped a new cluster. The nodes do not need {}: move it to a safe place, with a \
         copy of ca.crt. A restore needs both files to keep the clients' certificates valid.",
        settings.certs.join("ca.key").display()
    ));
    Ok(true)
}

/// The text and the settings of the configuration file of a new cluster's first node.
pub(super) fn new_config(keys: &NodeFlags, host: Option<&str>) -> Result<(String, Settings)> {
    let host = host.ok_or_else(|| {
        Failure::usage(
            "--new requires --host HOST, the address at which other machines can reach this one",
        )
    })?;
    let given = keys.load_without_file()?;
    etcd_data::check_config(&given)?;
    let host_name = host_name().filter(|_| !given.is_given("name"));
    let name = host_name.unwrap_or_else(|| given.settings.name.clone());
    check_node_name(&name).map_err(Failure::usage)?;
    let text = first_config(&given, &name, host, BOOTSTRAP_ID, &listeners::of_new_cluster())?;
    let settings = Config::parse(&keys.file().0, &text)?.settings;
    etcd_data::check(&settings.data)?;
    Ok((text, settings))
}

/// Fails if the data or certificate directory is in use, except by an interrupted earlier `--new`.
fn check_new(settings: &Settings) -> Result {
    let Settings { certs, data, .. } = settings;
    let holds_data = node::holds_data(&OsDisk, data).map_err(server::Error::from)?;
    let has = |file: &str| certs.join(file).exists();
    if holds_data && !has_signer(certs) {
        return Err(Failure::usage(format!(
            "{} already contains a node that was not created with --new: start it with `quicraft \
             node`, or run --new in an empty directory",
            data.display()
        )));
    }
    // `client.toml` is written after the data directory, so if only it exists, the data was lost.
    if !holds_data && (has(CLIENT_FILE) || has_signer(certs) && !has("ca.key")) {
        return Err(Failure::usage(format!(
            "{} belongs to an existing cluster: to bootstrap another cluster, use an empty \
             directory. If this node has lost its data, see `quicraft node --rejoin`",
            certs.display()
        )));
    }
    Ok(())
}

/// Rejects a `--host` that differs from the node's address in the configuration file.
pub(super) fn check_host(keys: &NodeFlags, host: Option<&str>) -> Result {
    let (Some(host), settings) = (host, keys.clone().load()?.settings) else { return Ok(()) };
    let own = settings.members.iter().find(|member| member.name == settings.name);
    match own.map(|own| host_of(&own.peer_address)) {
        Some(known) if known != host => Err(Failure::usage(format!(
            "--host is {host}, but {} gives this node's address as {known}: edit the file, or \
             omit --host",
            keys.file().0.display()
        ))),
        _ => Ok(()),
    }
}

/// Creates the CA, the intermediate CA, this node's certificate and an admin client certificate.
fn create_certificates(settings: &Settings, host: &str) -> Result<(), Error> {
    let Settings { certs, name, certificate_life, .. } = settings;
    if !has_signer(certs) {
        let key = certs.join("ca.key");
        if key.exists() && !certs.join("ca.crt").exists() {
            // An interrupted run wrote ca.key but not ca.crt, so the key is unused. Rename it.
            let old = key.with_extension("key.old");
            fs::rename(&key, old).map_err(|source| Error::Io {
                op: "rename",
                path: key,
                source,
            })?;
        }
        let authority = if certs.join("ca.crt").exists() {
            Authority::load_root(certs)?
        } else {
            Authority::create(certs, CLUSTER_NAME)?
        };
        authority.create_signer()?;
    }
    let signer = Authority::load_signer(certs)?;
    let cluster = signer.cluster();
    for (who, hosts) in [
        (Identity::node(cluster, name), certificate_hosts(host)),
        (Identity::client(cluster, "client", Role::Admin), Vec::new()),
    ] {
        if !certs.join(format!("{}.crt", who.name())).exists() {
            signer.issue(&who, &hosts, IssueParams::now(*certificate_life, true), true)?;
        }
    }
    Ok(())
}

/// Keeps a copy of the intermediate CA's certificate, so that the token in the node's command line
/// is still recognized after a CA rotation.
pub(super) fn remember_signer(certs: &Path) {
    // Without the copy, the node asks the token's cluster instead.
    if let Ok(signer) = signer_certificate(certs) {
        let _ = disk::write_new(&certs.join(TOKEN_SIGNER), 0o644, true, &signer);
    }
}

/// Returns this machine's short host name, if it is a valid node name.
pub(super) fn host_name() -> Option<String> {
    let full_name = fs::read_to_string("/proc/sys/kernel/hostname").ok()?;
    let name = full_name.trim().split('.').next()?.to_ascii_lowercase();
    (check_node_name(&name).is_ok() && name != "localhost").then_some(name)
}

/// Waits until this node is a member, then prints the join command for the next machine.
pub(crate) async fn print_join_command(overview: Arc<Overview>) {
    loop {
        tokio::time::sleep(POLL_INTERVAL).await;
        let is_running = overview.activity().phase() == Phase::Running;
        let Some(service) = overview.service().filter(|_| is_running) else { continue };
        let crate::server::ClusterView { members, leader, .. } = service.cluster_view();
        if leader.is_none() || members.iter().all(|member| member.id != service.node_id()) {
            continue;
        }
        if crate::diagnostics::is_journal_stream(io::stdout()) {
            // Anyone who can read the journal could use a token to obtain the intermediate CA key.
            return tracing::info!(
                "to add a node, run `quicraft token node` with an admin certificate; join tokens \
                 are not written to the journal"
            );
        }
        let pass = match service.invite(None, None, None).await {
            Ok(pass) => pass,
            Err(Refusal::Invalid { reason }) => {
                return tracing::warn!("cannot create a join token for the next machine: {reason}");
            }
            // Retry: a new cluster needs a moment before it can commit the token.
            Err(_) => continue,
        };
        // Print on another thread, because standard output may block.
        let printed = task::spawn_blocking(move || {
            eprint_line(
                "To add a node, run this command on its machine within 1 hour (`quicraft token \
                 node` creates another token):",
            );
            print_line(node_line(&pass, false))
        });
        return drop(printed.await);
    }
}

/// Renders the configuration file that a node writes on its first start, with the same kinds of
/// listeners as `model`.
pub(super) fn first_config(
    config: &Config,
    name: &str,
    host: &str,
    id: u64,
    model: &Listeners,
) -> Result<String> {
    let Settings { client_listen, peer_listen, data, .. } = &config.settings;
    let client_listen = client_listen.as_ref().ok_or_else(|| {
        Failure::usage("--new and --token need the native port: remove client_listen = \"off\"")
    })?;
    let listen = |key: &str, usual: &SocketAddr| {
        if config.is_given(key) { *usual } else { SocketAddr::new(listen_ip(host), usual.port()) }
    };
    let client = listen("client_listen", client_listen);
    let peer = listen("peer_listen", peer_listen);
    let member = Member {
        id,
        name: name.to_owned(),
        peer_address: with_port(host, peer.port()),
        client_address: with_port(host, client.port()),
    };
    check_address(&member.peer_address).map_err(|why| {
        Failure::usage(format!("--host {host} is not reachable from other machines: {why}"))
    })?;
    let data =
        if config.is_given("data") { data.display().to_string() } else { format!("data/{name}") };
    let mut keys = vec![
        ("name", name.to_owned()),
        ("data", data),
        ("certs", config.settings.certs.display().to_string()),
        ("peer_listen", peer.to_string()),
        ("client_listen", client.to_string()),
    ];
    keys.extend(listeners::adopt(model, config, host, [client, peer]));
    Ok(config.initial_file(&keys, &[member]))
}

/// Formats `HOST:PORT`, with brackets around an IPv6 address.
pub(super) fn with_port(host: &str, port: u16) -> String {
    match host.parse::<Ipv6Addr>() {
        Ok(ip) => format!("[{ip}]:{port}"),
        Err(_) => format!("{host}:{port}"),
    }
}

/// The subject alternative names of a node certificate, which etcd clients verify.
pub(super) fn certificate_hosts(host: &str) -> Vec<String> {
    let here = ["localhost".to_owned(), Ipv4Addr::LOCALHOST.to_string()];
    let others = here.into_iter().filter(|other| other != host);
    [host.to_owned()].into_iter().chain(others).collect()
}

/// The default cluster name, to which a random suffix is added.
pub(super) const CLUSTER_NAME: &str = "quicraft";
/// The member ID of a node that bootstraps a cluster. A joining node's configuration holds
/// `JOINER_ID` instead, so that it never bootstraps; the cluster assigns its real ID.
const BOOTSTRAP_ID: u64 = 1;
pub(super) const JOINER_ID: u64 = 2;
/// The certificate of the intermediate CA that the node's latest join token pins.
pub(super) const TOKEN_SIGNER: &str = "token-signer.der";
/// The endpoint list for clients, stored in the certificate directory.
const CLIENT_FILE: &str = "client.toml";
const POLL_INTERVAL: Duration = Duration::from_millis(200);

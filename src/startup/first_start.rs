//! The first start of a node that has neither certificates nor a configuration file: `quicraft node
//! --new`, and the steps that it shares with `--join --token` (`enroll`).
//!
//! `node.toml` is written last. Once it exists, the same command simply starts the node; until
//! then, the command resumes an interrupted first start.

use std::fmt::Display;
use std::fs;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::path::Path;

use super::bootstrap::{backups, bootstrap};
use super::directory::{check_working_directory, preview};
use super::error::{Error, Result};
use super::listeners::{self, listen_ip};
use super::plan::{Action, Intent};
use crate::client::directory::client_file;
use crate::config::{Config, ConfigArgs};
use crate::disk;
use crate::enrollment::{Listeners, check_node_name};
use crate::pki::{
    Authority, CA_KEY_FILE, Credentials, Identity, IssueParams, Role, has_signer,
    signer_certificate,
};
use crate::proto::address::{check_address, host_of};
use crate::server::{Member, Settings};

/// Bootstraps a single-node cluster and returns its settings, or returns `None` if the
/// configuration file already exists. Fails if the directories belong to another node.
/// `warn` reports why it waits.
pub async fn create_first_node(
    flags: &ConfigArgs,
    host: Option<&str>,
    warn: impl Fn(&dyn Display),
) -> Result<Option<Settings>> {
    let (file, exists) = flags.file();
    if exists {
        return check_host(flags, host).map(|()| None);
    }
    let (text, settings) = new_config(flags, host)?;
    check_new(&settings)?;
    if preview(&settings.data, &Intent::Bootstrap)? == Action::Bootstrap {
        let target = flags.load_without_file()?.settings.backup_target;
        backups::check(target.as_deref(), &settings.certs, warn).await?;
    }
    create_certificates(&settings, host.unwrap_or_default())?;
    remember_signer(&settings.certs);
    bootstrap(&settings)?;
    write_first_files(&settings, &file, &text)?;
    Ok(Some(settings))
}

/// Whether there is a CA, but none of the files that `--new` writes last.
pub fn is_bootstrap_interrupted(flags: &ConfigArgs) -> bool {
    let is_unfinished = |it: &Path| it.join(CA_KEY_FILE).exists() && !client_file::exists(it);
    !flags.file().1 && flags.load_without_file().is_ok_and(|it| is_unfinished(&it.settings.certs))
}

/// Completes the first start of a cluster's first node with `client.toml` and the configuration.
pub(super) fn write_first_files(settings: &Settings, file: &Path, text: &str) -> Result {
    let endpoints: Vec<_> = settings.members.iter().map(|own| own.client_address.clone()).collect();
    client_file::write(&settings.certs, &endpoints)?;
    write_config(file, text)
}

pub(super) fn write_config(file: &Path, text: &str) -> Result {
    disk::write_new(file, 0o644, true, text.as_bytes()).map_err(Error::io("write", file))
}

/// The text and the settings of the configuration file of a new cluster's first node.
pub(super) fn new_config(flags: &ConfigArgs, host: Option<&str>) -> Result<(String, Settings)> {
    let host = host.ok_or_else(|| {
        Error::Invalid(
            "--new requires --host HOST, the address at which other machines can reach this one"
                .to_owned(),
        )
    })?;
    let given = flags.load_without_file()?;
    check_working_directory(&given)?;
    let host_name = host_name().filter(|_| !given.is_given("name"));
    let name = host_name.unwrap_or_else(|| given.settings.name.clone());
    check_node_name(&name).map_err(Error::Invalid)?;
    let text = first_config(&given, &name, host, BOOTSTRAP_ID, &listeners::of_new_cluster())?;
    let settings = Config::parse(&flags.file().0, &text)?.settings;
    Ok((text, settings))
}

/// Fails if the data or certificate directory is in use, except by an interrupted earlier `--new`.
fn check_new(settings: &Settings) -> Result {
    let Settings { certs, data, name, .. } = settings;
    let has_data = preview(data, &Intent::Bootstrap)? != Action::Bootstrap;
    // `quicraft cluster` has an intermediate CA too, but issues its certificates manually.
    let is_manual =
        Credentials::load(certs, name).is_ok_and(|it| !it.certificate().is_auto_renewed());
    if has_data && (is_manual || !has_signer(certs)) {
        return Err(Error::Invalid(format!(
            "{} already contains a node that was not created with --new: start it with `quicraft \
             node`, or run --new in an empty directory",
            data.display()
        )));
    }
    // `client.toml` is written after the data directory, so if only it exists, the data was lost.
    if !has_data
        && (client_file::exists(certs) || has_signer(certs) && !certs.join(CA_KEY_FILE).exists())
    {
        return Err(Error::Invalid(format!(
            "{} belongs to an existing cluster: to bootstrap another cluster, use an empty \
             directory. If this node has lost its data, see `quicraft node --rejoin`",
            certs.display()
        )));
    }
    Ok(())
}

/// Rejects a `--host` that differs from the node's address in the configuration file.
pub(super) fn check_host(flags: &ConfigArgs, host: Option<&str>) -> Result {
    host_conflict(flags, &flags.load()?.settings, host).map_or(Ok(()), |it| Err(Error::Invalid(it)))
}

/// Describes how `--host` differs from the node's configured address, if it does.
pub fn host_conflict(
    flags: &ConfigArgs,
    settings: &Settings,
    host: Option<&str>,
) -> Option<String> {
    let own = settings.members.iter().find(|member| member.name == settings.name)?;
    let (host, known) = (host?, host_of(&own.peer_address));
    (known != host).then(|| {
        format!(
            "--host is {host}, but {} gives this node's address as {known}: edit the file, or \
             omit --host",
            flags.file().0.display()
        )
    })
}

/// Creates the CA, the intermediate CA, this node's certificate and an admin client certificate.
fn create_certificates(settings: &Settings, host: &str) -> Result {
    let Settings { certs, name, certificate_life, .. } = settings;
    if !has_signer(certs) {
        Authority::load_or_create(certs, CLUSTER_NAME)?.create_signer()?;
    }
    let signer = Authority::load_signer(certs)?;
    let cluster = signer.cluster();
    let admin = Identity::client(cluster, "client", Role::Admin);
    let life = *certificate_life;
    for (who, hosts, terms) in [
        (Identity::node(cluster, name), certificate_hosts(host), IssueParams::for_node(life)),
        (admin, Vec::new(), IssueParams::for_client(life)),
    ] {
        if !certs.join(format!("{}.crt", who.name())).exists() {
            signer.issue(&who, &hosts, terms, true)?;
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
        Error::Invalid(
            "--new and --token need the native port: remove client_listen = \"off\"".to_owned(),
        )
    })?;
    if check_address(host).is_ok() {
        return Err(Error::Invalid(format!(
            "--host {host} must not include a port: use --host {}, and set the ports with \
             --peer-listen and --client-listen",
            host_of(host)
        )));
    }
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
        Error::Invalid(format!("--host {host} is not reachable from other machines: {why}"))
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
pub fn with_port(host: &str, port: u16) -> String {
    match host.parse::<Ipv6Addr>() {
        Ok(ip) => format!("[{ip}]:{port}"),
        Err(_) => format!("{host}:{port}"),
    }
}

/// The subject alternative names of a node certificate, which etcd clients verify.
pub fn certificate_hosts(host: &str) -> Vec<String> {
    let here = ["localhost".to_owned(), Ipv4Addr::LOCALHOST.to_string()];
    let others = here.into_iter().filter(|other| other != host);
    [host.to_owned()].into_iter().chain(others).collect()
}

/// The ID in a joining node's configuration; the cluster assigns its real ID. It is never
/// [`BOOTSTRAP_ID`], and depends on the name so that the entries of several nodes can be combined.
pub(super) fn placeholder_id(name: &str) -> u64 {
    u64::from(crc32fast::hash(name.as_bytes())).max(BOOTSTRAP_ID + 1)
}

/// The default cluster name, to which a random suffix is added.
pub const CLUSTER_NAME: &str = "quicraft";
/// The member ID of a node that bootstraps a cluster.
const BOOTSTRAP_ID: u64 = 1;
/// The certificate of the intermediate CA that the node's latest join token pins.
pub(super) const TOKEN_SIGNER: &str = "token-signer.der";

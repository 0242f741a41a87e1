//! The typed options of an etcd command line, with etcd's defaults applied.

use std::collections::BTreeMap;
use std::net::{Ipv4Addr, Ipv6Addr, UdpSocket};
use std::path::PathBuf;

use socket2::SockRef;

use super::values::Values;
use crate::cli::console::{Failure, Result};
use crate::server::EtcdUrl;
use crate::startup::source_ip;

/// The options that identify a member and its cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Options {
    /// `--name` as given, which may be a host name.
    pub(super) name: String,
    pub(super) data_dir: PathBuf,
    pub(super) wal_dir: Option<PathBuf>,
    /// Never empty. A port may be 0.
    pub(super) listen_peer_urls: Vec<EtcdUrl>,
    /// `--initial-advertise-peer-urls`. Never empty.
    pub(super) advertise_peer_urls: Vec<EtcdUrl>,
    /// `--listen-client-urls` and `--listen-client-http-urls`. Never empty.
    pub(super) listen_client_urls: Vec<EtcdUrl>,
    pub(super) listen_metrics_urls: Vec<EtcdUrl>,
    /// Never empty. A host may be a wildcard address.
    pub(super) advertise_client_urls: Vec<EtcdUrl>,
    /// The members, sorted by name. The default is this member with `advertise_peer_urls`.
    pub(super) initial_cluster: Vec<InitialMember>,
    /// Why the flags cannot create a member. A member that has data does not need them.
    pub(super) first_start_error: Option<String>,
    /// Whether the member has peers. In a takeover, `initial_cluster` may omit them.
    pub(super) has_peers: bool,
    /// Whether `--initial-cluster-state` is `existing`.
    pub(super) is_existing: bool,
    /// `--initial-cluster-token`.
    pub(super) cluster_token: String,
    pub(super) force_new_cluster: bool,
    pub(super) client_tls: TlsOptions,
    pub(super) peer_tls: TlsOptions,
}

/// A member in `--initial-cluster`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct InitialMember {
    pub(super) name: String,
    /// Never empty.
    pub(super) peer_urls: Vec<EtcdUrl>,
}

/// The TLS flags of the client port, or their `--peer-*` counterparts.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct TlsOptions {
    /// Set together with `key_file`.
    pub(super) cert_file: Option<PathBuf>,
    pub(super) key_file: Option<PathBuf>,
    pub(super) trusted_ca_file: Option<PathBuf>,
    pub(super) client_cert_auth: bool,
    pub(super) auto_tls: bool,
    pub(super) crl_file: Option<PathBuf>,
    pub(super) allowed_hosts: Vec<String>,
    /// The allowed common names.
    pub(super) allowed_names: Vec<String>,
    /// Set together with `client_key_file`. This field and the following ones are only for peers.
    pub(super) client_cert_file: Option<PathBuf>,
    pub(super) client_key_file: Option<PathBuf>,
    pub(super) skip_san_verification: bool,
}

impl Options {
    /// Applies etcd's defaults, and checks that the flags are consistent.
    pub(super) fn new(values: &Values) -> Result<Options> {
        let name = values.text("name").unwrap_or("default").to_owned();
        let listen_peer_urls = urls(values, "listen-peer-urls", Some(PEER_PORT))?;
        let mut advertise_peer_urls = urls(values, "initial-advertise-peer-urls", Some(PEER_PORT))?;
        let mut listen_client_urls = urls(values, "listen-client-urls", Some(CLIENT_PORT))?;
        listen_client_urls.extend(urls(values, "listen-client-http-urls", None)?);
        let state =
            values.choice("initial-cluster-state", &[("new", false), ("existing", true)])?;
        let mut advertise_client_urls = urls(values, "advertise-client-urls", Some(CLIENT_PORT))?;
        use_default_host(&mut advertise_client_urls, &listen_client_urls[0], CLIENT_PORT);
        let initial_cluster = values.check_first_start().and_then(|()| initial_cluster(values));
        let first_start_error = initial_cluster.as_ref().err().map(ToString::to_string);
        let mut initial_cluster = initial_cluster.unwrap_or_default();
        if initial_cluster.is_empty() {
            use_default_host(&mut advertise_peer_urls, &listen_peer_urls[0], PEER_PORT);
            let peer_urls = advertise_peer_urls.clone();
            initial_cluster.push(InitialMember { name: name.clone(), peer_urls });
        }
        let options = Options {
            data_dir: values.path("data-dir").unwrap_or_else(|| format!("{name}.etcd").into()),
            wal_dir: values.path("wal-dir"),
            name,
            listen_peer_urls,
            advertise_peer_urls,
            listen_client_urls,
            listen_metrics_urls: urls(values, "listen-metrics-urls", None)?,
            advertise_client_urls,
            first_start_error,
            has_peers: initial_cluster.len() > 1,
            initial_cluster,
            is_existing: state.unwrap_or(false),
            cluster_token: values.text("initial-cluster-token").unwrap_or("etcd-cluster").into(),
            force_new_cluster: values.is_true("force-new-cluster"),
            client_tls: TlsOptions::of_clients(values)?,
            peer_tls: TlsOptions::of_peers(values)?,
        };
        check_enforceable(values, &CLIENT_RESTRICTIONS, &options.listen_client_urls)?;
        check_enforceable(values, &PEER_RESTRICTIONS, &options.listen_peer_urls)?;
        options.check_client_tls(values)?;
        Ok(options)
    }

    /// Checks the flags that apply only to a member without data.
    pub(super) fn check_first_start(&self) -> Result {
        self.first_start_error.clone().map_or(Ok(()), |why| Err(Failure::usage(why)))
    }

    fn check_client_tls(&self, values: &Values) -> Result {
        let tls = &self.client_tls;
        let mut listeners = self.listen_client_urls.iter().chain(&self.listen_metrics_urls);
        if let Some(url) = listeners.find(|url| url.is_https())
            && tls.cert_file.is_none()
            && !tls.auto_tls
        {
            return Err(values.error("cert-file", format!("{url} needs this flag or --auto-tls")));
        }
        match first_set(values, &CLIENT_RESTRICTIONS) {
            Some(flag) if tls.trusted_ca_file.is_none() => {
                Err(values.error(flag, "--trusted-ca-file is also required"))
            }
            _ => Ok(()),
        }
    }
}

impl TlsOptions {
    fn of_clients(values: &Values) -> Result<TlsOptions> {
        let [cert_file, key_file] = file_pair(values, ["cert-file", "key-file"])?;
        Ok(TlsOptions {
            cert_file,
            key_file,
            trusted_ca_file: values.path("trusted-ca-file"),
            client_cert_auth: values.is_true("client-cert-auth"),
            auto_tls: values.is_true("auto-tls"),
            crl_file: values.path("client-crl-file"),
            allowed_hosts: values.list("client-cert-allowed-hostname"),
            allowed_names: values.list("client-cert-allowed-cn"),
            ..TlsOptions::default()
        })
    }

    fn of_peers(values: &Values) -> Result<TlsOptions> {
        let [cert_file, key_file] = file_pair(values, ["peer-cert-file", "peer-key-file"])?;
        let [client_cert_file, client_key_file] =
            file_pair(values, ["peer-client-cert-file", "peer-client-key-file"])?;
        Ok(TlsOptions {
            cert_file,
            key_file,
            trusted_ca_file: values.path("peer-trusted-ca-file"),
            client_cert_auth: values.is_true("peer-client-cert-auth"),
            auto_tls: values.is_true("peer-auto-tls"),
            crl_file: values.path("peer-crl-file"),
            allowed_hosts: values.list("peer-cert-allowed-hostname"),
            allowed_names: values.list("peer-cert-allowed-cn"),
            client_cert_file,
            client_key_file,
            skip_san_verification: values.is_true("peer-skip-client-san-verification"),
        })
    }
}

/// Reads a certificate flag and its key flag, which must be given together.
fn file_pair(values: &Values, [cert, key]: [&str; 2]) -> Result<[Option<PathBuf>; 2]> {
    match [cert, key].map(|name| values.path(name)) {
        [Some(_), None] => Err(values.error(cert, format!("--{key} is also required"))),
        [None, Some(_)] => Err(values.error(key, format!("--{cert} is also required"))),
        pair => Ok(pair),
    }
}

/// Rejects a restriction on certificates if no listener uses TLS. etcd would ignore it.
fn check_enforceable(
    values: &Values,
    restrictions: &[&'static str],
    listeners: &[EtcdUrl],
) -> Result {
    match first_set(values, restrictions) {
        Some(flag) if listeners.iter().all(|url| !url.is_https()) => Err(values.error(
            flag,
            format!("{} does not use TLS: use https://, or remove this flag", listeners[0]),
        )),
        _ => Ok(()),
    }
}

fn first_set(values: &Values, names: &[&'static str]) -> Option<&'static str> {
    names.iter().copied().find(|name| values.text(name).is_some_and(|text| text != "false"))
}

/// Reads a list of URLs, which defaults to `default_port` on `localhost`.
fn urls(values: &Values, name: &str, default_port: Option<u16>) -> Result<Vec<EtcdUrl>> {
    let is_for_peers = default_port == Some(PEER_PORT);
    let parse = if is_for_peers { EtcdUrl::parse_flag } else { EtcdUrl::parse_client_flag };
    let parse = |text: &String| parse(text).map_err(|why| values.error(name, why));
    let mut urls = values.list(name).iter().map(parse).collect::<Result<Vec<_>>>()?;
    if urls.is_empty() {
        let local = |port| EtcdUrl { is_tls: Some(false), address: format!("localhost:{port}") };
        urls.extend(default_port.map(local));
    }
    Ok(urls)
}

/// As in etcd, a member that listens on `0.0.0.0` replaces the default advertised URL with the
/// address of its default route, even if that URL was given explicitly.
fn use_default_host(advertised: &mut [EtcdUrl], listener: &EtcdUrl, default_port: u16) {
    if let [url] = advertised
        && !url.is_https()
        && url.address == format!("localhost:{default_port}")
        && let Some(port) = listener.address.strip_prefix("0.0.0.0:").filter(|port| *port != "0")
        && let Ok(ip) = source_ip((UNASSIGNED_IP, default_port).into())
    {
        url.address = format!("{ip}:{port}");
    }
}

/// Whether a socket on `[::]` accepts both IPv4 and IPv6, as etcd's sockets on `0.0.0.0` do.
pub(super) fn has_dual_stack() -> bool {
    let socket = UdpSocket::bind((Ipv6Addr::UNSPECIFIED, 0));
    socket.and_then(|socket| SockRef::from(&socket).only_v6()).is_ok_and(|is_only_v6| !is_only_v6)
}

/// Reads `NAME=URL,…`, in which a member with several URLs appears once for each.
fn initial_cluster(values: &Values) -> Result<Vec<InitialMember>> {
    let error = |why: String| values.error("initial-cluster", why);
    let mut members: BTreeMap<String, Vec<EtcdUrl>> = BTreeMap::new();
    for item in values.list("initial-cluster") {
        let pair = item.split_once('=');
        let (name, url) = pair.ok_or_else(|| error(format!("{item:?} is not NAME=URL")))?;
        members.entry(name.to_owned()).or_default().push(EtcdUrl::parse_flag(url).map_err(error)?);
    }
    Ok(members.into_iter().map(|(name, peer_urls)| InitialMember { name, peer_urls }).collect())
}

/// An address that only the default route covers (RFC 5737). Nothing is sent to it.
const UNASSIGNED_IP: Ipv4Addr = Ipv4Addr::new(203, 0, 113, 1);
const CLIENT_PORT: u16 = 2379;
const PEER_PORT: u16 = 2380;
/// The flags that limit which certificates are accepted.
pub(super) const CLIENT_RESTRICTIONS: [&str; 5] = [
    "client-cert-auth",
    "trusted-ca-file",
    "client-crl-file",
    "client-cert-allowed-cn",
    "client-cert-allowed-hostname",
];
pub(super) const PEER_RESTRICTIONS: [&str; 5] = [
    "peer-client-cert-auth",
    "peer-trusted-ca-file",
    "peer-crl-file",
    "peer-cert-allowed-cn",
    "peer-cert-allowed-hostname",
];

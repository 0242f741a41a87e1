//! Translates etcd's cluster flags into the node's settings.
//!
//! The `--initial-*` flags apply only to a data directory without a member. They are then saved in
//! the [`MemberFile`], so that the same command line restarts the node.

use std::collections::BTreeSet;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr, ToSocketAddrs};

use aws_lc_rs::digest::{SHA256, digest};

use super::options::{InitialMember, Options, TlsOptions, has_dual_stack};
use crate::cli::console::{Failure, Result};
use crate::config::{self, Config};
use crate::datadir::MemberFile;
use crate::migration::{self, MemberState};
use crate::proto::address::check_address;
use crate::proto::etcd_ids::EtcdIds;
use crate::proto::limits::MEMBERS_MAX;
use crate::proto::mode::Mode;
use crate::raft::Contact;
use crate::server::{
    self, EtcdMemberSettings, EtcdUrl, ExternalFiles, Member, PeerFiles, Settings,
};
use crate::startup::EtcdStart;

/// Builds the node's configuration from the other settings in `keys` and from the cluster flags.
pub(super) fn config(
    options: &Options,
    start: &mut EtcdStart,
    keys: Vec<(&'static str, String)>,
) -> Result<Config> {
    let mut config = Config::for_etcd_flags(&keys).map_err(in_terms_of_flags)?;
    if !peer_files(options)?.is_some_and(|files| files.verifies_peers) {
        config.warnings.push(
            "peers are not authenticated: anyone who can reach the peer port can read and change \
             all data. Use https:// peer URLs with --peer-cert-file, --peer-key-file and \
             --peer-trusted-ca-file"
                .to_owned(),
        );
    }
    let MemberFile { name, members, etcd_ids, .. } =
        member_file(options, start, &mut config.warnings)?;
    let mut config = with_member(options, config, name, members, etcd_ids)?;
    start.keep_peer_urls(&mut config.settings)?;
    Ok(config)
}

fn with_member(
    options: &Options,
    mut config: Config,
    name: String,
    members: Vec<Contact>,
    etcd_ids: Option<EtcdIds>,
) -> Result<Config> {
    let hosts = options
        .advertise_client_urls
        .iter()
        .chain(&options.listen_client_urls)
        .map(EtcdUrl::host)
        .chain(["localhost", "127.0.0.1"]);
    let hosts = hosts.map(|host| host.trim_end_matches('.').to_owned()).collect();
    config.settings = Settings {
        name,
        members: numbered(members),
        peer_listen: peer_listen(options, &mut config.warnings)?,
        client_listen: None,
        etcd_member: Some(EtcdMemberSettings {
            dir: config.settings.data.clone(),
            wal_dir: options.wal_dir.clone(),
            peer_files: peer_files(options)?,
            hosts,
            etcd_ids,
        }),
        ..config.settings
    };
    Ok(config)
}

/// The configuration with which a supervisor logs, and connects to the other members.
pub(super) fn supervisor_config(
    options: &Options,
    keys: &[(&'static str, String)],
) -> Result<Config> {
    let config = Config::for_etcd_flags(keys).map_err(in_terms_of_flags)?;
    with_member(options, config, options.name.clone(), Vec::new(), None)
}

/// Omits the origin of an error, which is a flag of `quicraft node` that the operator has not used.
fn in_terms_of_flags(error: config::Error) -> Failure {
    Failure::usage(match error {
        config::Error::Rule { rule, .. } => rule,
        config::Error::BadValue { key, value, allowed, .. } => {
            format!("{}: {value:?} is invalid; expected {allowed}", Mode::EtcdFlags.setting(&key))
        }
        error => error.to_string(),
    })
}

/// Makes `options` bootstrap the cluster that etcd's data describes. A single member keeps the name
/// and the URLs of its flags, because `etcdutl snapshot restore` is often run without them.
pub(super) fn adopt_members(options: &mut Options, state: &MemberState) -> Result<(), String> {
    options.is_existing = false;
    options.first_start_error = None;
    options.has_peers = state.has_peers() && !options.force_new_cluster;
    if state.has_run || state.members.len() == 1 {
        let (name, peer_urls) = (options.name.clone(), options.advertise_peer_urls.clone());
        options.initial_cluster = vec![InitialMember { name, peer_urls }];
        return Ok(());
    }
    let member = |migration::EtcdMember { name, peer_urls, .. }: &_| {
        let peer_urls =
            peer_urls.iter().map(|url| EtcdUrl::parse_flag(url)).collect::<Result<_, String>>()?;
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

/// Adds the cluster flags to a configuration without creating a member.
pub(super) fn preview(options: &Options, mut config: Config) -> Result<Config> {
    let members = initial_members(options, &mut config.warnings).map_err(Failure::usage)?;
    with_member(options, config, options.name.clone(), members, None)
}

/// The peer URLs of each other member in `--initial-cluster`.
pub(super) fn other_members(options: &Options) -> Vec<String> {
    let others = options.initial_cluster.iter().filter(|member| member.name != options.name);
    others.map(|member| joined(&member.peer_urls)).collect()
}

/// The member in the data directory, or else the member that the flags define.
fn member_file(
    options: &Options,
    start: &mut EtcdStart,
    warnings: &mut Vec<String>,
) -> Result<MemberFile> {
    if let Some(file) = start.existing_member()? {
        if file.name != options.name {
            warnings.push(format!("ignoring --name: this member was created as {}", file.name));
        }
        return Ok(file);
    }
    options.check_first_start()?;
    let members = initial_members(options, warnings)
        .map_err(|why| Failure::usage(format!("invalid --initial-cluster: {why}")))?;
    let ids = (!options.is_existing).then(|| etcd_ids(options, start.etcd_state()));
    Ok(start.define_member(cluster_name(options), options.name.clone(), members, ids))
}

/// The IDs of the initial members: from etcd's data, or else as etcd computes them.
pub(super) fn etcd_ids(options: &Options, state: Option<&MemberState>) -> EtcdIds {
    let initial = options.initial_cluster.iter();
    let Some(state) = state else {
        let urls = initial.map(|it| it.peer_urls.iter().map(EtcdUrl::to_string).collect());
        return EtcdIds::of_bootstrap(&options.cluster_token, urls);
    };
    let id = |InitialMember { name, peer_urls }: &InitialMember| {
        let is_listed =
            |url: &String| EtcdUrl::parse_flag(url).is_ok_and(|it| peer_urls.contains(&it));
        let found = state.members.iter().find(|it| it.peer_urls.iter().any(is_listed));
        if *name == options.name { Some(state.member_id) } else { found.map(|it| it.id) }
    };
    let members = (1..).zip(initial).filter_map(|(node, it)| Some((node, id(it)?))).collect();
    EtcdIds { cluster: state.cluster_id, members }
}

/// The members that bootstrap the cluster, or only this member if it joins.
pub(super) fn initial_members(
    options: &Options,
    warnings: &mut Vec<String>,
) -> Result<Vec<Contact>, String> {
    let Options { name, initial_cluster: all, advertise_peer_urls, .. } = options;
    let own = all.iter().find(|member| member.name == *name);
    let own = own.ok_or_else(|| format!("it does not contain this member's --name, {name}"))?;
    if BTreeSet::from_iter(&own.peer_urls) != BTreeSet::from_iter(advertise_peer_urls) {
        warnings.push(format!(
            "--initial-advertise-peer-urls differs from --initial-cluster; using {}",
            joined(&own.peer_urls)
        ));
    }
    if all.len() > MEMBERS_MAX {
        return Err(format!("it has {} members; the maximum is {MEMBERS_MAX}", all.len()));
    }
    let mut seen = BTreeSet::new();
    for url in all.iter().flat_map(|member| &member.peer_urls) {
        if !seen.insert(url) {
            return Err(format!("{url} appears twice"));
        }
        // Nobody dials the only member of a cluster.
        if let Some(why) = check_address(&url.address).err().filter(|_| all.len() > 1) {
            return Err(format!("cannot connect to {url}: {why}"));
        }
    }
    let known = |InitialMember { name, peer_urls }: &InitialMember| {
        server::check_member_name(name)?;
        Ok(Contact {
            name: name.clone(),
            peer_address: joined(peer_urls),
            client_address: String::new(),
        })
    };
    all.iter().filter(|member| !options.is_existing || member.name == *name).map(known).collect()
}

/// Derives the cluster's full name from the token and the initial members, in whatever order they
/// were given. A joining node replaces it with the name that the cluster reports.
pub(super) fn cluster_name(options: &Options) -> String {
    let mut text = format!("\"{}\"", options.cluster_token);
    for InitialMember { name, peer_urls } in &options.initial_cluster {
        for url in BTreeSet::from_iter(peer_urls) {
            text.push_str(&format!(",{name}={url}"));
        }
    }
    let hash = digest(&SHA256, text.as_bytes());
    let hex = |bytes: &[u8]| bytes.iter().map(|byte| format!("{byte:02x}")).collect::<String>();
    format!("etcd-{}-{}", hex(&hash.as_ref()[..4]), hex(&hash.as_ref()[4..8]))
}

/// Assigns the IDs of the initial members.
pub(super) fn numbered(members: Vec<Contact>) -> Vec<Member> {
    let member = |(id, Contact { name, peer_address, client_address })| Member {
        id,
        name,
        peer_address,
        client_address,
    };
    (1..).zip(members).map(member).collect()
}

fn joined(urls: &[EtcdUrl]) -> String {
    urls.iter().map(EtcdUrl::to_string).collect::<Vec<_>>().join(",")
}

/// The certificates with which members authenticate each other, if they do.
fn peer_files(options: &Options) -> Result<Option<PeerFiles>> {
    let tls = &options.peer_tls;
    let client = tls.client_cert_file.is_some().then(|| ExternalFiles {
        cert: tls.client_cert_file.clone(),
        key: tls.client_key_file.clone(),
        ..ExternalFiles::default()
    });
    let skips_client_hosts = tls.skip_san_verification;
    let Some(url) = options.listen_peer_urls.iter().find(|url| url.is_https()) else {
        // Members that have already changed to https:// require this member's certificate.
        let (cert, key) = (tls.cert_file.clone(), tls.key_file.clone());
        let server = ExternalFiles { cert, key, ..ExternalFiles::default() };
        let is_usable = server.has_usable_key() && client.iter().all(ExternalFiles::has_usable_key);
        let files = PeerFiles { server, client, skips_client_hosts, verifies_peers: false };
        return Ok(is_usable.then_some(files));
    };
    let TlsOptions { trusted_ca_file: ca, crl_file: crl, allowed_names, allowed_hosts, .. } =
        tls.clone();
    let is_restricted = tls.client_cert_auth
        || ca.is_some()
        || crl.is_some()
        || !(allowed_names.is_empty() && allowed_hosts.is_empty());
    if tls.auto_tls && tls.cert_file.is_none() && !is_restricted {
        return Ok(None);
    }
    // Without a CA, a member rejects every peer.
    if tls.cert_file.is_none() || ca.is_none() && options.has_peers {
        return Err(Failure::usage(format!(
            "{url} needs --peer-cert-file, --peer-key-file and --peer-trusted-ca-file, or \
             --peer-auto-tls without any flag that restricts peer certificates"
        )));
    }
    let (cert, key) = (tls.cert_file.clone(), tls.key_file.clone());
    let server = ExternalFiles { cert, key, ca, crl, allowed_names, allowed_hosts };
    Ok(Some(PeerFiles { server, client, skips_client_hosts, verifies_peers: true }))
}

/// The address of a URL whose host is an IP address or `localhost`.
fn literal_address(url: &EtcdUrl) -> Option<SocketAddr> {
    match url.host() {
        "localhost" => Some((Ipv4Addr::LOCALHOST, url.port()).into()),
        _ => url.socket_address(),
    }
}

/// Chooses the one address of the peer port: a wildcard address, an advertised address, or
/// another address that is not a loopback address, in this order.
fn peer_listen(options: &Options, warnings: &mut Vec<String>) -> Result<SocketAddr> {
    let mut found = Vec::new();
    for url in &options.listen_peer_urls {
        let resolve = || url.address.to_socket_addrs().ok()?.next();
        let address = literal_address(url).or_else(resolve);
        found.push(address.ok_or_else(|| {
            Failure::usage(format!("invalid --listen-peer-urls: cannot resolve {url}"))
        })?);
    }
    let advertised = &options.advertise_peer_urls;
    let rank = |address: &SocketAddr| {
        let has_port = advertised.iter().any(|url| url.port() == address.port());
        let is_advertised = advertised.iter().any(|url| literal_address(url) == Some(*address));
        let ip = address.ip();
        let is_dual = ip == Ipv6Addr::UNSPECIFIED;
        (!has_port, !is_dual, !ip.is_unspecified(), !is_advertised, ip.is_loopback())
    };
    let mut chosen = found.iter().copied().min_by_key(rank).expect("the list is never empty");
    // In etcd, 0.0.0.0 also accepts IPv6.
    let is_ipv6 = advertised.iter().any(|url| url.address.starts_with('['));
    if chosen.ip().is_unspecified() && (is_ipv6 || has_dual_stack()) {
        chosen.set_ip(Ipv6Addr::UNSPECIFIED.into());
    }
    let is_covered = |other: &SocketAddr| {
        other.port() == chosen.port() && (chosen.ip().is_unspecified() || other.ip() == chosen.ip())
    };
    if !found.iter().all(is_covered) {
        warnings.push(format!("of --listen-peer-urls, peers can connect only to {chosen}"));
    }
    Ok(chosen)
}

#[cfg(test)]
mod tests {
    use std::ffi::OsString;

    use super::super::sources::{self, CommandLine};
    use super::*;

    fn options(line: &str) -> Options {
        let words: Vec<OsString> = line.split_whitespace().map(OsString::from).collect();
        let Ok(CommandLine::Start(values)) = sources::parse(&words) else { panic!("{line}") };
        Options::new(&values).unwrap()
    }

    #[test]
    fn the_cluster_name_depends_on_the_token_and_the_members_but_not_on_their_order() {
        let name = |rest: &str| cluster_name(&options(&format!("--initial-cluster {rest}")));
        let usual = name("a=http://a:1,a=http://a:2,b=http://b:1");
        // Initial members of different versions must agree on the name.
        assert_eq!(usual, "etcd-0ca94aad-8cba5931");
        assert_eq!(usual, name("b=http://b:1,a=http://a:2,a=http://a:1,"));
        assert_ne!(usual, name("a=http://a:1,b=http://b:1"));
        assert_ne!(usual, name("a=http://a:1,a=http://a:2,b=http://b:1 --initial-cluster-token t"));
    }

    #[test]
    fn an_unusable_member_list_is_rejected() {
        for (list, why) in [
            ("b=http://b:1", "does not contain"),
            ("a=http://a:1,b=http://a:1", "appears twice"),
            ("a=http://a:1,b=http://0.0.0.0:1", "wildcard"),
            ("a=http://a:1,=http://b:1", "invalid member name"),
        ] {
            let options = options(&format!("--name a --initial-cluster {list}"));
            let error = initial_members(&options, &mut Vec::new()).unwrap_err();
            assert!(error.contains(why), "{list}: {error}");
        }
    }

    #[test]
    fn the_peer_port_is_the_listen_address_that_other_members_can_reach() {
        for (listen, advertise, expected, warns) in [
            ("http://127.0.0.1:1,http://10.0.0.1:1", "http://db:1", "10.0.0.1:1", true),
            ("http://10.0.0.1:1,http://10.0.0.2:1", "http://10.0.0.2:1", "10.0.0.2:1", true),
            ("http://0.0.0.0:1,http://[::]:1", "http://db:1", "[::]:1", false),
            ("http://0.0.0.0:1", "http://[2001:db8::1]:1", "[::]:1", false),
            ("http://localhost:0", "http://localhost:2380", "127.0.0.1:0", false),
        ] {
            let line =
                format!("--listen-peer-urls {listen} --initial-advertise-peer-urls {advertise}");
            let mut warnings = Vec::new();
            let chosen = peer_listen(&options(&line), &mut warnings).unwrap().to_string();
            assert_eq!((&*chosen, !warnings.is_empty()), (expected, warns), "{line}");
        }
    }

    #[test]
    fn https_never_falls_back_to_unauthenticated_peers() {
        let files =
            |rest: &str| peer_files(&options(&format!("--listen-peer-urls https://[::]:1 {rest}")));
        assert_eq!(files("--peer-auto-tls").unwrap(), None);
        for rest in [
            "",
            "--peer-cert-file c --peer-key-file k --initial-cluster a=https://a:1,b=https://b:1",
            "--peer-auto-tls --peer-client-cert-auth",
            "--peer-auto-tls --peer-cert-allowed-cn etcd",
        ] {
            assert!(files(rest).is_err(), "{rest}");
        }
    }
}

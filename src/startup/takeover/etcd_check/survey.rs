//! Queries the members that run etcd for conditions that a takeover would turn into failures.
//!
//! The findings depend on the network, so they only keep a rollout from proceeding: `migrate check`
//! fails, and a standby is not ready. They never keep a majority of standbys from taking over,
//! because etcd has no quorum by then.

use std::net::{SocketAddr, UdpSocket};
use std::time::Duration;

use futures_util::future::join_all;
use tokio::time::timeout;

use super::load_keys;
use crate::api::standby::connect_to_member;
use crate::migration::{EtcdMember, Imported, MemberState};
use crate::quic::{DescriptorBudget, connect_tcp, lookup};
use crate::server::{EtcdUrl, Settings};
use crate::startup::etcd_peer_port;
use crate::startup::listeners::source_ip;
use crate::text::{human_bytes, sanitize_fragment, sanitize_line};
use crate::tls::{self, PeerTls};

/// What listens on this member's ports.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum LocalMember {
    Etcd,
    Standby,
    Stopped,
}

#[derive(Clone)]
pub(crate) struct Survey {
    settings: Settings,
    local: LocalMember,
    cluster_id: u64,
    member_id: u64,
    /// The members in etcd's files, or in the latest response.
    members: Vec<EtcdMember>,
    store_bytes: u64,
    has_auth: bool,
}

#[derive(Clone, Default, PartialEq, Eq)]
pub(crate) struct Findings {
    /// The reasons not to restart another member.
    pub(crate) obstacles: Vec<String>,
    pub(crate) warnings: Vec<String>,
}

/// What a member's peer URLs lead to.
enum PeerPort {
    /// etcd, with the members that it lists.
    Etcd(Vec<EtcdMember>),
    /// A server whose certificate a node would reject for this reason.
    Rejected(String),
    /// Another server, such as a standby.
    Other,
    Unreachable,
}

/// What etcd reports at a client URL.
struct ClientPort {
    health: String,
    metrics: String,
}

impl Survey {
    pub(crate) fn new(
        state: &MemberState,
        settings: &Settings,
        imported: &Imported,
        local: LocalMember,
    ) -> Survey {
        Survey {
            settings: settings.clone(),
            local,
            cluster_id: state.cluster_id,
            member_id: state.member_id,
            members: state.members_at(state.last_index).to_vec(),
            store_bytes: imported.store.counted_bytes(),
            has_auth: imported.store.metadata().has_auth,
        }
    }

    /// Checks that a node could load its keys, and prove to its peers that it is this member.
    pub(crate) async fn check_credentials(&self) -> Result<(), String> {
        let peers = load_keys(&self.settings)?;
        let own = self.members.iter().find(|member| member.id == self.member_id);
        let Some(own) = own.filter(|_| self.members.len() > 1) else { return Ok(()) };
        let (chain, urls) = (peers.tls.client_chain(), own.peer_urls.join(","));
        let bound = self.settings.peer_listen.ip();
        if peers.chain_proves(&chain, bound, &urls).await {
            return Ok(());
        }
        if bound.is_unspecified() {
            for source in self.peer_addresses().await.into_iter().flat_map(source_ip) {
                if peers.chain_proves(&chain, source, &urls).await {
                    return Ok(());
                }
            }
        }
        Err(format!(
            "the certificate with which this member dials its peers is valid neither for {} nor \
             for its address. Reissue it, or set --peer-skip-client-san-verification on all \
             members",
            sanitize_line(&urls)
        ))
    }

    pub(crate) async fn run(&mut self) -> Findings {
        let mut findings = Findings::default();
        // `check_credentials` reports this error.
        let Ok(peers) = load_keys(&self.settings) else { return findings };
        let (members, mut probes) = (self.members.clone(), Vec::new());
        for member in &members {
            probes.push(self.probe(member, &peers.tls));
        }
        let ports = join_all(probes).await;
        if members.len() > 1 {
            let addresses = self.peer_addresses().await;
            let has_remote = addresses.iter().any(|it| UdpSocket::bind((it.ip(), 0)).is_err());
            for (member, (peer, client)) in members.iter().zip(&ports) {
                let is_local_only =
                    has_remote && peer_urls(member).iter().all(EtcdUrl::is_loopback);
                if is_local_only || self.is_misregistered(member, peer, client.is_some()) {
                    findings.obstacles.push(format!(
                        "its peers cannot reach {} at {}. Unless that member is restarting, \
                         correct the URL with `etcdctl member update`",
                        name_of(member),
                        sanitize_line(&member.peer_urls.join(","))
                    ));
                }
                findings.obstacles.extend(self.certificate_error(member, peer, &peers.tls));
                findings.warnings.extend(self.availability_warning(member, peer, client.is_some()));
            }
            findings.warnings.extend(self.certificate_user_warning());
        }
        self.check_clients(&Vec::from_iter(ports.iter().flat_map(|it| &it.1)), &mut findings);
        for (peer, _) in ports {
            match peer {
                PeerPort::Etcd(listed) if !listed.is_empty() => self.members = listed,
                _ => {}
            }
        }
        findings
    }

    /// The client port is probed first, because etcd opens it last.
    async fn probe(&self, member: &EtcdMember, tls: &PeerTls) -> (PeerPort, Option<ClientPort>) {
        let (mut peer, mut client) = (PeerPort::Unreachable, None);
        let is_own = member.id == self.member_id;
        for url in client_urls(member) {
            if client.is_none() && (!is_own || self.local == LocalMember::Etcd) {
                client = timeout(TIMEOUT, self.probe_client(member, &url)).await.ok().flatten();
            }
        }
        if is_own && self.local == LocalMember::Stopped || self.members.len() == 1 {
            return (PeerPort::Other, client);
        }
        for url in peer_urls(member) {
            match timeout(TIMEOUT, self.probe_peer(&url, tls)).await {
                Ok(found @ PeerPort::Etcd(_)) => return (found, client),
                Ok(PeerPort::Unreachable) | Err(_) => {}
                Ok(found) => peer = found,
            }
        }
        (peer, client)
    }

    async fn probe_client(&self, member: &EtcdMember, url: &EtcdUrl) -> Option<ClientPort> {
        let link = connect_to_member(&self.settings, url, self.cluster_id, member.id).await?;
        let (health, metrics) = tokio::join!(link.get("/health"), link.get("/metrics"));
        Some(ClientPort {
            health: health.unwrap_or_default(),
            metrics: metrics.unwrap_or_default(),
        })
    }

    async fn probe_peer(&self, url: &EtcdUrl, tls: &PeerTls) -> PeerPort {
        let Ok(connection) = etcd_peer_port::connect(url, &self.settings, false).await else {
            return connect_tcp(&url.address)
                .await
                .map_or(PeerPort::Unreachable, |_| PeerPort::Other);
        };
        if url.is_https()
            && let Err(error) = tls.verify_dialed(&connection.chain, url.host())
        {
            return PeerPort::Rejected(tls::describe(&error));
        }
        let response = etcd_peer_port::get(connection, url, "/members", String::new()).await;
        match response.filter(|it| it.cluster_id == Some(self.cluster_id)) {
            Some(it) => PeerPort::Etcd(serde_json::from_slice(&it.body).unwrap_or_default()),
            None => PeerPort::Other,
        }
    }

    /// The addresses in all peer URLs.
    async fn peer_addresses(&self) -> Vec<SocketAddr> {
        let mut lookups = Vec::new();
        for url in self.members.iter().flat_map(peer_urls) {
            lookups.push(timeout(TIMEOUT, async move { lookup(&url.address).await }));
        }
        join_all(lookups).await.into_iter().flatten().flatten().flatten().collect()
    }

    /// Whether a member runs, but not at its peer URLs. etcd tolerates that for one member.
    fn is_misregistered(&self, member: &EtcdMember, peer: &PeerPort, serves_clients: bool) -> bool {
        if member.id != self.member_id {
            return serves_clients && matches!(peer, PeerPort::Unreachable);
        }
        // A correct URL may be unreachable from the member itself, or until the member is ready.
        let mut flags = self.settings.members.iter().flat_map(|it| it.peer_address.split(','));
        let is_advertised = flags.any(|url| member.peer_urls.iter().any(|it| it == url));
        match peer {
            PeerPort::Unreachable => !is_advertised,
            PeerPort::Etcd(_) => self.local == LocalMember::Standby,
            PeerPort::Rejected(_) | PeerPort::Other => false,
        }
    }

    fn certificate_error(
        &self,
        member: &EtcdMember,
        peer: &PeerPort,
        tls: &PeerTls,
    ) -> Option<String> {
        let why = match peer {
            _ if member.id == self.member_id => {
                let error =
                    |url: &EtcdUrl| tls.verify_own(url.host()).err().filter(|_| url.is_https());
                // One usable URL is enough.
                let errors: Vec<_> = peer_urls(member).iter().map(error).collect::<Option<_>>()?;
                tls::describe(errors.first()?)
            }
            PeerPort::Rejected(why) => why.clone(),
            _ => return None,
        };
        Some(format!("Quicraft would reject {} as a peer: {why}", name_of(member)))
    }

    fn availability_warning(
        &self,
        member: &EtcdMember,
        peer: &PeerPort,
        serves_clients: bool,
    ) -> Option<String> {
        let name = name_of(member);
        match peer {
            _ if member.id == self.member_id || member.is_learner || serves_clients => None,
            PeerPort::Unreachable => Some(format!("{name} is unreachable, and was not checked")),
            PeerPort::Etcd(_) => Some(format!(
                "a standby cannot forward clients to {name} at {}, and is not ready unless it can \
                 use another member. If {name} has a leader, check its --advertise-client-urls, \
                 and that it accepts this member's server or peer certificate",
                sanitize_line(&member.client_urls.join(","))
            )),
            PeerPort::Rejected(_) | PeerPort::Other => None,
        }
    }

    fn certificate_user_warning(&self) -> Option<String> {
        let etcd = &self.settings.etcd;
        let has_users = self.has_auth && etcd.has_certificate_users && etcd.external.ca.is_some();
        has_users.then(|| {
            "a standby cannot forward clients that log in only with a certificate, and may be \
             unable to forward JSON clients: give them the endpoints of all members"
                .to_owned()
        })
    }

    /// Checks etcd's health, and that nodes with this member's limits can serve etcd's clients.
    fn check_clients(&self, ports: &[&ClientPort], findings: &mut Findings) {
        let is_unhealthy = ports.iter().all(|it| it.health.contains(r#""health":"false""#));
        if is_unhealthy && !ports.is_empty() && self.members.len() > 1 {
            findings.obstacles.push("etcd is unhealthy. Check `etcdctl alarm list`".to_owned());
        }
        let sum = |name| ports.iter().filter_map(|it| gauge(&it.metrics, name)).sum::<usize>();
        let connections = sum("process_open_fds");
        let streams = sum("etcd_debugging_mvcc_watch_stream_total");
        let watches = sum("etcd_debugging_mvcc_watcher_total");
        let needed = crate::api::etcd::client_bytes(connections, streams, watches);
        let limit = self.settings.memory.client_bytes(self.store_bytes);
        let quorum = self.members.iter().filter(|it| !it.is_learner).count() / 2 + 1;
        if needed > limit {
            // The counts are rounded, so that a standby does not log each change.
            let text = format!(
                "etcd's clients have about {} connections and {} watches, which exceed the {} that \
                 a node has for them. Raise the memory limit",
                rounded(connections),
                rounded(watches),
                human_bytes(limit as u64)
            );
            let Findings { obstacles, warnings } = findings;
            let list = if needed > limit * quorum { obstacles } else { warnings };
            list.push(text);
        }
        if connections > DescriptorBudget::current().shared_max() {
            findings.warnings.push(format!(
                "etcd's clients have about {} connections, which exceed one node's limit on open \
                 files. Raise ulimit -n (LimitNOFILE=)",
                rounded(connections)
            ));
        }
    }
}

pub(crate) fn name_of(member: &EtcdMember) -> String {
    if member.name.is_empty() {
        format!("{:x}", member.id)
    } else {
        sanitize_fragment(&member.name)
    }
}

pub(super) fn peer_urls(member: &EtcdMember) -> Vec<EtcdUrl> {
    member.peer_urls.iter().filter_map(|url| EtcdUrl::parse_flag(url).ok()).collect()
}

/// A member's client URLs, in which the host of its peer URL replaces a wildcard address.
pub(crate) fn client_urls(member: &EtcdMember) -> Vec<EtcdUrl> {
    let dialable = |url: &String| {
        let mut url = EtcdUrl::parse_flag(url).ok()?;
        if url.is_wildcard() {
            let peer = peer_urls(member).into_iter().next()?;
            url.address = format!("{}:{}", peer.address.rsplit_once(':')?.0, url.port());
        }
        Some(url)
    };
    member.client_urls.iter().filter_map(dialable).collect()
}

fn gauge(metrics: &str, name: &str) -> Option<usize> {
    let value = metrics.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(' '))?;
    Some(value.parse::<f64>().ok()?.min(u32::MAX.into()) as usize)
}

/// Rounds up to two significant digits.
fn rounded(count: usize) -> usize {
    count.next_multiple_of(10_usize.pow(count.max(10).ilog10() - 1))
}

const TIMEOUT: Duration = Duration::from_secs(3);

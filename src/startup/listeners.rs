//! Chooses the etcd and HTTP listeners that a node writes to `node.toml` on its first start.
//!
//! A new cluster serves HTTP on loopback, and a joining node adopts the listeners of the node that
//! admits it. A flag or variable takes precedence. If a chosen port is in use, for example by
//! another node on the same machine, the next free port is taken.

use std::io::{self, ErrorKind};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, TcpListener, ToSocketAddrs, UdpSocket};

use super::error::{Error, Result};
use crate::config::Config;
use crate::enrollment::Listeners;
use crate::proto::address::explain_bind;
use crate::server::{EtcdUrl, Settings, overlap, probe_address};

/// The listeners of a node that has no other node to adopt them from.
pub(super) fn of_new_cluster() -> Listeners {
    Listeners { http: Some((Ipv4Addr::LOCALHOST, 0).into()), ..Listeners::default() }
}

/// Returns the settings that give a node at `host` the same kinds of listeners as `model`. `ports`
/// are its client and peer listen addresses.
pub(super) fn adopt(
    model: &Listeners,
    given: &Config,
    host: &str,
    [client, peer]: [SocketAddr; 2],
) -> Vec<(&'static str, String)> {
    let Settings { etcd, http, .. } = &given.settings;
    // Enrollment uses the client port's number for TCP.
    let mut taken: Vec<u16> = [client].iter().chain(&http.listen).map(SocketAddr::port).collect();
    taken.extend(etcd.listen.iter().chain(&etcd.metrics_listen).map(EtcdUrl::port));
    let mut choose = |like: SocketAddr, first: u16| {
        let ip = ip_like(like.ip(), host, peer.ip());
        let is_free = |port: &u16| !taken.contains(port) && !is_in_use((ip, *port).into());
        let port = (first..=u16::MAX).find(is_free).unwrap_or(first);
        taken.push(port);
        SocketAddr::new(ip, port).to_string()
    };
    let mut keys = Vec::new();
    if let Some(like) = model.etcd.filter(|_| !given.is_given("etcd_listen")) {
        keys.push(("etcd_listen", choose(like, like.port())));
        keys.extend((model.etcd_tls != "mutual").then(|| ("etcd_tls", model.etcd_tls.clone())));
        keys.extend(model.etcd_insecure.then(|| ("etcd_insecure", true.to_string())));
    }
    if let Some(like) = model.http.filter(|_| !given.is_given("http_listen")) {
        // Derive the port from the peer port, which is unique even among stopped nodes.
        let derived = peer.port().checked_add(HTTP_PORT_OFFSET).unwrap_or(HTTP_PORT);
        let first = if like.ip().is_loopback() { derived } else { like.port() };
        keys.push(("http_listen", choose(like, first)));
        keys.extend(model.http_tls.then(|| ("http_tls", true.to_string())));
    }
    keys.retain(|(key, _)| !given.is_given(key));
    keys
}

/// This machine's counterpart of another node's listen IP. It is never more widely reachable.
fn ip_like(model: IpAddr, host: &str, peer: IpAddr) -> IpAddr {
    let own = [peer, listen_ip(host)].into_iter().find(IpAddr::is_loopback);
    let loopback = own.unwrap_or(Ipv4Addr::LOCALHOST.into());
    if model.is_unspecified() {
        return if model.is_ipv6() { listen_ip(host) } else { single_family_ip(host) };
    }
    if model.is_loopback() {
        return loopback;
    }
    let mut resolved = (host, 0).to_socket_addrs().into_iter().flatten();
    resolved.find(|addr| TcpListener::bind(addr).is_ok()).map_or(loopback, |addr| addr.ip())
}

/// Returns the IP on which a node reachable at `host` listens for its peers and native clients.
/// `[::]` accepts IPv4 too, so it is used whenever other machines may resolve `host` to IPv6.
pub fn listen_ip(host: &str) -> IpAddr {
    let ip = single_family_ip(host);
    // Many systems resolve their own name to loopback, which hides the addresses in the DNS.
    let mut found = (host, 0).to_socket_addrs().into_iter().flatten();
    let may_be_ipv6 = found.any(|address| address.is_ipv6() || address.ip().is_loopback());
    if ip.is_unspecified() && may_be_ipv6 && UdpSocket::bind((Ipv6Addr::UNSPECIFIED, 0)).is_ok() {
        return Ipv6Addr::UNSPECIFIED.into();
    }
    ip
}

/// Returns the wildcard address of the family of `host`, preferring IPv4, or `host` itself if it is
/// a loopback address, so that several nodes can share one machine.
fn single_family_ip(host: &str) -> IpAddr {
    if let Some(ip) = host.parse::<IpAddr>().ok().filter(IpAddr::is_loopback) {
        return ip;
    }
    let mut found = (host, 0).to_socket_addrs().ok().into_iter().flatten().peekable();
    if found.peek().is_some() && found.all(|address| address.is_ipv6()) {
        Ipv6Addr::UNSPECIFIED.into()
    } else {
        Ipv4Addr::UNSPECIFIED.into()
    }
}

/// The address from which this machine would connect to `peer`. Nothing is sent.
pub(crate) fn source_ip(peer: SocketAddr) -> io::Result<IpAddr> {
    let any: IpAddr =
        if peer.is_ipv4() { Ipv4Addr::UNSPECIFIED.into() } else { Ipv6Addr::UNSPECIFIED.into() };
    let socket = UdpSocket::bind((any, 0))?;
    socket.connect(peer)?;
    Ok(socket.local_addr()?.ip())
}

fn is_in_use(address: SocketAddr) -> bool {
    TcpListener::bind(address).is_err_and(|error| error.kind() == ErrorKind::AddrInUse)
}

/// Checks that the etcd and HTTP ports in the settings can be bound, once the process with the
/// `running` settings has exited.
pub(super) fn check_free(settings: &Settings, running: &[&Settings]) -> Result {
    let occupied = running.iter().flat_map(|it| tcp_addresses(it).unwrap_or_default());
    let occupied: Vec<_> = occupied.map(|(_, address)| address).collect();
    let addresses = tcp_addresses(settings)?;
    for &(key, address) in &addresses {
        let invalid = |why| Error::Invalid(format!("cannot open {key} {address}: {why}"));
        let conflicts = |it: &&(&str, SocketAddr)| it.0 != key && overlap(it.1, address);
        if let Some((other, _)) = addresses.iter().find(conflicts) {
            return Err(invalid(format!("{other} has the same port")));
        }
        let bound = TcpListener::bind(probe_address(address, &occupied));
        bound.map_err(|error| invalid(explain_bind(&error)))?;
    }
    Ok(())
}

/// The TCP listen addresses, each with the name of its setting.
fn tcp_addresses(
    Settings { etcd, http, .. }: &Settings,
) -> Result<Vec<(&'static str, SocketAddr)>> {
    let mut addresses = Vec::from_iter(http.listen.map(|address| ("http_listen", address)));
    for (key, urls) in
        [("etcd_listen", &etcd.listen), ("etcd_metrics_listen", &etcd.metrics_listen)]
    {
        for url in urls.iter().filter(|url| url.socket_path().is_none()) {
            addresses
                .push((key, url.resolve().map_err(|error| Error::Invalid(error.to_string()))?));
        }
    }
    Ok(addresses)
}

/// The distance from the peer port to the HTTP port, as in `quicraft cluster`.
const HTTP_PORT_OFFSET: u16 = 100;
const HTTP_PORT: u16 = 7201;

#[cfg(test)]
mod tests {
    use super::*;

    fn adopted(model: &Listeners, flags: &[(&'static str, &str)], peer: u16) -> Vec<String> {
        let flags: Vec<_> = flags.iter().map(|(key, text)| (*key, (*text).to_owned())).collect();
        let given = Config::load(None, |_| None, &flags, None).unwrap();
        let ports = [1, peer].map(|port| (Ipv4Addr::LOCALHOST, port).into());
        let keys = adopt(model, &given, "127.0.0.1", ports).into_iter();
        keys.map(|(key, value)| format!("{key}={value}")).collect()
    }

    #[test]
    fn a_port_that_is_in_use_is_skipped() {
        let other = TcpListener::bind("127.0.0.1:0").unwrap();
        let used = other.local_addr().unwrap().port();
        let [http] = &adopted(&of_new_cluster(), &[], used - HTTP_PORT_OFFSET)[..] else {
            panic!()
        };
        let port = http.strip_prefix("http_listen=127.0.0.1:").unwrap();
        assert!(port.parse::<u16>().unwrap() > used, "{http}");
    }

    #[test]
    fn flags_take_precedence_and_a_tls_mode_is_adopted_only_with_its_listener() {
        let etcd = Some("127.0.0.9:2379".parse().unwrap());
        let model = Listeners { etcd, etcd_tls: "off".to_owned(), ..of_new_cluster() };
        let keys = adopted(&model, &[("http_listen", "off")], 7101);
        assert!(keys[0].starts_with("etcd_listen=127.0.0.1:") && keys[1..] == ["etcd_tls=off"]);
        let flags = [("http_listen", "off"), ("etcd_listen", "0.0.0.0:2379")];
        assert_eq!(adopted(&model, &flags, 7101), [""; 0]);
    }

    #[test]
    fn an_adopted_listener_is_never_more_widely_reachable() {
        let wildcard = IpAddr::from(Ipv4Addr::UNSPECIFIED);
        let like = |model: &str, host| ip_like(model.parse().unwrap(), host, wildcard).to_string();
        assert_eq!(like("0.0.0.0", "10.0.0.2"), "0.0.0.0");
        assert_eq!(like("0.0.0.0", "localhost"), "0.0.0.0");
        assert_eq!(like("127.0.0.1", "10.0.0.2"), "127.0.0.1");
        assert_eq!(like("10.0.0.1", "127.0.0.2"), "127.0.0.2");
    }
}

//! Validation of names and of `HOST:PORT` addresses that nodes must be able to dial.
//!
//! Every member address is checked here when it is first accepted, whether it comes from the
//! configuration, an operator, a joining node or a member's own announcement.

use std::convert::Infallible;
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, SocketAddrV6};

use super::limits::CONTACT_BYTES_MAX;

/// Why an address cannot be dialed. The message is printed after the address.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Undialable {
    /// No port, or an invalid one.
    #[error("it needs a port from 1 to 65535, as in 10.0.0.1:7101")]
    Port,
    /// The host is neither an IP address nor a valid host name.
    #[error(
        "its host is not a host name, an IPv4 address or a bracketed IPv6 address, as in \
         [2001:db8::1]:7101"
    )]
    Host,
    /// `0.0.0.0` or `::`.
    #[error("it is a wildcard address, which is valid only for listening")]
    Unspecified,
    /// A multicast or broadcast address.
    #[error("it is a multicast or broadcast address")]
    Group,
    /// A link-local IPv6 address without a scope ID.
    #[error("it is link-local and needs an interface index, as in [fe80::1%2]:7101")]
    Scope,
    /// The address exceeds the length limit.
    #[error("it is longer than {CONTACT_BYTES_MAX} bytes")]
    Long,
}

/// Checks that `address` has the form `HOST:PORT` and can be dialed.
///
/// # Errors
/// [`Undialable`] describes what is wrong with the address.
pub fn check_address(address: &str) -> Result<(), Undialable> {
    if address.len() > CONTACT_BYTES_MAX {
        return Err(Undialable::Long);
    }
    let (host, port) = address.rsplit_once(':').ok_or(Undialable::Port)?;
    // Accept only the canonical spelling of a port, because addresses are compared as text.
    let is_port = |number: u16| number != 0 && number.to_string() == port;
    if !port.parse().is_ok_and(is_port) {
        return Err(Undialable::Port);
    }
    if host.starts_with('[') {
        let address: SocketAddrV6 = address.parse().map_err(|_| Undialable::Host)?;
        let is_local = address.ip().is_unicast_link_local() && address.scope_id() == 0;
        return if is_local { Err(Undialable::Scope) } else { check_ip((*address.ip()).into()) };
    }
    match host.parse::<Ipv4Addr>() {
        Ok(ip) => check_ip(ip.into()),
        Err(_) if is_host_name(host) => Ok(()),
        Err(_) => Err(Undialable::Host),
    }
}

/// The host of a `HOST:PORT` address, without the brackets of an IPv6 address.
pub fn host_of(address: &str) -> &str {
    address.rsplit_once(':').map_or(address, |(host, _)| host).trim_matches(['[', ']'])
}

/// Parses a `--host` argument, in which the brackets of an IPv6 address are optional.
pub fn parse_host(host: &str) -> Result<String, Infallible> {
    let inner = host.strip_prefix('[').and_then(|rest| rest.strip_suffix(']'));
    Ok(inner.filter(|ip| ip.parse::<Ipv6Addr>().is_ok()).unwrap_or(host).to_owned())
}

/// Whether the host of a `HOST:PORT` address is `localhost` or a loopback IP address.
pub fn is_loopback(address: &str) -> bool {
    let host = host_of(address);
    host == "localhost" || host.parse().is_ok_and(|ip: IpAddr| ip.is_loopback())
}

/// The `HOST:PORT` of an `http://` or `https://` URL.
pub fn url_address(url: &str) -> Option<&str> {
    url.strip_prefix("http://").or_else(|| url.strip_prefix("https://"))
}

/// Whether this is a comma-separated list of URLs at which a member can be reached.
pub fn are_peer_urls(list: &str) -> bool {
    const URLS_MAX: usize = 16;
    let is_valid = |url| url_address(url).is_some_and(|address| check_address(address).is_ok());
    list.split(',').count() <= URLS_MAX && list.split(',').all(is_valid)
}

/// Explains why a listen address cannot be bound.
pub fn explain_bind(error: &io::Error) -> String {
    if error.kind() != io::ErrorKind::AddrNotAvailable {
        return error.to_string();
    }
    "this machine does not have that IP address: restore the address, or set the current one (see \
     `quicraft manual membership.md#change-a-nodes-address`)"
        .to_owned()
}

/// Checks an address that a name resolved to.
///
/// # Errors
/// As [`check_address`].
pub fn check_resolved(address: SocketAddr) -> Result<(), Undialable> {
    if address.port() == 0 { Err(Undialable::Port) } else { check_ip(address.ip()) }
}

fn check_ip(ip: IpAddr) -> Result<(), Undialable> {
    let ip = ip.to_canonical();
    // All of 0.0.0.0/8 means "this network" (RFC 1122, 3.2.1.3).
    let is_unspecified = match ip {
        IpAddr::V4(ip) => ip.octets()[0] == 0,
        IpAddr::V6(ip) => ip.is_unspecified(),
    };
    let is_group = ip.is_multicast() || ip == IpAddr::V4(Ipv4Addr::BROADCAST);
    match (is_unspecified, is_group) {
        (true, _) => Err(Undialable::Unspecified),
        (_, true) => Err(Undialable::Group),
        (false, false) => Ok(()),
    }
}

/// Whether `name` is valid for a cluster, node or client. Such names appear in certificates, file
/// names and logs.
pub fn is_name(name: &str) -> bool {
    const NAME_BYTES_MAX: usize = 32;
    (1..=NAME_BYTES_MAX).contains(&name.len())
        && name.bytes().all(|b| matches!(b, b'a'..=b'z' | b'0'..=b'9' | b'-'))
        && !name.starts_with('-')
        && !name.ends_with('-')
}

/// Whether `host` is a valid host name (RFC 1123, 2.1). Underscores are allowed, because many
/// private names contain them.
pub fn is_host_name(host: &str) -> bool {
    const NAME_BYTES_MAX: usize = 253;
    const LABEL_BYTES_MAX: usize = 63;
    let name = host.strip_suffix('.').unwrap_or(host);
    let is_label = |label: &str| {
        (1..=LABEL_BYTES_MAX).contains(&label.len())
            && label.bytes().all(|b| b.is_ascii_alphanumeric() || matches!(b, b'-' | b'_'))
            && !label.starts_with('-')
            && !label.ends_with('-')
    };
    // Resolvers interpret "0", "127.1" and "0x7f.1" as IPv4 addresses.
    let last = name.rsplit('.').next().unwrap_or_default();
    let is_number = last.bytes().all(|b| b.is_ascii_digit()) || last.starts_with("0x");
    name.len() <= NAME_BYTES_MAX && name.split('.').all(is_label) && !is_number
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn undialable_addresses_are_rejected() {
        for good in [
            "127.0.0.1:7001",
            "[::1]:7001",
            "[fe80::1%2]:7001",
            "localhost:1",
            "node-1.example.org.:65535",
            "my_node:7001",
            "3com.example:7001",
        ] {
            assert_eq!(check_address(good), Ok(()), "{good}");
        }
        let long_label = format!("{}:1", "a".repeat(64));
        let long = format!("{}:1", "a.".repeat(200));
        use Undialable::*;
        for (bad, why) in [
            ("", Port),
            ("n1", Port),
            ("n1:", Port),
            ("n1:0", Port),
            ("n1:+1", Port),
            ("n1:01", Port),
            ("n1:65536", Port),
            (":7001", Host),
            ("::1:7001", Host),
            ("[::1:7001", Host),
            ("[n1]:7001", Host),
            ("http://n1:7001", Host),
            ("n1/x:7001", Host),
            ("a b:7001", Host),
            ("n1\n:7001", Host),
            ("-n1:7001", Host),
            ("n..1:7001", Host),
            ("n\u{e4}:7001", Host),
            ("0:7001", Host),
            ("127.1:7001", Host),
            ("1.2.3.256:7001", Host),
            ("0x7f000001:7001", Host),
            (&long_label, Host),
            ("0.0.0.0:7001", Unspecified),
            ("[::]:7001", Unspecified),
            ("[0:0::0]:7001", Unspecified),
            ("[::ffff:0.0.0.0]:7001", Unspecified),
            ("224.0.0.1:7001", Group),
            ("255.255.255.255:7001", Group),
            ("[ff02::1]:7001", Group),
            ("[fe80::1]:7001", Scope),
            (&long, Long),
        ] {
            assert_eq!(check_address(bad), Err(why), "{bad:?}");
        }
    }
}

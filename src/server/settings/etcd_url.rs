//! The listen and advertised addresses of the etcd port: `HOST:PORT`, optionally with a scheme, or
//! the URL of a Unix socket.

use std::fmt;
use std::io;
use std::net::{SocketAddr, ToSocketAddrs};
use std::path::Path;

use crate::proto::address::{Undialable, check_address, host_of, is_host_name};

/// One entry of `etcd_listen`, `etcd_advertise` or `etcd_metrics_listen`, or a URL in etcd's flags.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct EtcdUrl {
    /// Whether the scheme is `https` or `unixs`; `None` without a scheme.
    pub is_tls: Option<bool>,
    /// `HOST:PORT` as it was given, or a Unix socket's URL. The host may be a wildcard address.
    pub address: String,
}

impl EtcdUrl {
    /// Parses `HOST:PORT`, or a URL as [`EtcdUrl::parse_client_flag`] does.
    pub fn parse(text: &str) -> Option<EtcdUrl> {
        let (is_tls, address) = match text.split_once("://") {
            Some(("http", address)) => (Some(false), address),
            Some(("https", address)) => (Some(true), address),
            Some(_) | None => (None, text),
        };
        if matches!(check_address(address), Ok(()) | Err(Undialable::Unspecified)) {
            return Some(EtcdUrl { is_tls, address: address.to_owned() });
        }
        EtcdUrl::parse_client_flag(text).ok().filter(|url| url.port() == 0)
    }

    /// Like [`EtcdUrl::parse_flag`], and also accepts `unix://PATH` and `unixs://PATH`.
    ///
    /// # Errors
    /// Why the URL is invalid.
    pub fn parse_client_flag(text: &str) -> Result<EtcdUrl, String> {
        let socket = EtcdUrl { is_tls: Some(text.starts_with("unixs")), address: text.to_owned() };
        if socket.socket_path().is_some() { Ok(socket) } else { EtcdUrl::parse_flag(text) }
    }

    /// Parses a URL in one of etcd's flags, which needs a scheme and may have port 0.
    ///
    /// # Errors
    /// Why the URL is invalid.
    pub fn parse_flag(text: &str) -> Result<EtcdUrl, String> {
        let text = text.trim();
        let (is_tls, address) = match text.split_once("://") {
            Some((scheme, address)) if scheme.eq_ignore_ascii_case("http") => (false, address),
            Some((scheme, address)) if scheme.eq_ignore_ascii_case("https") => (true, address),
            _ if text.starts_with("unix:") || text.starts_with("unixs:") => {
                return Err(format!("{text:?}: Unix sockets need a path, and serve only clients"));
            }
            _ => return Err(format!("{text:?} does not start with http:// or https://")),
        };
        let is_port = |port: &str| !port.starts_with('+') && port.parse::<u16>().is_ok();
        let is_named = address
            .rsplit_once(':')
            .is_some_and(|(host, port)| is_host_name(host) && is_port(port));
        if is_named || address.parse::<SocketAddr>().is_ok() {
            Ok(EtcdUrl { is_tls: Some(is_tls), address: address.to_owned() })
        } else {
            Err(format!("{text:?} needs a host, a port and no path, as in http://10.0.0.1:2379"))
        }
    }

    /// The path, if this is the URL of a Unix socket.
    pub fn socket_path(&self) -> Option<&Path> {
        let (scheme, rest) = self.address.split_once(':')?;
        let path = rest.strip_prefix("//").or(rest.starts_with('/').then_some(rest))?;
        let is_valid = !path.is_empty() && !path.contains(char::is_control);
        (matches!(scheme, "unix" | "unixs") && is_valid).then(|| Path::new(path))
    }

    pub fn is_https(&self) -> bool {
        self.is_tls == Some(true)
    }

    /// The host, without the brackets of an IPv6 address.
    pub fn host(&self) -> &str {
        if self.socket_path().is_some() { "localhost" } else { host_of(&self.address) }
    }

    /// The address, if its host is an IP address.
    pub fn socket_address(&self) -> Option<SocketAddr> {
        self.address.parse().ok()
    }

    /// The port; 0 for a Unix socket, or if the system chooses it.
    pub fn port(&self) -> u16 {
        let parts = self.address.rsplit_once(':').filter(|_| self.socket_path().is_none());
        parts.and_then(|(_, port)| port.parse().ok()).unwrap_or(0)
    }

    pub fn is_wildcard(&self) -> bool {
        check_address(&self.address) == Err(Undialable::Unspecified)
    }

    /// Whether only this machine can reach a listener at this address.
    pub fn is_loopback(&self) -> bool {
        self.host().eq_ignore_ascii_case("localhost")
            || self.socket_address().is_some_and(|address| address.ip().is_loopback())
    }

    /// The address to bind. As in etcd, a host name stands for its first IPv4 address, if it has
    /// one.
    ///
    /// # Errors
    /// If the host name cannot be resolved.
    pub fn resolve(&self) -> io::Result<SocketAddr> {
        // The name may resolve later, so report the error that makes systemd restart the node.
        let failed = |why: String| {
            let text = format!("cannot resolve the listen address {}: {why}", self.address);
            io::Error::new(io::ErrorKind::AddrNotAvailable, text)
        };
        let found = self.address.to_socket_addrs().map_err(|error| failed(error.to_string()))?;
        let usable = found.filter(|address| address.ip().is_loopback() || !self.is_loopback());
        usable.min_by_key(SocketAddr::is_ipv6).ok_or_else(|| failed("no usable address".to_owned()))
    }
}

impl fmt::Display for EtcdUrl {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let is_tls = self.is_tls.filter(|_| self.socket_path().is_none());
        let scheme = is_tls.map_or("", |is_tls| if is_tls { "https://" } else { "http://" });
        write!(f, "{scheme}{}", self.address)
    }
}

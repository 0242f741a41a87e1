//! The listen and advertised addresses of the etcd port: `HOST:PORT`, optionally with a scheme.

use std::fmt;
use std::io;
use std::net::{SocketAddr, ToSocketAddrs};

use crate::proto::address::{Undialable, check_address, host_of};

/// One entry of `etcd_listen`, `etcd_advertise` or `etcd_metrics_listen`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct EtcdUrl {
    /// Whether the scheme is `https`; `None` without a scheme.
    pub is_tls: Option<bool>,
    /// `HOST:PORT`, as it was given. The host may be a wildcard address.
    pub address: String,
}

impl EtcdUrl {
    /// Parses `HOST:PORT`, `http://HOST:PORT` or `https://HOST:PORT`.
    pub fn parse(text: &str) -> Option<EtcdUrl> {
        let (is_tls, address) = match text.split_once("://") {
            None => (None, text),
            Some(("http", address)) => (Some(false), address),
            Some(("https", address)) => (Some(true), address),
            Some(_) => return None,
        };
        let is_valid = matches!(check_address(address), Ok(()) | Err(Undialable::Unspecified));
        is_valid.then(|| EtcdUrl { is_tls, address: address.to_owned() })
    }

    /// The address, if its host is an IP address.
    pub fn socket_address(&self) -> Option<SocketAddr> {
        self.address.parse().ok()
    }

    pub fn port(&self) -> u16 {
        self.address.rsplit_once(':').and_then(|(_, port)| port.parse().ok()).unwrap_or(0)
    }

    pub fn is_wildcard(&self) -> bool {
        check_address(&self.address) == Err(Undialable::Unspecified)
    }

    /// Whether only this machine can reach a listener at this address.
    pub fn is_loopback(&self) -> bool {
        host_of(&self.address).eq_ignore_ascii_case("localhost")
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
        let scheme = self.is_tls.map_or("", |is_tls| if is_tls { "https://" } else { "http://" });
        write!(f, "{scheme}{}", self.address)
    }
}

//! The URLs in etcd's flags.

use std::fmt;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::str::FromStr;

use crate::proto::address::{host_of, is_host_name};

/// `http://HOST:PORT` or `https://HOST:PORT`. It is displayed as it was given.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Url {
    pub(super) is_tls: bool,
    /// `HOST:PORT`. The host may be a wildcard address, and the port may be 0.
    pub(super) address: String,
}

impl Url {
    /// The host, without the brackets of an IPv6 address.
    pub(super) fn host(&self) -> &str {
        host_of(&self.address)
    }

    pub(super) fn port(&self) -> u16 {
        self.address.rsplit_once(':').and_then(|(_, port)| port.parse().ok()).unwrap_or(0)
    }

    /// The address to bind, or `None` if the host is a name other than `localhost`.
    pub(super) fn socket_address(&self) -> Option<SocketAddr> {
        match self.host() {
            "localhost" => Some((IpAddr::from(Ipv4Addr::LOCALHOST), self.port()).into()),
            _ => self.address.parse().ok(),
        }
    }
}

impl FromStr for Url {
    type Err = String;

    fn from_str(text: &str) -> Result<Url, String> {
        let text = text.trim();
        let (is_tls, address) = match text.split_once("://") {
            Some((scheme, address)) if scheme.eq_ignore_ascii_case("http") => (false, address),
            Some((scheme, address)) if scheme.eq_ignore_ascii_case("https") => (true, address),
            _ if text.starts_with("unix:") || text.starts_with("unixs:") => {
                return Err(format!("{text:?}: Unix sockets are not supported; use a TCP port"));
            }
            _ => return Err(format!("{text:?} does not start with http:// or https://")),
        };
        let is_port = |port: &str| !port.starts_with('+') && port.parse::<u16>().is_ok();
        let is_named = address
            .rsplit_once(':')
            .is_some_and(|(host, port)| is_host_name(host) && is_port(port));
        if is_named || address.parse::<SocketAddr>().is_ok() {
            Ok(Url { is_tls, address: address.to_owned() })
        } else {
            Err(format!("{text:?} needs a host, a port and no path, as in http://10.0.0.1:2379"))
        }
    }
}

impl fmt::Display for Url {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}://{}", if self.is_tls { "https" } else { "http" }, self.address)
    }
}

//! Compares a node's listen addresses with the addresses in its member list.
//!
//! A mismatch never prevents a start, because a proxy may forward between the two addresses, and
//! the list of an existing cluster may be outdated. Host names are not resolved.

use std::net::{IpAddr, SocketAddr};

use super::Config;
use crate::proto::address::{host_of, is_loopback};

impl Config {
    /// Whether the node listens for peers on loopback, although no member has such an address.
    pub(crate) fn is_isolated(&self) -> bool {
        let members = &self.settings.members;
        self.settings.peer_listen.ip().is_loopback()
            && members.len() > 1
            && members.iter().all(|member| is_external_ip(&member.peer_address))
    }

    pub(super) fn address_warnings(&self) -> Vec<String> {
        let settings = &self.settings;
        let has_remote = settings.members.iter().any(|member| !is_loopback(&member.peer_address));
        let mut warnings = Vec::new();
        for (member, origin) in settings.members.iter().zip(&self.member_origins) {
            let is_own = member.name == settings.name;
            for (key, listen, address) in [
                ("peer_listen", Some(settings.peer_listen), &member.peer_address),
                ("client_listen", settings.client_listen, &member.client_address),
            ] {
                let listen = listen.filter(|_| is_own);
                warnings.extend(listen.and_then(|listen| self.mismatch(key, listen, address)));
                // `--host localhost` generates a wildcard listener.
                let is_exposed = listen.is_some_and(|listen| !listen.ip().is_loopback())
                    && host_of(address) != "localhost";
                if is_loopback(address) && (has_remote || is_exposed) {
                    warnings.push(format!(
                        "{origin}: other machines cannot reach {} at the loopback address \
                         {address}; put the address of its machine in [[members]]",
                        member.name
                    ));
                }
            }
        }
        warnings
    }

    /// Explains why traffic to this node's `advertised` address does not arrive at `listen`.
    fn mismatch(&self, key: &str, listen: SocketAddr, advertised: &str) -> Option<String> {
        let (_, port) = advertised.rsplit_once(':')?;
        let is_ipv6 = advertised.starts_with('[');
        let any = if is_ipv6 { "[::]" } else { "0.0.0.0" };
        let advice = if listen.ip().is_loopback() && !is_loopback(advertised) {
            format!("other machines cannot reach a loopback address, so use \"{any}:{port}\"")
        } else if is_ipv6 && listen.is_ipv4() {
            format!("to accept IPv6, use \"{any}:{port}\"")
        } else if port != listen.port().to_string() {
            "use the same port in both, unless it is forwarded".to_owned()
        } else {
            return None;
        };
        let (origin, name) = (self.origin(key), &self.settings.name);
        Some(format!(
            "{origin}: {key} is {listen}, but [[members]] lists {name} at {advertised}; {advice}"
        ))
    }
}

fn is_external_ip(address: &str) -> bool {
    host_of(address).parse().is_ok_and(|ip: IpAddr| !ip.is_loopback())
}

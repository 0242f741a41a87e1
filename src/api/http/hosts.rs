//! Validates the `Host` header, to prevent DNS rebinding.
//!
//! A malicious site can point its own domain at this machine's address, and the browser then lets
//! the site read the responses. Such a request still has the site's domain in `Host`, so it is
//! rejected.

use std::net::{Ipv4Addr, Ipv6Addr};

use http::Request;
use http::header::HOST;

/// Whether the request addresses this node by IP address or by one of its own host names. A request
/// without a host is accepted: only browsers are vulnerable, and they always send one.
pub(super) fn are_allowed<B>(request: &Request<B>, is_own: impl Fn(&str) -> bool) -> bool {
    let headers = request.headers().get_all(HOST).iter();
    let in_headers = headers.map(|host| host.to_str().unwrap_or(INVALID_HOST));
    let in_path = request.uri().authority().map(|authority| authority.as_str());
    in_headers.chain(in_path).all(|host| is_allowed(host, &is_own))
}

fn is_allowed(host: &str, is_own: impl Fn(&str) -> bool) -> bool {
    if let Some(rest) = host.strip_prefix('[') {
        return rest.split_once(']').is_some_and(|(ip, _)| ip.parse::<Ipv6Addr>().is_ok());
    }
    let name = host.split_once(':').map_or(host, |(name, _)| name).to_ascii_lowercase();
    let name = name.strip_suffix('.').unwrap_or(&name);
    name == "localhost" || name.parse::<Ipv4Addr>().is_ok() || is_own(name)
}

/// Replaces a `Host` value that is not valid text; matches no host name.
const INVALID_HOST: &str = "";

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_ip_addresses_and_own_host_names_are_allowed() {
        let is_own = |name: &str| ["n1.example"].contains(&name);
        for host in [
            "127.0.0.1",
            "127.0.0.1:7201",
            "[::1]:7201",
            "[fd00::7]",
            "localhost",
            "LOCALHOST.:80",
            "n1.example:7201",
            "N1.Example.",
        ] {
            assert!(is_allowed(host, is_own), "{host}");
        }
        for host in [
            "evil.example",
            "evil.example:7201",
            "127.0.0.1.evil.example",
            "localhost.evil.example",
            "n1.example.evil",
            "[::1",
            "[evil]:1",
            "",
            "user@n1.example",
        ] {
            assert!(!is_allowed(host, is_own), "{host}");
        }
        let are_allowed = |uri: &str, hosts: &[&str]| {
            let request = Request::get(uri);
            let request = hosts.iter().fold(request, |request, host| request.header(HOST, *host));
            are_allowed(&request.body(()).unwrap(), is_own)
        };
        assert!(are_allowed("/livez", &[]), "HTTP/1.0 probes send no Host header");
        assert!(are_allowed("/livez", &["localhost"]));
        assert!(!are_allowed("http://evil.example/livez", &["localhost"]));
        assert!(!are_allowed("/livez", &["localhost", "evil.example"]));
    }
}

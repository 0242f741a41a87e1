//! etcd's `--cors` and `--host-whitelist`, which decide what web pages may use the port.

use http::header::{
    ACCESS_CONTROL_ALLOW_HEADERS, ACCESS_CONTROL_ALLOW_METHODS, ACCESS_CONTROL_ALLOW_ORIGIN, HOST,
    ORIGIN, VARY,
};
use http::uri::Authority;
use http::{HeaderMap, HeaderValue, Request, Response, StatusCode};
use tonic::body::Body;

use crate::api::http::full;
use crate::proto::UPGRADE_PATH;
use crate::server::EtcdPort;

/// The response to a request without TLS whose host is not in the whitelist. Like gRPC, the native
/// protocol is exempt, because browsers cannot use it.
pub(super) fn reject_host(port: &EtcdPort, request: &Request<Body>) -> Option<Response<Body>> {
    if port.host_whitelist.is_empty() || request.uri().path() == UPGRADE_PATH {
        return None;
    }
    let in_header = || Authority::try_from(request.headers().get(HOST)?.as_bytes()).ok();
    let authority = request.uri().authority().cloned().or_else(in_header);
    let host = authority.as_ref().map_or("", |it| it.host().trim_matches(['[', ']']));
    let text = "unknown host name: use TLS, or add the name to --host-whitelist\n";
    (!is_listed(&port.host_whitelist, host))
        .then(|| full(StatusCode::MISDIRECTED_REQUEST, "text/plain", text).map(Body::new))
}

/// Removes and returns an allowed origin. The gateway rejects a request that still has an origin.
pub(super) fn take_origin(port: &EtcdPort, headers: &mut HeaderMap) -> Option<HeaderValue> {
    let origin = headers.get(ORIGIN)?.to_str().ok()?;
    if is_listed(&port.cors_origins, origin) { headers.remove(ORIGIN) } else { None }
}

/// Lets the pages of `origin` read a response.
pub(super) fn allow_origin(origin: HeaderValue, headers: &mut HeaderMap) {
    headers.insert(ACCESS_CONTROL_ALLOW_ORIGIN, origin);
    for (name, value) in [
        (ACCESS_CONTROL_ALLOW_METHODS, "GET, POST, OPTIONS"),
        (ACCESS_CONTROL_ALLOW_HEADERS, "accept, authorization, content-type"),
        (VARY, "origin"),
    ] {
        headers.append(name, HeaderValue::from_static(value));
    }
}

fn is_listed(list: &[String], name: &str) -> bool {
    list.iter().any(|item| item == "*" || item.eq_ignore_ascii_case(name))
}

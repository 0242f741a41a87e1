//! Checks whether a node could start, without starting it.

use std::net::SocketAddr;

use crate::server::settings::setup::{load_credentials, needs_renewal, open_options};
use crate::server::{Error, Settings};
use crate::tls::External;
use crate::{node, quic, wal};

/// Checks each startup precondition without changing anything, and returns one result for each.
/// `planned` is the result for a data directory that the start would not simply open. `running` has
/// the settings of a process that would restart, whose lock and ports are no obstacle.
pub fn check<E: From<Error>>(
    settings: &Settings,
    planned: Option<Result<String, E>>,
    running: &[&Settings],
) -> Vec<Result<String, E>> {
    if needs_renewal(settings) {
        let found = Ok("the certificate is not valid now, and is renewed at startup".to_owned());
        return [found].into_iter().chain(planned).chain(ports(settings, running)).collect();
    }
    let credentials = match load_credentials(settings) {
        Ok(credentials) => credentials,
        // The data directory cannot be verified without the identity in the certificates.
        Err(error) => {
            return [Err(error.into())]
                .into_iter()
                .chain(planned.filter(Result::is_err))
                .chain(ports(settings, running))
                .collect();
        }
    };
    let mut results = vec![Ok(with_warnings(
        &format!("certificates of {}", credentials.identity()),
        credentials.ignored_authorities(),
    ))];
    let external = &settings.etcd.external;
    if external.paths().next().is_some() {
        let loaded = External::load(external).map_err(|error| Error::from(error).into());
        results
            .push(loaded.map(|_| {
                with_warnings("TLS files of the etcd port", &settings.unusable_issuers())
            }));
    }
    // A running node asks only whether it could restart, which a rejected chain does not prevent.
    if running.is_empty() {
        let rejected = settings.rejected_chains().into_iter();
        results.extend(rejected.map(|error| Err(Error::from(error).into())));
    }
    let data = settings.data.display();
    let check_data = if running.is_empty() { node::check } else { node::check_without_lock };
    let checked = open_options(settings, &credentials)
        .and_then(|options| Ok(check_data(&options)?))
        .map(|()| format!("data directory {data}"));
    if let Err(Error::Data(node::Error::Log(wal::Error::Locked { .. }))) = checked {
        results.push(Ok(format!(
            "data directory {data} (in use by a running node, as are the ports)"
        )));
        return results;
    }
    results.push(planned.unwrap_or_else(|| Ok(checked?)));
    results.extend(ports(settings, running));
    results
}

fn with_warnings(result: &str, warnings: &[String]) -> String {
    warnings.iter().fold(result.to_owned(), |text, warning| format!("{text}\nwarning: {warning}"))
}

fn ports<E: From<Error>>(settings: &Settings, running: &[&Settings]) -> Vec<Result<String, E>> {
    let occupied: Vec<_> = running.iter().flat_map(|it| it.quic_addresses()).collect();
    let check = |addr| {
        // Only a start reports a small buffer.
        let bound = quic::bind(probe_address(addr, &occupied), running.is_empty());
        let with_port = |error| match error {
            quic::Error::Bind { source, .. } => quic::Error::Bind { addr, source },
            error => error,
        };
        Ok(bound.map(|_| format!("port {addr}")).map_err(with_port).map_err(Error::from)?)
    };
    settings.quic_addresses().map(check).collect()
}

/// The address to bind in order to test `wanted`: any port of its IP address, if the node itself
/// has `occupied` the port.
pub fn probe_address(wanted: SocketAddr, occupied: &[SocketAddr]) -> SocketAddr {
    let is_occupied = occupied.iter().any(|own| overlap(*own, wanted));
    SocketAddr::new(wanted.ip(), if is_occupied { 0 } else { wanted.port() })
}

/// Whether two listen addresses cannot both be bound.
pub fn overlap(one: SocketAddr, other: SocketAddr) -> bool {
    let has_wildcard = one.ip().is_unspecified() || other.ip().is_unspecified();
    one.port() != 0 && one.port() == other.port() && (has_wildcard || one.ip() == other.ip())
}

//! Checks whether a node could start, without starting it.

use crate::server::settings::setup::{load_credentials, needs_renewal, open_options};
use crate::server::{Error, Settings};
use crate::tls::External;
use crate::{node, quic, wal};

/// Checks each startup precondition without changing anything, and returns one result for each. If
/// `must_exist` is set, a missing data directory is an error.
pub fn check(settings: &Settings, must_exist: bool) -> Vec<Result<String, Error>> {
    if needs_renewal(settings) {
        let found = Ok("the certificate is not valid now, and is renewed at startup".to_owned());
        return [found].into_iter().chain(ports(settings)).collect();
    }
    let credentials = match load_credentials(settings) {
        Ok(credentials) => credentials,
        // The data directory cannot be verified without the identity in the certificates.
        Err(error) => return [Err(error)].into_iter().chain(ports(settings)).collect(),
    };
    let mut results = vec![Ok(format!("certificates of {}", credentials.identity()))];
    let external = &settings.etcd.external;
    if external.paths().next().is_some() {
        let loaded = External::load(external).map_err(Error::from);
        results.push(loaded.map(|_| "TLS files of the etcd port".to_owned()));
    }
    let data = settings.data.display();
    let checked = if must_exist {
        open_options(settings, &credentials)
            .and_then(|options| Ok(node::check(&options)?))
            .map(|()| format!("data directory {data}"))
    } else {
        let state = |exists| if exists { "already exists" } else { "not created yet" };
        node::holds_data(&crate::disk::OsDisk, &settings.data)
            .map(|exists| format!("data directory {data} ({})", state(exists)))
            .map_err(Error::from)
    };
    if let Err(Error::Data(node::Error::Log(wal::Error::Locked { .. }))) = checked {
        results.push(Ok(format!(
            "data directory {data} (in use by a running node, as are the ports)"
        )));
        return results;
    }
    results.push(checked);
    results.extend(ports(settings));
    results
}

fn ports(settings: &Settings) -> impl Iterator<Item = Result<String, Error>> {
    settings
        .quic_addresses()
        .map(|addr| Ok(quic::bind(addr, true).map(|_| format!("port {addr}"))?))
}

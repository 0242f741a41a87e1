//! Checks whether a node could start, without starting it.

use crate::server::settings::setup::{load_credentials, needs_renewal, open_options};
use crate::server::{Error, Settings};
use crate::tls::External;
use crate::{node, quic, wal};

/// Checks each startup precondition without changing anything, and returns one result for each.
/// `planned` is the result for a data directory that the start would not simply open.
pub fn check<E: From<Error>>(
    settings: &Settings,
    planned: Option<Result<String, E>>,
) -> Vec<Result<String, E>> {
    if needs_renewal(settings) {
        let found = Ok("the certificate is not valid now, and is renewed at startup".to_owned());
        return [found].into_iter().chain(planned).chain(ports(settings)).collect();
    }
    let credentials = match load_credentials(settings) {
        Ok(credentials) => credentials,
        // The data directory cannot be verified without the identity in the certificates.
        Err(error) => {
            return [Err(error.into())]
                .into_iter()
                .chain(planned.filter(Result::is_err))
                .chain(ports(settings))
                .collect();
        }
    };
    let mut results = vec![Ok(format!("certificates of {}", credentials.identity()))];
    let external = &settings.etcd.external;
    if external.paths().next().is_some() {
        let loaded = External::load(external).map_err(|error| Error::from(error).into());
        results.push(loaded.map(|_| "TLS files of the etcd port".to_owned()));
    }
    let data = settings.data.display();
    let checked = open_options(settings, &credentials)
        .and_then(|options| Ok(node::check(&options)?))
        .map(|()| format!("data directory {data}"));
    if let Err(Error::Data(node::Error::Log(wal::Error::Locked { .. }))) = checked {
        results.push(Ok(format!(
            "data directory {data} (in use by a running node, as are the ports)"
        )));
        return results;
    }
    results.push(planned.unwrap_or_else(|| Ok(checked?)));
    results.extend(ports(settings));
    results
}

fn ports<E: From<Error>>(settings: &Settings) -> impl Iterator<Item = Result<String, E>> {
    settings.quic_addresses().map(|addr| {
        Ok(quic::bind(addr, true).map(|_| format!("port {addr}")).map_err(Error::from)?)
    })
}

//! Bootstraps the cluster that etcd's flags describe.

use std::sync::Arc;

use super::options::Options;
use crate::cli::console::{Failure, Result};
use crate::config::Config;
use crate::server::{self, Overview, Settings};

/// Completes the settings in `keys` with those of the member.
pub(super) fn config(options: &Options, mut keys: Vec<(&'static str, String)>) -> Result<Config> {
    if options.is_existing || options.initial_cluster.len() > 1 {
        return Err(Failure::usage("only a single member is supported"));
    }
    keys.push(("name", options.name.clone()));
    keys.extend(
        options.listen_peer_urls[0].socket_address().map(|it| ("peer_listen", it.to_string())),
    );
    Ok(Config::load(None, |_| None, &keys, None)?)
}

/// Creates the data directory on the first start.
pub(super) async fn prepare_data(_: &Options, settings: &Settings, _: &Arc<Overview>) -> Result {
    match server::init(settings) {
        Ok(()) | Err(server::Error::Data(crate::node::Error::NotEmpty(_))) => Ok(()),
        Err(error) => Err(error.into()),
    }
}

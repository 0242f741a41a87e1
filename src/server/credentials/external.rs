//! Finds certificate files that load, but with which connections would be rejected.
//!
//! A start only warns about them, because the rest of the node may still be needed. The checks that
//! precede an upgrade or a takeover report them while the cluster is still available.

use rustls::Side;

use crate::server::settings::{ExternalFiles, PeerFiles, Settings};
use crate::tls::{External, ExternalError};

impl Settings {
    /// A warning for each entry of an external CA file that cannot issue certificates.
    pub fn unusable_issuers(&self) -> Vec<String> {
        let peers = self.verified_peers().map(|it| (&it.server, &[Side::Client, Side::Server][..]));
        let mut warnings = Vec::new();
        for (files, sides) in [(&self.etcd.external, &[Side::Client][..])].into_iter().chain(peers)
        {
            for warning in reload(files).iter().flat_map(|it| it.unusable_issuers(sides)) {
                if !warnings.contains(&warning) {
                    warnings.push(warning);
                }
            }
        }
        warnings
    }

    /// Why clients or peers that trust this node's CA files would reject its own certificates.
    pub fn rejected_chains(&self) -> Vec<ExternalError> {
        let etcd = reload(&self.etcd.external);
        let mut results: Vec<_> =
            etcd.iter().map(|it| it.check_chain_of(it, Side::Server)).collect();
        if let Some(files) = self.verified_peers()
            && let Some(server) = reload(&files.server)
        {
            let client = files.client.as_ref().and_then(reload);
            results.push(server.check_chain_of(&server, Side::Server));
            results.push(server.check_chain_of(client.as_ref().unwrap_or(&server), Side::Client));
        }
        let mut errors: Vec<_> = results.into_iter().filter_map(Result::err).collect();
        errors.dedup();
        errors
    }

    pub(crate) fn verified_peers(&self) -> Option<&PeerFiles> {
        self.etcd_member.as_ref()?.peer_files.as_ref().filter(|it| it.verifies_peers)
    }
}

/// Returns `None` if a file cannot be read twice, as a pipe cannot, or fails the start anyway.
fn reload(files: &ExternalFiles) -> Option<External> {
    if files.paths().all(|path| path.is_file()) { External::load(files).ok() } else { None }
}

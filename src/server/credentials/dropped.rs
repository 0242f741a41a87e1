//! Keeps a restored cluster from trusting a CA that its predecessor had dropped.

use std::collections::BTreeSet;
use std::path::Path;

use crate::pki;
use crate::server::settings::setup::load_credentials;
use crate::server::{Error, Settings};
use crate::store::ClusterMetadata;

/// Checks the CA files in `dir` before any certificate is issued with them.
///
/// # Errors
/// [`Error::DroppedCa`], or if the files are unreadable.
pub fn check_ca_not_dropped(dir: &Path, restored: &ClusterMetadata) -> Result<(), Error> {
    let dropped = restored.dropped_authorities();
    match &pki::issuing_authorities(dir)?[..] {
        all @ [id, ..] if all.iter().all(|id| dropped.contains(id)) => {
            Err(Error::DroppedCa { dir: dir.to_owned(), id: id.clone() })
        }
        _ => Ok(()),
    }
}

/// Removes the dropped CAs from the `ca.crt` of each node, and returns their IDs.
///
/// # Errors
/// [`Error::DroppedCa`] if one has issued a node's certificate, or if the files are unusable.
pub fn distrust_dropped_cas(
    nodes: &[Settings],
    restored: &ClusterMetadata,
) -> Result<BTreeSet<String>, Error> {
    let dropped = restored.dropped_authorities();
    let mut removed = BTreeSet::new();
    for node in nodes.iter().filter(|_| !dropped.is_empty()) {
        let trusted = pki::trusted(&load_credentials(node)?);
        for authority in trusted.into_iter().filter(|it| dropped.contains(&it.id)) {
            if authority.is_own {
                return Err(Error::DroppedCa { dir: node.certs.clone(), id: authority.id });
            }
            pki::distrust(&node.certs, &node.name, &authority.id)?;
            removed.insert(authority.id);
        }
    }
    Ok(removed)
}

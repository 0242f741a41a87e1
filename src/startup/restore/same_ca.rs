//! Checks a member that is restored with the certificates of the backup's own cluster.
//!
//! Clients trust such a member, so it must not become a second cluster by accident.

use std::path::Path;

use crate::pki;
use crate::proto::users::revocation_of;
use crate::server::{self, Settings};
use crate::startup::error::{Error, Result};
use crate::startup::native_peers::has_leader;
use crate::store::snapshot::Preview;

/// Fails if the node has the CA of the backup in `file`, and cannot form one new cluster with the
/// other members. Removes the CAs that the old cluster had dropped.
pub(super) async fn check(settings: &Settings, backup: &Preview, file: &Path) -> Result {
    let credentials = server::load_credentials(settings)?;
    if backup.cluster != pki::cluster_id(&credentials.identity().cluster) {
        return Ok(());
    }
    check_no_quorum(settings).await?;
    let Settings { name, certs, members, .. } = settings;
    if members.len() == 1 && (pki::has_signer(certs) || backup.last_member_id > 1) {
        let command = format!("quicraft node --new --restore {}", file.display());
        return Err(Error::Refused(format!(
            "the configuration lists only {name}, so each restored machine would become a separate \
             cluster. Run `{command}` on one machine, which prints how to add the other nodes, or \
             list all members in node.toml"
        )));
    }
    let owner = credentials.identity().owner();
    let revocation = revocation_of(&backup.metadata.enrollment.revocations, &owner);
    if revocation.is_some_and(|it| it.covers(credentials.certificate().earliest_issue_ms())) {
        return Err(Error::Refused(format!(
            "the backup's cluster has revoked this certificate of {name}: run `quicraft cert renew \
             {name}` on the machine that has ca.key, and copy the new certificate to this node"
        )));
    }
    server::distrust_dropped_cas(std::slice::from_ref(settings), &backup.metadata)?;
    Ok(())
}

/// Fails if another member of this node's cluster has a leader.
pub(super) async fn check_no_quorum(settings: &Settings) -> Result {
    if !has_leader(settings).await {
        return Ok(());
    }
    Err(Error::Refused(
        "refusing to restore, because this node's cluster is running and has a quorum. If this \
         node has lost its data, run `quicraft node --rejoin`. To replace the cluster, stop all of \
         its nodes first; to restore a separate cluster, use an empty directory"
            .to_owned(),
    ))
}

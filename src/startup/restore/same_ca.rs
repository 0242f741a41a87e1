//! Checks a member that is restored with the certificates of the backup's own cluster.
//!
//! Clients trust such a member, so it must not become a second cluster by accident.

use std::collections::BTreeSet;
use std::time::Duration;

use super::members::BackupMembers;
use crate::client::Error as ClientError;
use crate::pki;
use crate::proto::address::{check_address, host_of};
use crate::proto::users::revocation_of;
use crate::server::{self, Member, Settings};
use crate::startup::error::{Error, Result};
use crate::startup::local_member::other_endpoints;
use crate::startup::native_peers::probe;
use crate::store::snapshot::Preview;

/// Fails if the node has the CA of the backup, and cannot form one new cluster with the other
/// `initial` members. Removes the CAs that the old cluster had dropped.
pub(super) async fn check(
    settings: &Settings,
    initial: &[Member],
    backup: &Preview,
    saved: &BackupMembers,
) -> Result {
    let credentials = server::load_credentials(settings)?;
    if backup.cluster != pki::cluster_id(&credentials.identity().cluster) {
        return Ok(());
    }
    check_stopped(settings, saved).await?;
    let name = &settings.name;
    if let [only] = initial
        && has_had_peers(settings, only, backup, saved)
    {
        return Err(Error::Refused(format!(
            "the configuration lists only {name}, which would become a separate cluster: {}. For \
             other members, see `quicraft manual restore.md#restore-onto-other-members`",
            saved.advice(name)
        )));
    }
    check_not_revoked(settings, backup)?;
    server::distrust_dropped_cas(std::slice::from_ref(settings), &backup.metadata)?;
    Ok(())
}

/// Fails if the restored state has revoked the node's certificate.
pub(super) fn check_not_revoked(settings: &Settings, backup: &Preview) -> Result {
    let credentials = server::load_credentials(settings)?;
    if backup.cluster != pki::cluster_id(&credentials.identity().cluster) {
        return Ok(());
    }
    let name = &settings.name;
    let owner = credentials.identity().owner();
    let revocation = revocation_of(&backup.metadata.enrollment.revocations, &owner);
    if revocation.is_some_and(|it| it.covers(credentials.certificate().earliest_issue_ms())) {
        // Unlike `cert renew`, this command needs no copy of the node's old certificate.
        let own = server::own_member(settings)?;
        let hosts = BTreeSet::from([&own.client_address, &own.peer_address].map(|it| host_of(it)));
        let hosts = Vec::from_iter(hosts).join(" --host ");
        return Err(Error::Refused(format!(
            "the backup's cluster or a successor has revoked this certificate of {name}: run \
             `quicraft cert node {name} --host {hosts} --overwrite` on the machine that has \
             ca.key, and copy {name}.crt and {name}.key to {name}"
        )));
    }
    Ok(())
}

/// Whether a node that lists only itself may be one of several nodes that are being restored. A
/// node that joined after the backup has an intermediate CA, or an ID with which it could not have
/// bootstrapped alone.
fn has_had_peers(
    settings: &Settings,
    own: &Member,
    backup: &Preview,
    saved: &BackupMembers,
) -> bool {
    let is_sole_voter = saved.voters.len() == 1 && saved.voter(&own.name).is_some();
    let may_have_joined = pki::has_signer(&settings.certs) || own.id != 1;
    !is_sole_voter && (may_have_joined || backup.membership.last_id > 1)
}

/// Fails if this node's cluster has a quorum, or has been restored without this node.
pub(super) async fn check_stopped(settings: &Settings, saved: &BackupMembers) -> Result {
    let name = &settings.name;
    let endpoints = peer_endpoints(settings, saved)?;
    if endpoints.is_empty() {
        return Ok(());
    }
    let members = match probe(settings, endpoints).await {
        Ok(client) => {
            let members = client.with_timeout(QUORUM_TIMEOUT).current_members().await;
            let members = members.map_err(|error| client.detail(error));
            client.close().await;
            members
        }
        Err(error) => Err(error),
    };
    let add = format!("To add {name}, see `quicraft manual restore.md#add-the-remaining-nodes`");
    let state = match members {
        Ok(members) => match members.iter().find(|member| member.name != *name) {
            Some(peer) if members.iter().any(|member| member.name == *name) => format!(
                "has a quorum. If {name} has lost its data, run `quicraft node --join {} --rejoin`",
                peer.client_address
            ),
            Some(_) | None => format!("has a quorum. {add}"),
        },
        Err(error) if error.is_revoked() => format!("has revoked the certificate of {name}. {add}"),
        Err(it) if matches!(it.error, ClientError::OtherCluster { .. }) => {
            format!("has split: {it}")
        }
        Err(_) => return Ok(()),
    };
    Err(Error::Refused(format!(
        "refusing to restore {name}, because its cluster is running and {state}. To replace the \
         cluster, stop all of its nodes first"
    )))
}

/// The client addresses of the node's peers. The backup's members are its peers only if it is one
/// of them, because a rehearsal on other addresses may run next to the original cluster.
fn peer_endpoints(settings: &Settings, saved: &BackupMembers) -> Result<Vec<String>> {
    let own = server::own_member(settings)?;
    let mut endpoints = other_endpoints(settings);
    if saved.voter(&own.name).is_some_and(|voter| voter.peer_address == own.peer_address) {
        let peers = saved.voters.iter().filter(|voter| voter.name != own.name);
        endpoints.extend(peers.map(|peer| peer.client_address.clone()));
    }
    endpoints.retain(|endpoint| check_address(endpoint).is_ok());
    endpoints.sort();
    endpoints.dedup();
    Ok(endpoints)
}

/// How long running nodes have to confirm a quorum, which may need an election.
const QUORUM_TIMEOUT: Duration = Duration::from_secs(5);

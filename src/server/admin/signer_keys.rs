//! Tracks which nodes have the intermediate CA's key, so that revoking one demands a CA rotation.
//!
//! A member records that it has the key. A removed node cannot write, so it reports in a hello that
//! it has deleted the key, and the member that rejects that hello records it. A node without a
//! record, such as one that was removed before the upgrade, counts as a holder if any node is one.

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use tokio::time::{Instant, sleep};

use crate::pki;
use crate::proto::client::Refusal;
use crate::proto::command::Op;
use crate::proto::level::SIGNER_KEYS;
use crate::proto::report::RevokedKeyHolder;
use crate::proto::users::{MetadataOp, SignerKeyEvent};
use crate::server::{Caller, Service};
use crate::task;

/// Records that this node has the key in `certs`, again after each CA rotation. Runs until dropped.
pub(crate) async fn run(service: Arc<Service>, certs: PathBuf) {
    loop {
        let (credentials, certs) = (service.credentials(), certs.clone());
        let has_key = task::spawn_blocking(move || pki::has_signer(&certs)).await.unwrap_or(false);
        service.monitoring.has_signer_key.store(has_key, Ordering::Relaxed);
        if has_key && let Some(authority) = own_authority(&service) {
            let _ = service.monitoring.outage.subscribe().wait_for(Option::is_none).await;
            while !record(&service, &service.name(), SignerKeyEvent::Held(authority.clone())).await
            {
                service.pulse.sleep(RETRY_INTERVAL).await;
            }
        }
        service.keyring.changed(&credentials).await;
    }
}

/// Records the report of a removed node that it does not have the key.
pub(crate) async fn record_absence(service: Arc<Service>, node: String) {
    let until = Instant::now() + ABSENCE_TIMEOUT;
    let is_due = || removed_holders(&service).contains(&node) && Instant::now() < until;
    // The removal may be followed by an election, and by a rise of the feature level.
    while is_due() && !record(&service, &node, SignerKeyEvent::Absent).await {
        sleep(RETRY_INTERVAL).await;
    }
}

/// Records that an administrator revokes a node, if that node may have the key.
///
/// # Errors
/// If there is no quorum.
pub(super) async fn record_revocation(
    service: &Service,
    caller: &Caller,
    node: &str,
) -> Result<(), Refusal> {
    let until = Instant::now() + TIMEOUT;
    service.catch_up(&service.registrar(), until).await?;
    let Some(authority) = authority_held_by(service, node) else { return Ok(()) };
    let event = SignerKeyEvent::Revoked(authority);
    let op = Op::Users(MetadataOp::RecordSignerKey { node: node.to_owned(), event });
    match service.apply(caller, &op, until).await {
        // The revocation must also work during a rolling upgrade.
        Ok(_) | Err(Refusal::LevelTooLow { .. }) => Ok(()),
        Err(refusal) => Err(refusal),
    }
}

/// Returns whether the cluster has recorded that the node holds or lacks the key.
async fn record(service: &Service, node: &str, event: SignerKeyEvent) -> bool {
    let held = if let SignerKeyEvent::Held(authority) = &event { Some(authority) } else { None };
    let known = service.metadata().and_then(|it| it.signer_keys.holders.get(node).cloned());
    if known.is_some_and(|known| known.as_ref() == held) {
        return true;
    }
    let op = Op::Users(MetadataOp::RecordSignerKey { node: node.to_owned(), event });
    service.can_write() && service.status().level >= SIGNER_KEYS && service.write_own(&op).await
}

/// The removed nodes that may still have the key of a trusted intermediate CA.
pub(crate) fn removed_holders(service: &Service) -> Vec<String> {
    let mut removed = service.membership.fenced_names();
    removed.retain(|node| authority_held_by(service, node).is_some());
    removed
}

/// The revoked nodes that may still have the key of a trusted intermediate CA.
pub(crate) fn revoked_holders(service: &Service) -> Vec<RevokedKeyHolder> {
    let keys = service.metadata().map(|it| Arc::clone(&it.signer_keys)).unwrap_or_default();
    if keys.revoked.is_empty() {
        return Vec::new();
    }
    let trusted = pki::trusted(&service.credentials());
    let holders = keys.revoked.iter().filter_map(|(name, id)| {
        let authority = trusted.iter().find(|it| it.id == *id)?;
        Some(RevokedKeyHolder { name: name.clone(), is_ca_replaced: !authority.is_own })
    });
    holders.collect()
}

/// The trusted CA for which a node may have the key of an intermediate CA.
fn authority_held_by(service: &Service, node: &str) -> Option<String> {
    let metadata = service.metadata()?;
    let holders = &metadata.signer_keys.holders;
    if let Some(recorded) = holders.get(node) {
        return recorded.clone().filter(|id| service.credentials().authority_ids().contains(id));
    }
    let own = own_authority(service)?;
    let is_held = service.monitoring.has_signer_key.load(Ordering::Relaxed)
        || holders.values().flatten().any(|id| *id == own);
    is_held.then_some(own)
}

/// The ID of the CA to which this node's certificate chains.
fn own_authority(service: &Service) -> Option<String> {
    let trusted = pki::trusted(&service.credentials());
    trusted.into_iter().find(|authority| authority.is_own).map(|authority| authority.id)
}

const RETRY_INTERVAL: Duration = Duration::from_millis(250);
const TIMEOUT: Duration = Duration::from_secs(5);
/// How long a member tries to record the report of a removed node.
const ABSENCE_TIMEOUT: Duration = Duration::from_secs(30);

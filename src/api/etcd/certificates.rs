//! Identifies a client on the etcd port by its verified certificate, and detects when that
//! certificate stops being valid.
//!
//! A certificate that the cluster has issued keeps its name and role. Any other certificate comes
//! from an external CA: its client gets `etcd_role`, under a name that the cluster never issues, so
//! it shares no sessions, quotas or revocations with a node or another client.

use std::future::pending;
use std::sync::Arc;
use std::time::Duration;

use rustls::pki_types::{CertificateDer, UnixTime};
use tokio::sync::SetOnce;
use tokio::time::{Instant, sleep};

use crate::lock::Mutex;
use crate::pki::{Identity, Problem, Role};
use crate::quic::{self, Keyring};
use crate::server::{Caller, CertificateUse, EtcdPort, Service};
use crate::tls::{self, CertificateInvalid, External, ExternalKeyring};

/// The rules for client certificates on the etcd port.
pub(super) struct ClientCertificates {
    keyring: Keyring,
    external: Arc<ExternalKeyring>,
    /// The content of the external files, and when it was read. Open connections share it.
    recent: Mutex<(Instant, Arc<External>)>,
    has_external_files: bool,
    role: Role,
    has_users: bool,
}

impl ClientCertificates {
    pub(super) fn new(
        etcd: &EtcdPort,
        keyring: Keyring,
        external: Arc<ExternalKeyring>,
    ) -> ClientCertificates {
        ClientCertificates {
            keyring,
            recent: Mutex::new((Instant::now(), external.current())),
            external,
            has_external_files: etcd.external.ca.is_some() || etcd.external.crl.is_some(),
            role: etcd.role,
            has_users: etcd.has_certificate_users,
        }
    }

    /// The caller for a connection whose handshake has verified `chain`.
    ///
    /// # Errors
    /// If the chain is empty, or the cluster's certificate identifies no node or client.
    pub(super) fn caller(
        &self,
        service: &Service,
        chain: &[CertificateDer<'_>],
    ) -> Result<Caller, Problem> {
        let (mut caller, user) = match tls::certificate(chain) {
            Ok(certificate) => {
                let caller = service.certified_caller(certificate)?;
                let name = caller.identity.name().to_owned();
                (caller, Some(name))
            }
            Err(problem) => {
                let name = tls::common_name(chain.first().ok_or(problem)?);
                let credentials = self.keyring.current();
                let cluster = &credentials.identity().cluster;
                let identity =
                    Identity::external(cluster, name.as_deref().unwrap_or(""), self.role);
                let mut caller = service.caller(identity);
                caller.common_name = name.as_deref().map(Arc::from);
                (caller, name)
            }
        };
        caller.certificate_user = user.filter(|_| self.has_users).map(Arc::from);
        Ok(caller)
    }

    /// Completes, with the reason, when the client with `chain` loses access. Sets `closing`
    /// shortly before, if the client may be able to resume its watches with a newer certificate.
    pub(super) async fn invalidated(
        &self,
        service: &Service,
        chain: &[CertificateDer<'_>],
        in_use: &CertificateUse,
        closing: &SetOnce<()>,
    ) -> String {
        let by_cluster = async {
            tokio::select! {
                reason = quic::chain_invalidated(chain, &self.keyring) => return reason,
                () = in_use.superseded() => {}
            }
            let reason = Box::pin(self.renewal_invalidated(service, chain)).await;
            if !matches!(reason, CertificateInvalid::Revoked { .. }) {
                let _ = closing.set(());
                sleep(PROGRESS_GRACE).await;
            }
            reason
        };
        tokio::select! {
            reason = by_cluster => reason.to_string(),
            reason = self.externally_invalidated(chain) => reason,
        }
    }

    /// Like [`quic::chain_invalidated`], for a certificate that the cluster has renewed. A renewal
    /// certifies the same key, so the expiry applies only once the client has stopped renewing.
    async fn renewal_invalidated(
        &self,
        service: &Service,
        chain: &[CertificateDer<'_>],
    ) -> CertificateInvalid {
        let authority = self.keyring.current().authority_of(chain);
        let reason = quic::chain_invalidated(chain, &self.keyring).await;
        let CertificateInvalid::Expired { name, .. } = reason.clone() else { return reason };
        let Ok(certificate) = tls::certificate(chain) else { return reason };
        let Ok(identity) = certificate.identity() else { return reason };
        let mut latest = certificate.serial.clone();
        let serials: Vec<_> = chain.iter().filter_map(|it| tls::serial_and_validity(it)).collect();
        loop {
            let current = self.keyring.current();
            if current.trust.has_revoked(&certificate)
                || serials.iter().any(|(serial, _)| current.lists_serial(serial))
            {
                return CertificateInvalid::Revoked { name };
            }
            if authority.as_ref().is_none_or(|id| !current.authority_ids().contains(id)) {
                return CertificateInvalid::Untrusted { name };
            }
            if !follow_renewals(service, identity.name(), &mut latest) {
                return reason;
            }
            tokio::select! {
                () = sleep(POLL_INTERVAL) => {}
                () = self.keyring.changed(&current) => {}
            }
        }
    }

    /// Verifies `chain` again whenever the external files change. As in etcd, the validity period
    /// applies only to the handshake, because the node cannot know of an external CA's renewals.
    async fn externally_invalidated(&self, chain: &[CertificateDer<'_>]) -> String {
        let Some((leaf, issuers)) = chain.split_first().filter(|_| self.has_external_files) else {
            return pending().await;
        };
        let opened = UnixTime::now();
        // The files may have changed during the handshake, so nothing counts as verified yet.
        let mut verified: Option<Arc<External>> = None;
        loop {
            sleep(POLL_INTERVAL).await;
            let current = self.recent();
            if verified.as_ref().is_some_and(|files| Arc::ptr_eq(files, &current)) {
                continue;
            }
            if let Err(error) = current.verify_client(leaf, issuers, opened) {
                let name = tls::common_name(leaf).unwrap_or_default();
                return format!("the client {name:?} is rejected: {}", tls::describe(&error));
            }
            verified = Some(current);
        }
    }

    /// The external files as of at most one poll interval ago.
    fn recent(&self) -> Arc<External> {
        let mut recent = self.recent.lock();
        if recent.0.elapsed() >= POLL_INTERVAL {
            *recent = (Instant::now(), self.external.current());
        }
        Arc::clone(&recent.1)
    }
}

/// Advances `serial` to its latest renewal, and returns whether that certificate is valid.
fn follow_renewals(service: &Service, client: &str, serial: &mut String) -> bool {
    // A node without metadata serves no data.
    let Some(metadata) = service.metadata() else { return true };
    let Some(latest) = metadata.certificates.latest_renewal(client, serial) else { return false };
    serial.clone_from(&latest.serial);
    latest.expires_ms / 1000 >= UnixTime::now().as_secs()
        && !service.credentials().lists_serial(serial)
}

/// How long watches have to report their progress before their connection is closed.
const PROGRESS_GRACE: Duration = Duration::from_millis(250);
/// How often an open connection checks the external files, or the renewals of its certificate.
const POLL_INTERVAL: Duration = Duration::from_secs(2);

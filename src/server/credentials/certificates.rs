//! Reloads the node's certificates when their files change or on SIGHUP, and closes connections
//! that use revoked ones. A node with the intermediate CA's key renews its own certificate.
//!
//! If the new files are unusable, the old certificates stay in use. The reason is logged once, and
//! is reported until the files are corrected, because the node would not survive a restart.

use std::sync::Arc;
use std::time::{Duration, SystemTime};

use quinn::Endpoint;
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::watch;
use tokio::time::{Instant, MissedTickBehavior, interval};

use crate::lock::Mutex;
use crate::pki::{Authority, Certificate, Credentials, Stamp, has_signer, node_dns_name};
use crate::proto::audit::AuditQuota;
use crate::proto::client::CertificateStatus;
use crate::proto::mode::Mode;
use crate::proto::users::Revocations;
use crate::quic::{self, Keyring, PortKind};
use crate::server::settings::setup::{load_credentials, needs_renewal, renew};
use crate::server::{Action, Auditor, Error, Settings};
use crate::task::{self, Boxed};
use crate::text::counted;
use crate::unix_time::{unix_ms, unix_time};

/// Watches the certificate files for changes. `seen` is their state when `keyring` was loaded.
pub(crate) fn watch(
    settings: &Settings,
    keyring: Keyring,
    seen: Stamp,
    endpoints: Vec<(PortKind, Endpoint)>,
    revocations: watch::Receiver<Arc<Revocations>>,
    auditor: Arc<Auditor>,
    reported_error: Arc<Mutex<Option<String>>>,
) -> Boxed<'static, ()> {
    let mut watcher = CertificateWatcher {
        settings: Arc::new(settings.clone()),
        keyring,
        endpoints,
        revocations,
        auditor,
        seen,
        changing: None,
        last_error: None,
        has_untrusted_signer: false,
        reported_error,
        next_retry: Instant::now(),
        next_renewal: Instant::now(),
    };
    // Apply revocations before the first client connects.
    watcher.revoke();
    Box::pin(watcher.run())
}

struct CertificateWatcher {
    settings: Arc<Settings>,
    keyring: Keyring,
    endpoints: Vec<(PortKind, Endpoint)>,
    revocations: watch::Receiver<Arc<Revocations>>,
    auditor: Arc<Auditor>,
    /// State of the certificate files when they were last read, whether or not they were usable.
    seen: Stamp,
    /// State of the files if the last poll saw a change. A write may still be in progress.
    changing: Option<Stamp>,
    /// The reload error that was logged last.
    last_error: Option<String>,
    /// Whether the intermediate CA belongs to a CA that has been dropped.
    has_untrusted_signer: bool,
    /// Why the node could not rejoin the cluster with its files, for its health report.
    reported_error: Arc<Mutex<Option<String>>>,
    /// When unusable files are read again. A certificate may only be not valid yet.
    next_retry: Instant,
    /// Earliest time for the next renewal attempt.
    next_renewal: Instant,
}

impl CertificateWatcher {
    async fn run(mut self) {
        let mut hangups = signal(SignalKind::hangup()).ok();
        let mut ticker = interval(POLL_INTERVAL);
        ticker.set_missed_tick_behavior(MissedTickBehavior::Delay);
        warn(&self.keyring.current());
        self.check_signer().await;
        loop {
            tokio::select! {
                _ = ticker.tick() => {
                    let found = Stamp::of(&self.settings.certs, &self.settings.name);
                    if found == self.seen {
                        self.changing = None;
                        self.maybe_retry().await;
                        self.renew().await;
                    } else if self.changing.as_ref() == Some(&found) {
                        self.reload().await;
                    } else {
                        self.changing = Some(found);
                    }
                }
                Ok(()) = self.revocations.changed() => self.revoke(),
                Some(()) = async { hangups.as_mut()?.recv().await } => {
                    tracing::info!("received SIGHUP; reloading certificates");
                    self.last_error = None;
                    self.reload().await;
                }
            }
            self.report();
        }
    }

    fn report(&self) {
        let revocation = self.revocation().filter(|_| self.last_error.is_none());
        let signer_error = self.has_untrusted_signer.then(|| UNTRUSTED_SIGNER.to_owned());
        let error = self.last_error.clone().or(revocation.clone()).or(signer_error);
        let previous = std::mem::replace(&mut *self.reported_error.lock(), error);
        if let Some(why) = revocation.filter(|why| previous.as_ref() != Some(why)) {
            tracing::warn!("the other nodes reject this node, because {why}");
        }
    }

    async fn maybe_retry(&mut self) {
        if self.last_error.is_some() && Instant::now() >= self.next_retry {
            self.reload().await;
        } else if self.has_untrusted_signer {
            self.check_signer().await;
        }
    }

    async fn check_signer(&mut self) {
        let settings = Arc::clone(&self.settings);
        let is_untrusted = task::spawn_blocking(move || {
            settings.mode() == Mode::Native
                && Authority::load_signer(&settings.certs)
                    .is_ok_and(|it| it.check_trusted().is_err())
        });
        self.has_untrusted_signer = is_untrusted.await.unwrap_or(false);
    }

    /// The advice for a node that has started with a revoked certificate.
    fn revocation(&self) -> Option<String> {
        let current = self.keyring.current();
        let is_revoked = self.settings.mode() == Mode::Native
            && current.trust.has_revoked(current.certificate());
        is_revoked.then(|| format!("the cluster has revoked its certificate: {}", self.advice()))
    }

    /// How to give this node working files, even if a CA rotation has removed the operator's copy.
    fn advice(&self) -> String {
        let Settings { name, certs, .. } = &*self.settings;
        let current = self.keyring.current();
        let implicit = node_dns_name(&current.identity().cluster, name);
        let hosts = current.certificate().hosts.iter().filter(|host| **host != implicit);
        let flags: String = hosts.map(|host| format!(" --host {host}")).collect();
        format!(
            "run `quicraft cert node {name}{flags} --overwrite` where ca.key is stored, and copy \
             ca.crt, {name}.crt and {name}.key to {}",
            certs.display()
        )
    }

    /// Renews the node's certificate when due, if the intermediate CA's key is available. A later
    /// poll picks up the new file.
    async fn renew(&mut self) {
        let current = self.keyring.current();
        let certs = &self.settings.certs;
        let is_due = current.certificate().renewal_in().is_zero();
        if !is_due || Instant::now() < self.next_renewal || !has_signer(certs) {
            return;
        }
        self.next_renewal = Instant::now() + current.certificate().renewal_retry_delay();
        let settings = Arc::clone(&self.settings);
        match task::spawn_blocking(move || renew(&settings, Some(current.certificate()))).await {
            Ok(Ok(path)) => {
                tracing::info!("renewed {}", path.display());
                let own = format!("node {}", self.settings.name);
                self.auditor
                    .record_own(&Action::new(AuditQuota::Credential, "cert.renew", own), None);
                // If the clock was wrong, the new certificate needs renewal once it is corrected.
                self.next_renewal = self.next_renewal.min(Instant::now() + RENEWAL_PAUSE);
            }
            Ok(Err(error)) => tracing::warn!("cannot renew the certificate: {error}"),
            Err(_) => {}
        }
    }

    /// Reloads the certificate files, or logs once why they are unusable.
    async fn reload(&mut self) {
        self.seen = Stamp::of(&self.settings.certs, &self.settings.name);
        self.changing = None;
        self.next_retry = Instant::now() + RETRY_INTERVAL;
        let settings = Arc::clone(&self.settings);
        let current = self.keyring.current();
        // Disk I/O must not block the node's thread.
        let loaded = task::spawn_blocking(move || {
            if needs_renewal(&settings) {
                let path = renew(&settings, Some(current.certificate()))?;
                tracing::info!(
                    "replaced {}, which had expired, was not yet valid, or did not match its key",
                    path.display()
                );
            }
            load_credentials(&settings)
        });
        let Ok(loaded) = loaded.await else { return };
        match loaded.map_err(|error| error.to_string()).and_then(|new| self.apply(new)) {
            Ok(()) => self.last_error = None,
            Err(why) if self.last_error.as_ref() == Some(&why) => {}
            Err(why) => {
                tracing::warn!("cannot reload certificates, keeping the old ones: {why}");
                self.last_error = Some(why);
            }
        }
        self.check_signer().await;
    }

    fn apply(&self, new: Credentials) -> Result<(), String> {
        let old = self.keyring.current();
        let ours = &old.identity().cluster;
        let theirs = &new.identity().cluster;
        if ours != theirs {
            return Err(format!(
                "they belong to cluster {theirs}, but this node belongs to {ours}: {}",
                self.advice()
            ));
        }
        if old.same_as(&new) {
            tracing::info!("certificates are unchanged");
            return Ok(());
        }
        let new = new.revoking(Arc::clone(&self.revocations.borrow()));
        // A node that is rejected already has nothing to lose, and may need the new `ca.crt`.
        if new.trust.has_revoked(new.certificate()) && !old.trust.has_revoked(old.certificate()) {
            let name = &self.settings.name;
            return Err(format!("the cluster has revoked this {name}.crt: {}", self.advice()));
        }
        self.install(&new)?;
        let days = counted(days_left(new.not_after()).max(0).unsigned_abs(), "day");
        tracing::info!("reloaded certificates; this node's certificate expires in {days}");
        warn(&new);
        Ok(())
    }

    /// Applies the cluster's current revocation list.
    fn revoke(&mut self) {
        let revocations = Arc::clone(&self.revocations.borrow_and_update());
        if let Err(why) = self.install(&self.keyring.current().revoking(revocations)) {
            tracing::error!("cannot apply certificate revocations: {why}");
        }
    }

    /// Switches all listeners and connections to these credentials.
    fn install(&self, new: &Credentials) -> Result<(), String> {
        for (kind, endpoint) in &self.endpoints {
            let reloaded = quic::reload(endpoint, *kind, new);
            reloaded.map_err(|error| error.to_string())?;
        }
        self.keyring.replace(new.clone());
        Ok(())
    }
}

/// Logs a warning for each certificate that is not trusted.
fn warn(credentials: &Credentials) {
    for line in credentials.ignored_authorities() {
        tracing::warn!("{line}");
    }
}

/// Certificate expiry information for the `status` response.
pub(crate) fn status(credentials: &Credentials) -> Vec<CertificateStatus> {
    let each = certificates(credentials).map(|(name, certificate)| CertificateStatus {
        name,
        not_after_s: unix_time(certificate.not_after).as_secs(),
        days_left: days_left(certificate.not_after),
    });
    each.collect()
}

/// When the node is due to renew its certificate (Unix milliseconds), if it does so automatically.
pub(crate) fn renewal_ms(credentials: &Credentials) -> Option<u64> {
    let certificate = Some(credentials.certificate()).filter(|it| it.is_auto_renewed())?;
    Some(unix_ms(certificate.renewal_at()))
}

/// The node's certificate and the CA certificates, each with its file stem.
fn certificates(credentials: &Credentials) -> impl Iterator<Item = (String, &Certificate)> {
    let own = (credentials.identity().name().to_owned(), credentials.certificate());
    let authorities = credentials.authorities().iter().map(|ca| ("ca".to_owned(), ca));
    std::iter::once(own).chain(authorities)
}

/// Whole days until `moment`; negative if it has passed.
fn days_left(moment: SystemTime) -> i64 {
    let days = |time: Duration| i64::try_from(time.as_secs() / 86_400).unwrap_or(i64::MAX);
    match moment.duration_since(SystemTime::now()) {
        Ok(left) => days(left),
        Err(over) => -1 - days(over.duration()),
    }
}

/// Loads the credentials at startup, with the state of their files just before they were read.
///
/// # Errors
/// See [`load_credentials`].
pub(crate) fn load(settings: &Settings) -> Result<(Keyring, Stamp), Error> {
    let seen = Stamp::of(&settings.certs, &settings.name);
    Ok((Keyring::new(load_credentials(settings)?), seen))
}

const UNTRUSTED_SIGNER: &str = "its intermediate CA is from before a CA rotation, so it cannot \
                                renew certificates: run `quicraft ca use` where ca.key is stored";
/// Interval between polls of the certificate files. A change seen by two polls triggers a reload.
const POLL_INTERVAL: Duration = Duration::from_secs(2);
const RETRY_INTERVAL: Duration = Duration::from_secs(10);
/// Maximum delay after a successful renewal before the next one is allowed.
const RENEWAL_PAUSE: Duration = Duration::from_secs(10);

#[cfg(test)]
mod tests {
    use super::*;
    use crate::pki::{Authority, Identity, Issue, IssueParams};

    #[test]
    fn renewals_are_spread_over_several_days_a_month_before_expiry() {
        let dir = tempfile::tempdir().unwrap();
        Authority::create(dir.path(), "demo").unwrap().create_signer().unwrap();
        let signer = Authority::load(dir.path()).unwrap();
        let due_on = |name: &str| {
            signer.issue_node(name, &[], Issue { days: 90, overwrite: false }).unwrap();
            let credentials = Credentials::load(dir.path(), name).unwrap();
            let left = credentials.certificate().renewal_in();
            left.as_secs() / 86_400
        };
        let days: std::collections::BTreeSet<u64> =
            (1..=9).map(|number| due_on(&format!("n{number}"))).collect();
        assert!(days.len() > 2 && days.iter().all(|day| (49..59).contains(day)), "{days:?}");
    }

    #[test]
    fn a_revocation_covers_a_node_however_often_it_renews_its_own_certificate() {
        const HOUR: Duration = Duration::from_secs(3600);
        let dir = tempfile::tempdir().unwrap();
        Authority::create(dir.path(), "demo").unwrap().create_signer().unwrap();
        let signer = Authority::load_signer(dir.path()).unwrap();
        let now = SystemTime::now();
        let at = |issued_at| IssueParams { issued_at, ..IssueParams::now(HOUR * 24, true) };
        let load = || Credentials::load(dir.path(), "n1").unwrap().certificate().clone();
        signer.issue(&Identity::node(signer.cluster(), "n1"), &[], at(now), false).unwrap();
        let enrolled = load();
        for hours in 1..=2 {
            signer.renew_with("n1", at(now + HOUR * hours), false).unwrap();
            let renewed = load();
            assert_eq!(renewed.earliest_issue_ms(), enrolled.earliest_issue_ms());
            assert_eq!(renewed.issued_at(), enrolled.issued_at() + HOUR * hours);
            assert!(renewed.is_auto_renewed());
        }
        // A renewal while the clock is behind has no lasting effect.
        signer.renew_with("n1", at(now - HOUR / 2), false).unwrap();
        signer.renew_with("n1", at(now + HOUR), false).unwrap();
        assert_eq!(load().earliest_issue_ms(), enrolled.earliest_issue_ms());
        signer.renew("n1", 90, false).unwrap();
        assert_eq!(load().earliest_issue_ms(), enrolled.earliest_issue_ms(), "a manual renewal");
    }

    #[test]
    fn a_certificate_renewed_by_the_intermediate_ca_keeps_its_identity() {
        let dir = tempfile::tempdir().unwrap();
        Authority::create(dir.path(), "demo").unwrap().create_signer().unwrap();
        let signer = Authority::load_signer(dir.path()).unwrap();
        signer.issue_node("n1", &[], Issue::default()).unwrap();
        let before = Credentials::load(dir.path(), "n1").unwrap();
        signer.renew("n1", 90, false).unwrap();
        let after = Credentials::load(dir.path(), "n1").unwrap();
        assert!(!after.same_as(&before) && after.identity() == before.identity());
    }
}

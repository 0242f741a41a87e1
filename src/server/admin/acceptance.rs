//! Evaluates recorded certificates against the CAs, revocations and ranges that this node enforces.

use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use crate::pki::{self, Certificate, Credentials, IdentityKind, Role, Trusted};
use crate::proto::certificate_use::{CertificateIssuer, CertificateRecord};
use crate::proto::users::access::Scope;
use crate::proto::users::{CertificateOwner, Permission, revocation_of};
use crate::server::service::Service;
use crate::server::service::confinement::RangeSource;
use crate::store::ClusterMetadata;
use crate::tls::External;

/// What a node currently accepts.
pub(super) struct Acceptance<'a> {
    metadata: &'a ClusterMetadata,
    credentials: Arc<Credentials>,
    /// The trusted CAs, oldest first.
    authorities: Vec<Trusted>,
    /// The external PKI, if the node has an etcd port.
    external: Option<Arc<External>>,
}

impl<'a> Acceptance<'a> {
    pub(super) fn new(service: &Service, metadata: &'a ClusterMetadata) -> Acceptance<'a> {
        let credentials = service.credentials();
        let mut authorities = pki::trusted(&credentials);
        authorities.sort_by_key(|it| it.certificate.issued_at());
        let external = service.enrollment.seen.external.get().map(|files| files.current());
        Acceptance { metadata, credentials, authorities, external }
    }

    /// Whether the certificate is rejected for another reason than its expiry.
    pub(super) fn rejects(&self, record: &CertificateRecord) -> bool {
        self.is_revoked(record) || self.is_untrusted(record)
    }

    fn is_revoked(&self, record: &CertificateRecord) -> bool {
        if record.issuer == CertificateIssuer::External {
            return self.external.as_ref().is_some_and(|it| it.lists_serial(&record.serial));
        }
        let owner = CertificateOwner { is_node: false, name: record.name.clone() };
        let revocation = revocation_of(&self.metadata.enrollment.revocations, &owner);
        revocation.is_some_and(|it| it.covers(record.earliest_issue_ms))
            || self.credentials.lists_serial(&record.serial)
    }

    /// Whether the certificate's CA is no longer trusted.
    pub(super) fn is_untrusted(&self, record: &CertificateRecord) -> bool {
        if record.issuer == CertificateIssuer::External {
            let known = self.external.as_ref().zip(record.authority.as_ref());
            return known.is_some_and(|(external, id)| !external.trusts(id));
        }
        self.authorities.iter().all(|authority| match &record.authority {
            Some(id) => *id != authority.id,
            None => predates(record, authority),
        })
    }

    /// Whether the next step of a CA rotation would lock out the holder of the certificate.
    pub(super) fn blocks_rotation(&self, record: &CertificateRecord) -> bool {
        let [_, .., new] = &self.authorities[..] else { return false };
        match &record.authority {
            _ if record.issuer == CertificateIssuer::External => false,
            Some(id) if new.is_own => *id != new.id,
            // A client receives the new CA together with a certificate.
            Some(_) | None => predates(record, new) || self.may_predate(record, new),
        }
    }

    /// Whether the nodes use a new CA that the holder of the certificate has not received.
    pub(super) fn is_locked_out(&self, record: &CertificateRecord) -> bool {
        let [_, .., new] = &self.authorities[..] else { return false };
        if !new.is_own || record.authority.as_ref() == Some(&new.id) {
            return false;
        }
        // Signing times are rounded down to seconds.
        let switched_at = self.credentials.certificate().signed_at() + Duration::from_secs(1);
        let seen_at = UNIX_EPOCH + Duration::from_millis(record.last_seen_ms.unwrap_or(0));
        match record.issuer {
            CertificateIssuer::External => false,
            CertificateIssuer::Cluster if predates(record, new) => true,
            // Only a later connection shows whether these clients have the new CA.
            CertificateIssuer::Cluster => self.may_predate(record, new) && seen_at < switched_at,
            CertificateIssuer::Manual => predates(record, new) && seen_at < switched_at,
        }
    }

    /// The ranges of the etcd user that a certificate identifies, if authentication limits it.
    pub(super) fn etcd_ranges(&self, record: &CertificateRecord) -> Option<Vec<Permission>> {
        let (metadata, user) = (self.metadata, record.client());
        (metadata.has_auth && !metadata.is_root(user))
            .then(|| metadata.permissions_of(user).cloned().collect())
    }

    /// Whether a certificate was postdated because of a revocation that precedes a CA. It may have
    /// been issued at any time since that revocation.
    fn may_predate(&self, record: &CertificateRecord, authority: &Trusted) -> bool {
        let owner = CertificateOwner { is_node: false, name: record.name.clone() };
        revocation_of(&self.metadata.enrollment.revocations, &owner).is_some_and(|it| {
            let revoked_at = UNIX_EPOCH + Duration::from_millis(it.before_ms);
            record.earliest_issue_ms <= it.before_ms
                && revoked_at < authority.certificate.issued_at()
        })
    }

    /// The ranges to which the holder of a certificate is confined.
    pub(super) fn ranges(&self, record: &CertificateRecord) -> Option<Vec<Permission>> {
        let (metadata, role) = (self.metadata, role_of(record));
        // An external certificate is accepted only on the etcd port.
        let is_external = record.common_name.is_some();
        let scope =
            if role == Some(Role::Admin) || is_external { Scope::Granted } else { Scope::Any };
        let confined_at = match record.issuer {
            CertificateIssuer::Cluster => Certificate::second_field_of(&record.serial),
            CertificateIssuer::Manual => Certificate::manual_confinement_of(&record.serial),
            CertificateIssuer::External => None,
        };
        let of_user = |user| metadata.permissions_of(user).cloned().collect();
        let ranges = match RangeSource::of(metadata, &record.name, scope, confined_at) {
            RangeSource::Confined(user) | RangeSource::User(user) => of_user(user),
            RangeSource::Unknown => Vec::new(),
            RangeSource::Unconfined => {
                // With authentication, an external certificate's common name selects an etcd user.
                let user = record.common_name.as_deref();
                of_user(user.filter(|user| metadata.has_auth && !metadata.is_root(user))?)
            }
        };
        Some(if role.is_none_or(Role::can_write) { ranges } else { Permission::read_only(ranges) })
    }
}

/// The revocation cutoff for `who`: its certificates issued before this time are invalid.
pub(super) fn revoked_before(metadata: &ClusterMetadata, who: &IdentityKind) -> Option<SystemTime> {
    let (is_node, name) = match who {
        IdentityKind::Node { name } => (true, name),
        IdentityKind::Client { name, .. } => (false, name),
    };
    let owner = CertificateOwner { is_node, name: name.clone() };
    let before_ms = revocation_of(&metadata.enrollment.revocations, &owner)?.before_ms;
    Some(UNIX_EPOCH + Duration::from_millis(before_ms))
}

/// Orders certificates by their role, the most privileged first.
pub(super) fn role_rank(record: &CertificateRecord) -> u8 {
    match role_of(record) {
        Some(Role::Admin) => 0,
        Some(Role::ReadWrite) => 1,
        Some(Role::Backup) => 2,
        Some(Role::ReadOnly) | None => 3,
    }
}

pub(super) fn role_of(record: &CertificateRecord) -> Option<Role> {
    record.role.as_ref()?.parse().ok()
}

/// Whether a certificate existed before a CA. After a revocation, its issue time is postdated.
fn predates(record: &CertificateRecord, authority: &Trusted) -> bool {
    let existed_ms = record.issued_ms.min(record.first_seen_ms.unwrap_or(u64::MAX));
    UNIX_EPOCH + Duration::from_millis(existed_ms) < authority.certificate.issued_at()
}

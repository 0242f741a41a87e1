//! Replaces the certificates in a CA's directory, and decides which revocations cover the new ones.
//!
//! # Invariants
//!
//! - A renewal for the same key is covered by exactly the revocations that cover its predecessor.
//!   A revocation list cannot cover a new serial number, so a listed certificate is not renewed.
//! - The dates of a node's certificates never decrease, whatever the clocks of their issuers show.
//!   A renewal is never dated before its key, and a new key is [dated](key_date) after the
//!   certificate that it replaces. If the operator copies a new key to a running node, this holds
//!   once the new certificate has arrived.

use std::path::PathBuf;
use std::time::{Duration, SystemTime};

use rustls::pki_types::CertificateDer;
use x509_parser::prelude::{CertificateRevocationList, FromDer, X509Certificate};

use super::{
    AUTHORITY_DAYS, Authority, IssueParams, back_up, check_leaf_name, holds_key, new_key,
    parse_key, sync_dir,
};
use crate::pki::files::{REVOCATION_LISTS, read, read_certificates, replace_file};
use crate::pki::{CA_CERT_FILE, Certificate, Error, Problem, key_date, pem};
use crate::unix_time::{unix_ms, unix_time};

impl Authority {
    /// Replaces `NAME.crt` with a certificate that has the same identity, role and hosts and is
    /// valid for `days` from now. Unless `with_new_key` is set, the key is reused and `NAME.key`
    /// need not be present. Replaced files are backed up as `NAME.crt.old` and `NAME.key.old`.
    /// Returns the path of the certificate.
    ///
    /// A revoked node or client stays revoked unless it gets a new key. A node that runs with a new
    /// key revokes its earlier certificates.
    ///
    /// # Errors
    /// [`Error`] if this cluster has no such certificate, `crl.pem` lists it and the key is to be
    /// reused, or the files cannot be written.
    pub fn renew(&self, name: &str, days: u32, with_new_key: bool) -> Result<PathBuf, Error> {
        self.renew_with(name, IssueParams::manual(Some(days))?, with_new_key)
    }

    /// Replaces the key and the certificate, but admits no revoked owner again.
    pub(crate) fn replace_key(&self, name: &str, terms: IssueParams) -> Result<PathBuf, Error> {
        let (_, old) = self.read_leaf(name)?;
        // A node's new key must follow its predecessor, and `renew_own` needs a date between them.
        let later_ms = if is_node(&old) { 2 } else { 0 };
        let enrolled_ms = Some(old.earliest_issue_ms() + later_ms);
        self.renew_with(name, IssueParams { enrolled_ms, ..terms }, true)
    }

    /// Renews the certificate of the node that holds this CA. If the certificate is for another key
    /// than the node's, only one of the two files was replaced. The remaining key may be the one
    /// that was to be retired, so the node gets a new one.
    ///
    /// The operator may still copy the other file, so a node that knows its valid certificate
    /// (`in_use`) dates that key just before the certificate on disk, which is then not revoked.
    pub(crate) fn renew_own(
        &self,
        name: &str,
        life: Option<Duration>,
        in_use: Option<&Certificate>,
    ) -> Result<PathBuf, Error> {
        let (der, on_disk) = self.read_leaf(name)?;
        let key_path = self.dir.join(format!("{name}.key"));
        let pem = read(&key_path, "the node needs its private key")?;
        let is_mismatched = parse_key(&key_path, &pem).is_ok_and(|key| !holds_key(&der, &key));
        let mut terms = IssueParams::for_node(life);
        if is_mismatched && let Some(in_use) = in_use {
            let before_ms = on_disk.earliest_issue_ms().saturating_sub(1);
            let date_ms = before_ms.max(in_use.earliest_issue_ms());
            terms = IssueParams { enrolled_ms: Some(date_ms), ..terms.not_revoked_at(date_ms) };
        }
        self.renew_with(name, terms, is_mismatched)
    }

    /// Like [`Authority::renew`], with explicit validity parameters.
    pub(crate) fn renew_with(
        &self,
        name: &str,
        terms: IssueParams,
        with_new_key: bool,
    ) -> Result<PathBuf, Error> {
        self.reissue(name, terms, with_new_key, None)
    }

    /// Like [`Authority::renew_with`], but replaces the certificate's hosts if `hosts` is given.
    pub(crate) fn reissue(
        &self,
        name: &str,
        terms: IssueParams,
        with_new_key: bool,
        hosts: Option<&[String]>,
    ) -> Result<PathBuf, Error> {
        let (der, old) = self.read_leaf(name)?;
        let path = self.dir.join(format!("{name}.crt"));
        let at = |problem| Error::Certificate { path: path.clone(), problem };
        let identity = old.identity().map_err(at)?;
        if identity.cluster != self.cluster() || identity.name() != name {
            let authority = self.dir.join(CA_CERT_FILE);
            return Err(Error::Foreign { path, authority, left_out: String::new() });
        }
        self.check_trusted()?;
        let hosts = hosts.unwrap_or(&old.hosts);
        let confined_at = if old.is_auto_renewed() { None } else { old.confined_at() };
        let terms = IssueParams { confined_at, ..terms };
        let certificate = if with_new_key {
            let terms = if identity.is_node() { terms.replacing_key_of(&old) } else { terms };
            let key = new_key()?;
            let certificate = self.sign(identity, hosts, terms, &key)?;
            let key_path = self.dir.join(format!("{name}.key"));
            back_up(&key_path, 0o600)?;
            back_up(&path, 0o644)?;
            replace_file(&key_path, 0o600, key.serialize_pem().as_bytes())?;
            certificate
        } else {
            if self.is_listed(&old)? {
                return Err(Error::Make(format!(
                    "{REVOCATION_LISTS} revokes {}: to issue another key, run `quicraft cert renew \
                     {name} --new-key`",
                    path.display()
                )));
            }
            let terms = terms.renewing(&old, key_date::read(&der));
            let (_, x509) = X509Certificate::from_der(&der).map_err(|_| at(Problem::Encoding))?;
            let certificate = self.certify(identity, hosts, x509.public_key().raw, terms)?;
            back_up(&path, 0o644)?;
            certificate
        };
        replace_file(&path, 0o644, certificate.as_bytes())?;
        sync_dir(&self.dir)?;
        Ok(path)
    }

    /// Whether a revocation list in this directory has the certificate's serial number.
    pub(crate) fn is_listed(&self, certificate: &Certificate) -> Result<bool, Error> {
        let path = self.dir.join(REVOCATION_LISTS);
        if matches!(path.try_exists(), Ok(false)) {
            return Ok(false);
        }
        let content = read(&path, "the file was deleted while in use")?;
        for der in pem::revocation_lists(&path, &content)? {
            let corrupt = |_| Error::Pem { path: path.clone(), what: "revocation list" };
            let (_, list) = CertificateRevocationList::from_der(&der).map_err(corrupt)?;
            let serials = list.iter_revoked_certificates().map(|it| it.raw_serial_as_string());
            if serials.map(|it| it.replace(':', "")).any(|it| it == certificate.serial) {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Reads `NAME.crt`.
    pub(super) fn read_leaf(
        &self,
        name: &str,
    ) -> Result<(CertificateDer<'static>, Certificate), Error> {
        check_leaf_name(name)?;
        let path = self.dir.join(format!("{name}.crt"));
        let hint = format!(
            "issue one with `quicraft cert node {name} --host HOST --overwrite` or `quicraft \
             cert client {name}`"
        );
        let der = read_certificates(&path, &hint)?.swap_remove(0);
        let parsed =
            Certificate::parse(&der).map_err(|problem| Error::Certificate { path, problem })?;
        Ok((der, parsed))
    }
}

impl Certificate {
    /// The lifetime that the operator chose, in days. `None` if the certificate lasts until a CA
    /// expires, or has the default lifetime of the releases up to 0.1.4.
    pub(crate) fn chosen_days(&self, authorities: &[Certificate]) -> Option<u32> {
        const DAY_S: u64 = 86_400;
        const YEAR_S: u64 = 365 * DAY_S;
        let [start_s, end_s] = [self.issued_at(), self.not_after].map(|it| unix_time(it).as_secs());
        let lifetime_s = end_s.saturating_sub(start_s);
        // A chosen year is a second shorter: see `IssueParams::manual`.
        let is_former_default = lifetime_s == YEAR_S;
        let is_whole_days =
            lifetime_s.is_multiple_of(DAY_S) || (lifetime_s + 1).is_multiple_of(DAY_S);
        let is_external = self.issued_at() == self.not_before;
        // The CA may have been dropped, and then only the odd lifetime shows that it set the end.
        let ends_with_ca = authorities.iter().any(|ca| ca.not_after == self.not_after)
            || (lifetime_s > YEAR_S && !is_whole_days && !is_external);
        if is_former_default || ends_with_ca {
            return None;
        }
        Some(((lifetime_s + DAY_S / 2) / DAY_S).clamp(1, AUTHORITY_DAYS.into()) as u32)
    }
}

impl IssueParams {
    /// The parameters of a certificate for the same key as `old`.
    fn renewing(self, old: &Certificate, key_date_ms: Option<u64>) -> IssueParams {
        let old_ms = old.earliest_issue_ms();
        if !is_node(old) {
            // A date from a clock that was far ahead would let the client escape a revocation.
            let is_credible = old.not_before <= SystemTime::now();
            let terms = if is_credible { self.not_revoked_at(old_ms) } else { self };
            return IssueParams { enrolled_ms: (!self.renews).then_some(old_ms), ..terms };
        }
        let enrolled_ms = if self.renews { old.enrolled_ms() } else { Some(old_ms) };
        // A certificate from an earlier release may be dated before its key.
        let terms = self.not_revoked_at(old_ms.max(key_date_ms.unwrap_or(0)));
        IssueParams { enrolled_ms, key_date_ms, ..terms }
    }

    /// The parameters of a node certificate whose key retires the key of `old`.
    pub(super) fn replacing_key_of(self, old: &Certificate) -> IssueParams {
        let date_ms = unix_ms(SystemTime::now()).max(old.earliest_issue_ms() + 1);
        self.not_revoked_at(date_ms).with_key_date()
    }
}

fn is_node(certificate: &Certificate) -> bool {
    certificate.owner().is_some_and(|owner| owner.is_node)
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;
    use crate::pki::authority::days;
    use crate::pki::{Credentials, Identity};

    const HOUR: Duration = Duration::from_secs(3600);

    /// A CA that has issued `n1.crt` at this time.
    fn issued_at(issued_at: SystemTime) -> (tempfile::TempDir, Authority) {
        let dir = tempfile::tempdir().unwrap();
        let authority = Authority::create(dir.path(), "demo").unwrap();
        let terms = IssueParams { issued_at, ..IssueParams::now(HOUR, false) };
        authority.issue(&Identity::node(authority.cluster(), "n1"), &[], terms, false).unwrap();
        (dir, authority)
    }

    #[test]
    fn only_a_new_key_retires_earlier_certificates_in_any_order_of_renewals() {
        type Renewal = fn(&Authority, bool) -> Result<PathBuf, Error>;
        let renewals: [Renewal; 3] = [
            |ca, new_key| ca.renew("n1", 1, new_key),
            |ca, new_key| match IssueParams::now(HOUR, false) {
                terms if new_key => ca.replace_key("n1", terms),
                terms => ca.renew_with("n1", terms, false),
            },
            |ca, new_key| ca.renew_with("n1", IssueParams::now(HOUR, true), new_key),
        ];
        let now = SystemTime::now();
        for first_clock in [now - HOUR / 2, now, now + HOUR / 2] {
            for order in 0..6 * 6 {
                let (dir, authority) = issued_at(first_clock);
                let load = || Credentials::load(dir.path(), "n1").unwrap();
                for step in [order / 6, order % 6] {
                    let old = load();
                    let with_new_key = step % 2 == 1;
                    renewals[step / 2](&authority, with_new_key).unwrap();
                    let date_ms = load().key_date_ms().expect("the key would revoke itself");
                    if with_new_key {
                        assert!(old.certificate().earliest_issue_ms() < date_ms, "{order}");
                    } else {
                        assert_eq!(old.key_date_ms(), Some(date_ms), "{order}");
                    }
                }
            }
        }
    }

    #[test]
    fn only_a_lifetime_that_the_operator_chose_is_reported() {
        let (_dir, authority) = issued_at(SystemTime::now());
        let identity = Identity::node(authority.cluster(), "n1");
        for (terms, chosen) in [
            (IssueParams::manual(Some(1)).unwrap(), Some(1)),
            (IssueParams::manual(Some(365)).unwrap(), Some(365)),
            (IssueParams::now(days(90), false), Some(90)),
            (IssueParams::now(days(10) + HOUR, false), Some(10)),
            (IssueParams::now(days(365), false), None),
            (IssueParams::manual(None).unwrap(), None),
        ] {
            let terms = IssueParams { issued_at: terms.issued_at + HOUR, ..terms };
            authority.issue(&identity, &[], terms, true).unwrap();
            let (_, issued) = authority.read_leaf("n1").unwrap();
            assert_eq!(issued.chosen_days(&[]), chosen, "{terms:?}");
            assert_eq!(issued.chosen_days(std::slice::from_ref(&issued)), None, "{terms:?}");
        }
    }

    #[test]
    fn a_certificate_in_a_revocation_list_is_renewed_only_with_a_new_key() {
        let (dir, authority) = issued_at(SystemTime::now());
        let (der, _) = authority.read_leaf("n1").unwrap();
        let serial = X509Certificate::from_der(&der).unwrap().1.raw_serial().to_vec();
        let list = rcgen::CertificateRevocationListParams {
            this_update: SystemTime::now().into(),
            next_update: (SystemTime::now() + HOUR).into(),
            crl_number: 1.into(),
            issuing_distribution_point: None,
            revoked_certs: vec![rcgen::RevokedCertParams {
                serial_number: serial.into(),
                revocation_time: SystemTime::now().into(),
                reason_code: None,
                invalidity_date: None,
            }],
            key_identifier_method: rcgen::KeyIdMethod::Sha256,
        };
        let pem = list.signed_by(&authority.issuer).unwrap().pem().unwrap();
        fs::write(dir.path().join(REVOCATION_LISTS), pem).unwrap();
        let error = authority.renew("n1", 1, false).unwrap_err().to_string();
        assert!(error.contains("cert renew n1 --new-key"), "{error}");
        authority.renew("n1", 1, true).unwrap();
        authority.renew("n1", 1, false).unwrap();
    }

    #[test]
    fn a_certificate_that_is_not_valid_yet_still_orders_its_successors() {
        for with_new_key in [false, true] {
            let (dir, authority) = issued_at(SystemTime::now() + 5 * HOUR);
            let (der, mut old) = authority.read_leaf("n1").unwrap();
            old.not_before += 5 * HOUR;
            let terms = IssueParams::now(HOUR, true);
            let terms = if with_new_key {
                terms.replacing_key_of(&old)
            } else {
                terms.renewing(&old, key_date::read(&der))
            };
            let path = dir.path().join("n1.key");
            let key = parse_key(&path, &fs::read(&path).unwrap()).unwrap();
            let pem = authority.sign(old.identity().unwrap(), &[], terms, &key).unwrap();
            fs::write(dir.path().join("n1.crt"), pem).unwrap();
            let date_ms = Credentials::load(dir.path(), "n1").unwrap().key_date_ms();
            assert_eq!(date_ms, Some(old.earliest_issue_ms() + u64::from(with_new_key)));
        }
    }

    #[test]
    fn files_that_reach_a_running_node_one_at_a_time_retire_only_the_old_key() {
        let orders = [["n1.key", "n1.crt"], ["n1.crt", "n1.key"]];
        type Renew = fn(&Authority) -> Result<PathBuf, Error>;
        let renewals: [Renew; 2] = [
            |ca| ca.renew("n1", 1, true),
            |ca| ca.replace_key("n1", IssueParams::now(HOUR, false)),
        ];
        let cases = renewals.map(|it| orders.map(|order| (it, order)));
        for (renew, order) in cases.concat() {
            let (dir, authority) = issued_at(SystemTime::now() - HOUR / 2);
            let load = || Credentials::load(dir.path(), "n1").unwrap();
            let old_ms = load().certificate().earliest_issue_ms();
            renew(&authority).unwrap();
            let new_ms = load().certificate().earliest_issue_ms();
            let copies = order.map(|file| (file, fs::read(dir.path().join(file)).unwrap()));
            for file in order {
                fs::rename(dir.path().join(format!("{file}.old")), dir.path().join(file)).unwrap();
            }
            for (file, content) in copies.iter().chain(&copies) {
                let in_use = load();
                fs::write(dir.path().join(file), content).unwrap();
                authority.renew_own("n1", Some(HOUR), Some(in_use.certificate())).unwrap();
            }
            assert!((old_ms + 1..=new_ms).contains(&load().key_date_ms().unwrap()), "{order:?}");
        }
    }

    #[test]
    fn a_node_with_only_one_of_two_new_files_does_not_certify_its_old_key() {
        for kept in ["n1.key", "n1.crt"] {
            let (dir, authority) = issued_at(SystemTime::now());
            let load = || Credentials::load(dir.path(), "n1").unwrap();
            let old = load();
            authority.renew("n1", 1, true).unwrap();
            fs::rename(dir.path().join(format!("{kept}.old")), dir.path().join(kept)).unwrap();
            authority.renew_own("n1", Some(HOUR), None).unwrap();
            assert_ne!(load().public_key(), old.public_key());
            assert!(load().key_date_ms() > old.key_date_ms());
        }
    }
}

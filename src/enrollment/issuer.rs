//! Server side of enrollment: generates join tokens, issues certificates for them, and runs the
//! steps of a CA rotation.

use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, SystemTime};

use super::message::Request;
use crate::pki::{
    Authority, CA_CERT_FILE, CLOCK_SKEW_MAX, Certificate, Credentials, Enrolled, Identity,
    IdentityKind, IssueParams, JoinKind, JoinToken, RENEWAL_PERIOD, check_leaf_name, distrust,
    has_signer, read, signer_certificate, trust, trusted, use_signer,
};
use crate::proto::certificates::{Authorities, AuthorityStep, TrustedAuthority};
use crate::proto::users::JoinTokenRecord;
use crate::text;
use crate::unix_time::unix_time;

/// Issues certificates with the node's intermediate CA.
pub struct Issuer {
    /// The directory that contains the intermediate CA.
    certs: PathBuf,
    /// The setting `certificate_life`.
    life: Option<Duration>,
    /// Whether the node accepts enrollment requests.
    is_open: AtomicBool,
}

impl Issuer {
    pub fn new(certs: PathBuf, life: Option<Duration>) -> Issuer {
        Issuer { certs, life, is_open: AtomicBool::new(false) }
    }

    /// Starts accepting enrollment requests.
    pub fn open(&self) {
        self.is_open.store(true, Ordering::Relaxed);
    }

    /// Whether the node has an intermediate CA. A CA rotation gives one to a running node.
    pub fn has_signer(&self) -> bool {
        has_signer(&self.certs)
    }

    /// The parameters of a client certificate that is issued now.
    pub(crate) fn terms(&self) -> IssueParams {
        IssueParams::for_client(self.life)
    }

    /// Generates a join token that pins `signer`, the intermediate CA in the node's own chain.
    ///
    /// # Errors
    /// A message for the operator.
    pub fn generate_token(
        &self,
        node: &str,
        joins: JoinKind,
        signer: Option<&[u8]>,
    ) -> Result<JoinToken, String> {
        if !self.has_signer() {
            return Err(format!(
                "{node} cannot issue certificates, because it has no intermediate CA: run \
                 `quicraft cert node NAME --host HOST` or `quicraft cert client NAME` on the \
                 machine that has ca.key"
            ));
        }
        let signer = signer.ok_or_else(|| {
            format!(
                "{node} cannot create join tokens, because its intermediate CA did not issue its \
                 certificate: run `quicraft cert renew {node}` in the directory of {node}"
            )
        })?;
        if !self.is_open.load(Ordering::Relaxed) {
            return Err(format!(
                "{node} is not accepting join requests: restart it, and check its logs"
            ));
        }
        Ok(JoinToken::generate(joins, signer))
    }

    /// Issues the files for a machine that has presented a valid token.
    ///
    /// # Errors
    /// A message for the operator.
    pub(crate) fn issue_files(
        &self,
        request: &Request,
        who: IdentityKind,
        terms: IssueParams,
    ) -> Result<Enrolled, String> {
        let is_node = matches!(who, IdentityKind::Node { .. });
        let hosts = if is_node { &request.hosts[..] } else { &[] };
        let lifetime = if is_node { IssueParams::for_node(self.life) } else { terms }.lifetime;
        let terms = IssueParams { lifetime, ..terms };
        let mut files = self.certify(who, hosts, &request.public_key, terms)?;
        if is_node {
            files.signer = Some((self.text("signer.ca.crt")?, self.text("signer.ca.key")?));
        }
        Ok(files)
    }

    /// Issues a certificate, and returns it with the currently trusted CAs. The requester must
    /// already be authenticated as this node or client.
    ///
    /// # Errors
    /// A message for the operator.
    pub(crate) fn certify(
        &self,
        who: IdentityKind,
        hosts: &[String],
        public_key: &[u8],
        terms: IssueParams,
    ) -> Result<Enrolled, String> {
        let bad = |error: crate::pki::Error| error.to_string();
        let signer = Authority::load_signer(&self.certs).map_err(bad)?;
        let identity = Identity { cluster: signer.cluster().to_owned(), who };
        let certificate = signer.certify(&identity, hosts, public_key, terms).map_err(bad)?;
        let authorities = self.text(CA_CERT_FILE)?;
        Ok(Enrolled { name: identity.name().to_owned(), authorities, certificate, signer: None })
    }

    /// Reads a text file from the certificate directory.
    fn text(&self, file: &str) -> Result<String, String> {
        let bytes = read(&self.certs.join(file), "it is required to issue certificates");
        let bytes = bytes.map_err(|error| error.to_string())?;
        Ok(String::from_utf8_lossy(&bytes).into_owned())
    }

    /// Runs one rotation step, and returns the CAs that the node's current `credentials` trust.
    /// Changed files take effect a few seconds later, when the credentials are reloaded.
    ///
    /// # Errors
    /// A message for the operator.
    pub fn rotate_ca(
        &self,
        credentials: &Credentials,
        step: &AuthorityStep,
    ) -> Result<Authorities, String> {
        let dir = &self.certs;
        let name = credentials.identity().name();
        let done = match step {
            AuthorityStep::Status => Ok(()),
            AuthorityStep::Trust { certificate } => trust(dir, certificate),
            AuthorityStep::Sign { certificate, key } => {
                use_signer(dir, name, certificate, key, self.life)
            }
            AuthorityStep::Drop { id } => distrust(dir, name, id),
        };
        done.map(|()| self.authorities(credentials)).map_err(|error| error.to_string())
    }

    fn authorities(&self, credentials: &Credentials) -> Authorities {
        let known = trusted(credentials);
        let own = known.iter().find(|it| it.is_own).map_or_else(String::new, |it| it.id.clone());
        let trusted = known.into_iter().map(|it| TrustedAuthority {
            id: it.id,
            made_s: seconds(it.certificate.issued_at()),
            not_after_s: seconds(it.certificate.not_after),
        });
        let signer = signer_certificate(&self.certs).ok();
        let signer = signer.and_then(|der| Certificate::parse(&der).ok());
        let signs_since_s = signer.map(|signer| seconds(signer.issued_at()));
        let trusted = trusted.collect();
        let life_s = self.life.unwrap_or(RENEWAL_PERIOD).as_secs();
        Authorities { trusted, own, signs_since_s, life_s, revoked: Vec::new(), replaces_key: true }
    }
}

/// Chooses the name of an enrolling machine. `is_taken` reports names that are unavailable.
///
/// # Errors
/// A message for the operator.
pub fn name_for(
    join_token: &JoinTokenRecord,
    request: &Request,
    is_taken: impl Fn(&str) -> bool,
) -> Result<String, String> {
    let name = match (&join_token.name, &request.name) {
        (Some(name), _) => name.clone(),
        (None, None) => free_name(request.host_name.as_deref(), &is_taken),
        (None, Some(name)) if is_taken(name) => {
            let name = text::sanitize_fragment(name);
            return Err(format!(
                "{name} is taken, or was removed: choose another name. `quicraft token node \
                 {name}` creates a token that replaces or readmits the node"
            ));
        }
        (None, Some(name)) => name.clone(),
    };
    check_leaf_name(&name).map_err(|error| error.to_string())?;
    // An existing member may have a reserved name.
    if join_token.role.is_none() && !is_taken(&name) {
        check_node_name(&name)?;
    }
    if request.name.as_ref().is_some_and(|wanted| *wanted != name) {
        return Err(format!("the token is for {name}, but this machine has a different name"));
    }
    Ok(name)
}

/// Validates the name of a new node. Its files share a directory with the files of the CA and of
/// the default client.
///
/// # Errors
/// A message for the operator.
pub fn check_node_name(name: &str) -> Result<(), String> {
    if ["ca", "client"].contains(&name) {
        return Err(format!("the node name {name:?} is reserved: choose another name"));
    }
    check_leaf_name(name).map_err(|error| error.to_string())
}

/// Returns the host name if it is valid and free, and otherwise the first free `n1`, `n2`, ...
fn free_name(host_name: Option<&str>, is_taken: impl Fn(&str) -> bool) -> String {
    let fits = |name: &&str| check_node_name(name).is_ok() && !is_taken(name);
    host_name.filter(fits).map_or_else(
        || {
            let mut numbered = (1_u64..).map(|number| format!("n{number}"));
            numbered.find(|name| !is_taken(name)).expect("some name nN is always free")
        },
        str::to_owned,
    )
}

/// Rejects a machine whose clock is so far off that it could not use its certificate.
///
/// # Errors
/// A message for the operator of the joining machine.
pub fn check_clock(request: &Request) -> Result<(), String> {
    let ours = unix_time(SystemTime::now());
    let theirs = Duration::from_millis(request.now_ms);
    let (difference, way) = match theirs.checked_sub(ours) {
        Some(ahead) => (ahead, "ahead of"),
        None => (ours.saturating_sub(theirs), "behind"),
    };
    if difference < CLOCK_SKEW_MAX {
        return Ok(());
    }
    let minutes = difference.as_secs() / 60;
    let hours = minutes / 60;
    let minutes = minutes % 60;
    Err(format!(
        "this machine's clock is {hours} h {minutes} min {way} the node's: synchronize it with \
         NTP, and run the same command again"
    ))
}

/// Converts a time to Unix seconds.
fn seconds(moment: SystemTime) -> u64 {
    unix_time(moment).as_secs()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::pki::{Certificate, Credentials, NewKey, Role, signer_certificate};

    const LIFE: Option<Duration> = Some(Duration::from_secs(86_400));

    fn issuer() -> (tempfile::TempDir, Issuer) {
        let dir = tempfile::tempdir().unwrap();
        Authority::create(dir.path(), "demo").unwrap().create_signer().unwrap();
        let issuer = Issuer::new(dir.path().to_owned(), LIFE);
        issuer.open();
        (dir, issuer)
    }

    fn request(issuer: &Issuer, name: Option<&str>) -> (tempfile::TempDir, NewKey, Request) {
        let signer = signer_certificate(&issuer.certs).unwrap();
        let token = issuer.generate_token("n1", JoinKind::Node, Some(&signer)).unwrap();
        let dir = tempfile::tempdir().unwrap();
        let key = NewKey::load_or_generate(dir.path()).unwrap();
        let hosts = vec!["10.0.0.2".to_owned()];
        let name = name.map(str::to_owned);
        let host_name = Some("localhost.".to_owned());
        let request =
            Request { name, host_name, hosts, ..Request::new(&token, key.public.clone()) };
        (dir, key, request)
    }

    #[test]
    fn only_nodes_receive_the_intermediate_ca() {
        let (_certs, issuer) = issuer();
        let (dir, key, request) = request(&issuer, None);
        let node = IdentityKind::Node { name: "n2".to_owned() };
        let files = issuer.issue_files(&request, node.clone(), issuer.terms()).unwrap();
        assert!(files.signer.is_some());
        files.write(dir.path(), &key).unwrap();
        let credentials = Credentials::load(dir.path(), "n2").unwrap();
        assert_eq!(credentials.identity().who, node);
        assert!(credentials.certificate().hosts.contains(&"10.0.0.2".to_owned()));

        let app = IdentityKind::Client { name: "app".to_owned(), role: Role::ReadOnly };
        let files = issuer.issue_files(&request, app.clone(), issuer.terms()).unwrap();
        assert!(files.signer.is_none());
        files.write(dir.path(), &key).unwrap();
        let credentials = Credentials::load(dir.path(), "app").unwrap();
        assert_eq!(credentials.identity().who, app);
        let Certificate { hosts, .. } = credentials.certificate();
        assert!(hosts.is_empty(), "a client has no addresses: {hosts:?}");
    }

    #[test]
    fn by_default_only_a_node_gets_a_short_life_and_both_kinds_renew_by_age() {
        let (certs, explicit) = issuer();
        let by_default = Issuer::new(certs.path().to_owned(), None);
        let node = IdentityKind::Node { name: "n2".to_owned() };
        let app = IdentityKind::Client { name: "app".to_owned(), role: Role::ReadOnly };
        for (issuer, who, lifetime) in [
            (&by_default, &node, Some(RENEWAL_PERIOD)),
            (&by_default, &app, None),
            (&explicit, &node, LIFE),
            (&explicit, &app, LIFE),
        ] {
            let (dir, key, request) = request(&explicit, None);
            let files = issuer.issue_files(&request, who.clone(), issuer.terms()).unwrap();
            files.write(dir.path(), &key).unwrap();
            let credentials = Credentials::load(dir.path(), &files.name).unwrap();
            let own = credentials.certificate();
            let end = lifetime.map(|lifetime| own.issued_at() + lifetime);
            let end = end.unwrap_or(credentials.authorities()[0].not_after);
            assert_eq!(seconds(own.not_after), seconds(end), "{who:?}");

            let waiting_period = Duration::from_secs(issuer.authorities(&credentials).life_s);
            let age = own.renewal_at().duration_since(own.issued_at()).unwrap();
            assert!((0.54..0.66).contains(&age.div_duration_f64(waiting_period)), "{who:?}");
        }
    }

    #[test]
    fn clock_skew_is_reported_with_its_size() {
        let (_certs, issuer) = issuer();
        let (_dir, _key, request) = request(&issuer, None);
        let check = |off_by_s: i64| {
            let now_ms = request.now_ms.saturating_add_signed(off_by_s * 1000);
            check_clock(&Request { now_ms, ..request.clone() })
        };
        for (off_by_s, text) in [(-3 * 3600, "3 h 0 min behind"), (7290, "2 h 1 min ahead of")] {
            let refused = check(off_by_s).unwrap_err();
            assert!(refused.contains(text), "{refused}");
        }
        assert_eq!(check(-300), Ok(()));
    }

    #[test]
    fn a_machine_keeps_its_own_name_if_that_is_free() {
        let taken = |name: &str| ["db1", "n1"].contains(&name);
        for (own, name) in
            [("db2", "db2"), ("db1", "n2"), ("DB_2", "n2"), ("ca", "n2"), ("client", "n2")]
        {
            assert_eq!(free_name(Some(own), taken), name);
        }
        assert_eq!(free_name(None, taken), "n2");
    }

    #[test]
    fn the_name_comes_from_the_token_or_the_request() {
        let (_certs, issuer) = issuer();
        let taken = |name: &str| name == "n1";
        let named = |reserved: Option<&str>, wanted: Option<&str>| {
            let name = reserved.map(str::to_owned);
            let join_token = JoinTokenRecord { name, ..JoinTokenRecord::default() };
            name_for(&join_token, &request(&issuer, wanted).2, taken)
        };
        for (reserved, wanted, name) in [
            (None, None, "n2"),
            (None, Some("db"), "db"),
            (Some("n1"), None, "n1"),
            (Some("n1"), Some("n1"), "n1"),
        ] {
            assert_eq!(named(reserved, wanted).as_deref(), Ok(name));
        }
        assert!(named(None, Some("n1")).unwrap_err().contains("n1 is taken"));
        assert!(named(Some("n3"), Some("db")).unwrap_err().contains("the token is for n3"));
        assert!(named(None, Some("client")).unwrap_err().contains("reserved"));
        assert!(named(None, Some("DB")).unwrap_err().contains("invalid name"));
    }

    #[test]
    fn without_a_signer_or_a_port_there_are_no_tokens() {
        let dir = tempfile::tempdir().unwrap();
        let authority = Authority::create(dir.path(), "demo").unwrap();
        let issuer = Issuer::new(dir.path().to_owned(), LIFE);
        let refused = issuer.generate_token("n1", JoinKind::Node, None).unwrap_err();
        assert!(refused.contains("quicraft cert"), "{refused}");
        authority.create_signer().unwrap();
        let refused = issuer.generate_token("n1", JoinKind::Node, Some(b"signer")).unwrap_err();
        assert!(refused.contains("restart it"), "{refused}");
    }
}

//! Creates the certificates of a restored node, with the old cluster's CA if it is available.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use crate::disk;
use crate::pki::{
    Authority, CA_CERT_FILE, CA_KEY_FILE, CLOCK_SKEW_MAX, Credentials, Identity, IssueParams, Role,
    create_dir, has_signer,
};
use crate::proto::address::host_of;
use crate::proto::users::{Revocations, all_nodes_before_ms};
use crate::server::Settings;
use crate::startup::error::{Error, Result};
use crate::startup::first_start::{self, CLUSTER_NAME, certificate_hosts};
use crate::store::snapshot::Preview;

/// A CA that existed before the restore.
pub(super) struct OldCa {
    /// The directory to copy it from, unless it is in the node's certificate directory.
    pub(super) from: Option<PathBuf>,
    root: Option<Authority>,
}

/// Finds and checks the old CA, and changes nothing. An interrupted restore (`is_resumed`) may have
/// left the key of a new CA without its certificate.
pub(super) fn find_ca(
    settings: &Settings,
    from: Option<&Path>,
    is_resumed: bool,
) -> Result<Option<OldCa>> {
    let dir = from.unwrap_or(&settings.certs);
    if from.is_none() && !check_ca_files(dir, is_resumed)? {
        return Ok(None);
    }
    Ok(Some(OldCa { from: from.map(Path::to_owned), root: load_ca(dir, settings)? }))
}

/// Fills the node's certificate directory.
pub(super) fn create(settings: &Settings, old: Option<&OldCa>, backup: &Preview) -> Result {
    let certs = &settings.certs;
    match old {
        None => Authority::load_or_create(certs, CLUSTER_NAME)?.create_signer()?,
        Some(OldCa { from, root }) => {
            from.iter().try_for_each(|from| copy_ca(from, certs, root.is_none()))?;
            root.iter().try_for_each(|root| root.create_signer_in(certs))?;
        }
    }
    issue_certificates(settings, old.map(|_| &*backup.metadata.enrollment.revocations))
}

/// Whether the certificate directory has a CA. Fails if it has only the CA's key.
fn check_ca_files(certs: &Path, is_resumed: bool) -> Result<bool> {
    let has_certificate = certs.join(CA_CERT_FILE).exists();
    if !has_certificate && !is_resumed && (certs.join(CA_KEY_FILE).exists() || has_signer(certs)) {
        return Err(Error::Invalid(format!(
            "{} has a CA key but no ca.crt: copy ca.crt from any client of the old cluster, or \
             use another directory with --certs to create a new CA",
            certs.display()
        )));
    }
    Ok(has_certificate)
}

/// Loads the root CA in `dir`. Returns `None` if the node can do without its key, because it has an
/// intermediate CA or a certificate of its own.
fn load_ca(dir: &Path, settings: &Settings) -> Result<Option<Authority>> {
    if dir.join(CA_KEY_FILE).exists() {
        let root = Authority::load_root(dir)?;
        return Ok((root.allows_signer() || dir != settings.certs).then_some(root));
    }
    if has_signer(dir) {
        return Ok(Authority::load_signer(dir).map(|_| None)?);
    }
    if dir == settings.certs && Credentials::load(dir, &settings.name).is_ok() {
        return Ok(None);
    }
    Err(Error::Invalid(format!(
        "{} has no CA key: it needs the old cluster's ca.crt, and either ca.key or an old node's \
         signer.ca.crt and signer.ca.key. Without these files, restore with an empty certificate \
         directory, which creates a new CA",
        dir.display()
    )))
}

/// Copies the files that a node needs from `from` to `certs`. The root CA's key is not among them.
fn copy_ca(from: &Path, certs: &Path, with_signer: bool) -> Result {
    let read = |dir: &Path, name: &str| {
        let path = dir.join(name);
        fs::read(&path).map_err(Error::io("read", &path))
    };
    let authorities = read(from, CA_CERT_FILE)?;
    if read(certs, CA_CERT_FILE).is_ok_and(|known| known != authorities) {
        return Err(Error::Invalid(format!(
            "{} already has a different CA from {}: use an empty directory with --certs",
            certs.display(),
            from.display()
        )));
    }
    create_dir(certs)?;
    let lists = from.join("crl.pem").exists().then_some("crl.pem");
    let signer = ["signer.ca.crt", "signer.ca.key"].into_iter().filter(|_| with_signer);
    for name in [CA_CERT_FILE].into_iter().chain(lists).chain(signer) {
        let path = certs.join(name);
        let mode = if name.ends_with(".key") { 0o600 } else { 0o644 };
        let written = disk::write_new(&path, mode, true, &read(from, name)?);
        written.map_err(Error::io("write", &path))?;
    }
    Ok(())
}

/// Whether this directory has the key of a CA. Without one, the node keeps its certificate.
pub(super) fn can_issue(certs: &Path) -> bool {
    has_signer(certs) || certs.join(CA_KEY_FILE).exists()
}

/// Issues a new certificate to the node, and one to an administrator unless there is a usable one.
/// `revocations` are those of the old cluster, if its CA remains in use.
fn issue_certificates(settings: &Settings, revocations: Option<&Revocations>) -> Result {
    let Settings { certs, name, members, certificate_life, .. } = settings;
    if !can_issue(certs) {
        return Ok(());
    }
    first_start::remember_signer(certs);
    let authority = Authority::load(certs)?;

    // Date the certificates after the old cluster's revocations, which allow for clock skew.
    let ahead = if revocations.is_some() { CLOCK_SKEW_MAX } else { Duration::ZERO };
    let terms = IssueParams {
        issued_at: SystemTime::now() + ahead,
        ..IssueParams::for_client(*certificate_life)
    };
    // Without an intermediate CA, the node cannot renew its certificate.
    let lifetime =
        if has_signer(certs) { IssueParams::for_node(*certificate_life) } else { terms }.lifetime;
    let node_terms = IssueParams { lifetime, ..terms };
    // The node's new key must also retire a key that a wrong clock has dated in the future.
    let node_terms =
        node_terms.not_revoked_at(revocations.map_or(0, |it| all_nodes_before_ms(it, 0)));

    let own = members.iter().filter(|member| member.name == *name);
    let hosts: Vec<_> = own.flat_map(|it| certificate_hosts(host_of(&it.client_address))).collect();
    authority.issue(&Identity::node(authority.cluster(), name), &hosts, node_terms, true)?;
    if Credentials::load(certs, "client").is_err() {
        let admin = Identity::client(authority.cluster(), "client", Role::Admin);
        authority.issue(&admin, &[], terms, true)?;
    }
    Ok(())
}

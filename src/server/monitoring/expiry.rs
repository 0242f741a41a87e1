//! Tracks when the certificates from an external CA expire. The node cannot renew them.

use std::path::Path;
use std::time::{Duration, Instant};

use rustls::pki_types::CertificateDer;
use x509_parser::prelude::{FromDer, X509Certificate};

use crate::lock::Mutex;
use crate::pki::read_certificates;
use crate::proto::report::ExternalCertificate;
use crate::server::{ExternalFiles, Settings};

/// The certificate files of the etcd port and of the peer port.
pub(crate) struct ExternalCertificates {
    /// Each set of files, with its name in metrics.
    files: Vec<(&'static str, ExternalFiles)>,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    read_at: Option<Instant>,
    certificates: Vec<ExternalCertificate>,
}

impl ExternalCertificates {
    pub(crate) fn new(settings: &Settings) -> ExternalCertificates {
        let mut files = vec![("etcd", settings.etcd.external.clone())];
        if let Some(peer) = settings.etcd_member.as_ref().and_then(|it| it.peer_files.clone()) {
            files.push(("peer", peer.server));
            files.extend(peer.client.map(|client| ("peer_client", client)));
        }
        ExternalCertificates { files, state: Mutex::default() }
    }

    /// The expiry time of each file. A file that has become unreadable keeps its time, because its
    /// previous content stays in use.
    pub(crate) fn current(&self) -> Vec<ExternalCertificate> {
        let mut state = self.state.lock();
        if state.read_at.is_none_or(|at| at.elapsed() >= READ_INTERVAL) {
            state.read_at = Some(Instant::now());
            for found in self.files.iter().flat_map(|(name, files)| expiries(name, files)) {
                state.certificates.retain(|known| known.subject != found.subject);
                state.certificates.push(found);
            }
        }
        state.certificates.clone()
    }
}

/// A chain expires with its first certificate. A CA file may also list retired CAs, so the last
/// expiry among the issuers of the chain applies, or else the last one in the file.
fn expiries(name: &str, files: &ExternalFiles) -> Vec<ExternalCertificate> {
    let [chain, trusted] = [&files.cert, &files.ca].map(|path| read(path.as_deref()));
    let [chain, trusted] = [&chain, &trusted].map(|all| {
        let parsed = all.iter().filter_map(|der| X509Certificate::from_der(der).ok());
        parsed.map(|(_, certificate)| certificate).collect::<Vec<_>>()
    });
    let issuers = trusted.iter().filter(|ca| chain.iter().any(|it| it.issuer() == ca.subject()));
    let of_ca = issuers.map(expires_ms).max().or_else(|| trusted.iter().map(expires_ms).max());
    let entry = |subject, path: Option<&Path>, expires_ms: Option<u64>| {
        let file = std::path::absolute(path?).ok()?.display().to_string();
        Some(ExternalCertificate { subject, file, expires_ms: expires_ms? })
    };
    let own = entry(name.to_owned(), files.cert.as_deref(), chain.iter().map(expires_ms).min());
    own.into_iter().chain(entry(format!("{name}_ca"), files.ca.as_deref(), of_ca)).collect()
}

fn read(path: Option<&Path>) -> Vec<CertificateDer<'static>> {
    let file = path.filter(|it| it.is_file());
    file.and_then(|it| read_certificates(it, "").ok()).unwrap_or_default()
}

fn expires_ms(certificate: &X509Certificate<'_>) -> u64 {
    u64::try_from(certificate.validity().not_after.timestamp()).unwrap_or(0) * 1000
}

const READ_INTERVAL: Duration = Duration::from_secs(5);

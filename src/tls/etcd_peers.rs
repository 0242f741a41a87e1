//! TLS between the members of a cluster that was started with `quicraft etcd`.
//!
//! These members have no Quicraft identity. As in etcd, a certificate must be issued by the trusted
//! CA and be valid for a host in the member's peer URLs. Without such certificates, members present
//! self-signed ones, so connections are encrypted but not authenticated.
//!
//! A member with certificates requires one from every member that dials it, but does not verify a
//! member that it dials at an `http://` URL. Members can therefore enable TLS one at a time.
//!
//! The files are checked for changes at every handshake.

use std::path::Path;
use std::sync::Arc;

use rustls::client::Resumption;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::server::{ClientHello, NoServerSessionStorage, ResolvesServerCert};
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use rustls::version::TLS13;
use rustls::{CertificateError, DigitallySignedStruct, DistinguishedName, Error, SignatureScheme};

use super::external::unusable;
use super::hosts::{hosts_in, verify_host};
use super::{
    External, ExternalError, ExternalFiles, ExternalKeyring, Rejection, RejectionLog,
    chain_rejection, client_provider, describe, provider,
};
use crate::lock::Mutex;
use crate::pki::Credentials;

/// The peer certificate files of a member.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PeerFiles {
    /// The member's certificate and key, the trusted CAs, and the restrictions on other members.
    pub server: ExternalFiles,
    /// The certificate and key for outgoing connections, if they differ.
    pub client: Option<ExternalFiles>,
    /// Whether an incoming connection may present a certificate for any host.
    pub skips_client_hosts: bool,
    /// Whether other members are verified. A member that listens on `http://` URLs only presents
    /// its certificate.
    pub verifies_peers: bool,
}

impl PeerFiles {
    pub fn paths(&self) -> impl Iterator<Item = &Path> {
        self.server.paths().chain(self.client.iter().flat_map(ExternalFiles::paths))
    }

    /// Checks that the files can be loaded.
    ///
    /// # Errors
    /// If a file is unusable.
    pub fn check(&self) -> Result<(), ExternalError> {
        [&self.server]
            .into_iter()
            .chain(&self.client)
            .try_for_each(|it| External::load(it).map(drop))
    }

    /// Checks that a member with the same CAs and restrictions would accept this member at `hosts`.
    ///
    /// # Errors
    /// If a file is unusable, or has a certificate that such a member would reject.
    pub fn check_accepted(&self, hosts: &[String]) -> Result<(), ExternalError> {
        let server = External::load(&self.server)?;
        let client_files = self.client.as_ref().unwrap_or(&self.server);
        let client = External::load(client_files)?;
        let rejected = |path: &Path, error| {
            unusable(path, format!("peers would reject this member: {}", describe(&error)))
        };

        let now = UnixTime::now();
        if let (Some(key), Some(path)) = (&server.key, &self.server.cert) {
            let (leaf, issuers) = (&key.cert[0], &key.cert[1..]);
            server.verify_server(leaf, issuers, now).map_err(|error| rejected(path, error))?;
            for host in hosts {
                verify_host(leaf, host).map_err(|error| rejected(path, error.into()))?;
            }
        }
        if let (Some(key), Some(path)) = (&client.key, &client_files.cert) {
            let verified = server.verify_client(&key.cert[0], &key.cert[1..], now);
            verified.map_err(|error| rejected(path, error))?;
        }
        Ok(())
    }
}

/// How a member authenticates itself and the other members.
pub struct PeerTls {
    self_signed: Arc<CertifiedKey>,
    server: Option<ExternalKeyring>,
    client: Option<ExternalKeyring>,
    skips_client_hosts: bool,
    verifies_peers: bool,
    rejections: RejectionLog,
}

impl PeerTls {
    /// Loads the files. Without files, the certificate in `self_signed` is used.
    ///
    /// # Errors
    /// If a file is unusable.
    pub fn load(
        files: Option<&PeerFiles>,
        self_signed: &Credentials,
    ) -> Result<Arc<PeerTls>, ExternalError> {
        let load = |files: Option<ExternalFiles>| files.map(ExternalKeyring::load).transpose();
        Ok(Arc::new(PeerTls {
            self_signed: Arc::clone(&self_signed.key),
            server: load(files.map(|files| files.server.clone()))?,
            client: load(files.and_then(|files| files.client.clone()))?,
            skips_client_hosts: files.is_some_and(|files| files.skips_client_hosts),
            verifies_peers: files.is_some_and(|files| files.verifies_peers),
            rejections: RejectionLog::default(),
        }))
    }

    /// The TLS configuration of the peer port.
    ///
    /// # Errors
    /// If the crypto provider lacks the required cipher suites.
    pub fn server(self: &Arc<Self>, protocol: &[u8]) -> Result<rustls::ServerConfig, Error> {
        let mut tls = rustls::ServerConfig::builder_with_provider(provider())
            .with_protocol_versions(&[&TLS13])?
            .with_client_cert_verifier(self.clone())
            .with_cert_resolver(self.clone());
        tls.alpn_protocols = vec![protocol.to_vec()];
        tls.send_tls13_tickets = 0;
        tls.session_storage = Arc::new(NoServerSessionStorage {});
        Ok(tls)
    }

    /// The TLS configuration for etcd's own requests to the peer port. etcd 3.4 needs TLS 1.2.
    pub(crate) fn https_server(self: &Arc<Self>) -> rustls::ServerConfig {
        let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
        rustls::ServerConfig::builder_with_provider(provider)
            .with_safe_default_protocol_versions()
            .expect("the default provider supports the default versions")
            .with_client_cert_verifier(self.clone())
            .with_cert_resolver(self.clone())
    }

    /// The TLS configuration for one dial to `host`, and the verifier that records a rejection.
    /// Without a host, the dialed member is not verified.
    ///
    /// # Errors
    /// If the crypto provider lacks the required cipher suites.
    pub fn client(
        self: &Arc<Self>,
        protocol: &[u8],
        host: Option<&str>,
    ) -> Result<(rustls::ClientConfig, Arc<HostVerifier>), Error> {
        let host = host.filter(|_| self.verifies_peers).map(str::to_owned);
        let verifier =
            Arc::new(HostVerifier { tls: self.clone(), host, rejection: Mutex::new(None) });
        let key = self.key_in(self.client.as_ref().or(self.server.as_ref()));
        let mut tls = rustls::ClientConfig::builder_with_provider(client_provider())
            .with_protocol_versions(&[&TLS13])?
            .dangerous()
            .with_custom_certificate_verifier(verifier.clone())
            .with_client_cert_resolver(Arc::new(SingleCertAndKey::from(key)));
        tls.alpn_protocols = vec![protocol.to_vec()];
        tls.resumption = Resumption::disabled();
        Ok((tls, verifier))
    }

    /// Whether members are authenticated.
    pub fn has_certificates(&self) -> bool {
        self.verifies_peers
    }

    /// Whether the verified chain of an incoming connection proves one of these hosts. A separate
    /// client certificate need not name any host.
    pub fn proves_host(&self, chain: &[CertificateDer<'_>], hosts: &[&str]) -> bool {
        if !self.has_certificates() || self.skips_client_hosts {
            return true;
        }
        let Some(leaf) = chain.first() else { return false };
        let has_no_hosts = || hosts_in(leaf) == (Vec::new(), Vec::new());
        hosts.iter().any(|host| verify_host(leaf, host).is_ok())
            || self.client.is_some() && has_no_hosts()
    }

    /// The DNS names in the first certificate of a chain, except for wildcards.
    pub(crate) fn dns_names(chain: &[CertificateDer<'_>]) -> Vec<String> {
        let names = chain.first().into_iter().flat_map(|leaf| hosts_in(leaf).0);
        names.filter(|name| !name.starts_with('*')).collect()
    }

    /// The chain that this member presents when it dials.
    pub(crate) fn client_chain(&self) -> Vec<CertificateDer<'static>> {
        self.key_in(self.client.as_ref().or(self.server.as_ref())).cert.clone()
    }

    /// Verifies the chain of a member that was dialed at `host`.
    pub(crate) fn verify_dialed(
        &self,
        chain: &[CertificateDer<'_>],
        host: &str,
    ) -> Result<(), Error> {
        self.verify_chain(chain, true)?;
        let leaf = chain.first().filter(|_| self.verifies_peers);
        leaf.map_or(Ok(()), |leaf| Ok(verify_host(leaf, host)?))
    }

    /// Verifies this member's certificates as a member that dials it at `host` would. That member
    /// may trust other CAs and allow other names, so neither is a reason to fail.
    pub(crate) fn verify_own(&self, host: &str) -> Result<(), Error> {
        use CertificateError::{ApplicationVerificationFailure, BadSignature, UnknownIssuer};
        let server = self.verify_dialed(&self.key_in(self.server.as_ref()).cert, host);
        let results = [server, self.verify_chain(&self.client_chain(), false)];
        results.into_iter().try_for_each(|result| match result {
            Err(Error::InvalidCertificate(
                UnknownIssuer | BadSignature | ApplicationVerificationFailure,
            )) => Ok(()),
            result => result,
        })
    }

    /// Verifies a chain against the current files, but not against a host. `is_server` says whether
    /// its owner accepted the connection.
    ///
    /// # Errors
    /// Why the chain is rejected.
    pub fn verify(&self, chain: &[CertificateDer<'_>], is_server: bool) -> Result<(), Rejection> {
        self.verify_chain(chain, is_server).map_err(chain_rejection)
    }

    fn verify_chain(&self, chain: &[CertificateDer<'_>], is_server: bool) -> Result<(), Error> {
        let Some(current) =
            self.server.as_ref().filter(|_| self.verifies_peers).map(ExternalKeyring::current)
        else {
            return Ok(());
        };
        let [leaf, rest @ ..] = chain else { return Err(Error::NoCertificatesPresented) };
        if current.roots.is_none() {
            return Err(Error::General("this member has no --peer-trusted-ca-file".to_owned()));
        }
        let verify = if is_server { External::verify_server } else { External::verify_client };
        verify(&current, leaf, rest, UnixTime::now())
    }

    fn key_in(&self, keyring: Option<&ExternalKeyring>) -> Arc<CertifiedKey> {
        let loaded = keyring.and_then(|keyring| keyring.current().key.clone());
        loaded.unwrap_or_else(|| Arc::clone(&self.self_signed))
    }
}

/// Omits the private keys.
impl std::fmt::Debug for PeerTls {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("PeerTls").finish_non_exhaustive()
    }
}

fn chain_of<'a>(leaf: &CertificateDer<'a>, rest: &[CertificateDer<'a>]) -> Vec<CertificateDer<'a>> {
    std::iter::once(leaf).chain(rest).cloned().collect()
}

impl ResolvesServerCert for PeerTls {
    fn resolve(&self, _: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        Some(self.key_in(self.server.as_ref()))
    }
}

impl ClientCertVerifier for PeerTls {
    fn offer_client_auth(&self) -> bool {
        self.has_certificates()
    }

    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        &[]
    }

    fn verify_client_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        _: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        self.verify_chain(&chain_of(end_entity, intermediates), false)
            .inspect_err(|error| self.rejections.warn_of_chain("peer port", end_entity, error))?;
        Ok(ClientCertVerified::assertion())
    }

    verify_signatures!();
}

/// Verifies that the member that was dialed has a certificate for the host in its peer URL.
#[derive(Debug)]
pub struct HostVerifier {
    tls: Arc<PeerTls>,
    host: Option<String>,
    rejection: Mutex<Option<Rejection>>,
}

impl HostVerifier {
    /// Why the member's certificate was rejected, if it was.
    pub fn rejection(&self) -> Option<Rejection> {
        self.rejection.lock().clone()
    }
}

impl ServerCertVerifier for HostVerifier {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        _: &ServerName<'_>,
        _ocsp_response: &[u8],
        _: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        let Some(host) = &self.host else { return Ok(ServerCertVerified::assertion()) };
        let verified = self.tls.verify_dialed(&chain_of(end_entity, intermediates), host);
        *self.rejection.lock() = verified.clone().err().map(chain_rejection);
        verified.map(|()| ServerCertVerified::assertion())
    }

    verify_signatures!();
}

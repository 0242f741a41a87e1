//! Runs the steps of a CA rotation on a node.

use std::time::SystemTime;

use super::Issuer;
use crate::pki::{
    Certificate, Credentials, Error, distrust, signer_certificate, trust, trusted, use_signer,
};
use crate::proto::certificates::{Authorities, AuthorityStep, TrustedAuthority};

impl Issuer {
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
                use_signer(dir, name, (certificate, key), self.lifetime)
            }
            AuthorityStep::Drop { id } => distrust(dir, name, id),
        };
        done.and_then(|()| self.authorities(credentials)).map_err(|error| error.to_string())
    }

    fn authorities(&self, credentials: &Credentials) -> Result<Authorities, Error> {
        let known = trusted(&self.certs, credentials)?;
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
        let life_s = self.lifetime.as_secs();
        Ok(Authorities { trusted, own, signs_since_s, life_s, revoked: Vec::new() })
    }
}

/// Converts a time to Unix seconds.
fn seconds(moment: SystemTime) -> u64 {
    moment.duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default().as_secs()
}

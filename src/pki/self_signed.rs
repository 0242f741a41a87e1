//! The credentials of a node that belongs to no Quicraft CA.

use aws_lc_rs::hmac;
use rcgen::{CertificateParams, DnType, ExtendedKeyUsagePurpose, SanType};
use rustls::pki_types::PrivateKeyDer;

use super::authority::{days, issue_error, new_key, set_validity};
use super::{AUTHORITY_DAYS, Credentials, Error, Identity};

impl Credentials {
    /// Generates a self-signed certificate for `hosts`. The name in `identity` may be any text,
    /// and `secret` replaces the private key in [`Credentials::derive_secret`].
    ///
    /// # Errors
    /// If the cluster name or a host is invalid, or the random number generator fails.
    pub(crate) fn self_signed(
        identity: Identity,
        hosts: &[String],
        secret: &[u8],
    ) -> Result<Credentials, Error> {
        let key = new_key()?;
        let mut params = CertificateParams::new(hosts).map_err(issue_error)?;
        let uri = Identity::node(&identity.cluster, "self-signed").to_string();
        params.subject_alt_names.push(SanType::URI(uri.try_into().map_err(issue_error)?));
        params.distinguished_name.push(DnType::CommonName, identity.name());
        params.extended_key_usages =
            vec![ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth];
        set_validity(&mut params, std::time::SystemTime::now() + days(AUTHORITY_DAYS));
        let chain = vec![params.self_signed(&key).map_err(issue_error)?.der().clone()];
        let key = PrivateKeyDer::Pkcs8(key.serialize_der().into());
        let assembled = Credentials::assemble(&chain, chain.clone(), key);
        let mut credentials = assembled.map_err(|error| Error::Make(error.to_string()))?;
        credentials.identity = identity;
        credentials.authorities.clear();
        credentials.secret = hmac::Key::new(hmac::HMAC_SHA256, secret);
        Ok(credentials)
    }
}

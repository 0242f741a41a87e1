//! Issues and verifies auth tokens that are JSON Web Tokens, with etcd's claims.
//!
//! The cluster stores nothing about such a token. As in etcd, a token is valid until it expires or
//! until any user or role changes, and the client then authenticates again.

mod es512;

use std::cmp::Ordering;
use std::fs::File;
use std::io::Read;
use std::path::Path;
use std::time::Duration;

use aws_lc_rs::signature::{
    ECDSA_P256_SHA256_FIXED_SIGNING, ECDSA_P384_SHA384_FIXED_SIGNING, EcdsaKeyPair,
};
use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use jsonwebtoken::{Algorithm, DecodingKey, EncodingKey, Header, Validation};
use rustls::crypto::aws_lc_rs::sign::any_supported_type;
use rustls::pki_types::PrivateKeyDer;
use serde::{Deserialize, Deserializer, Serialize};
use tonic::Status;
use x509_parser::der_parser::parse_der;
use x509_parser::prelude::{FromDer, SubjectPublicKeyInfo};

use self::es512::Es512;
use super::errors::{self, Result};
use crate::pki::{self, pem, token_digest};
use crate::server::JwtSettings;
use crate::store::ClusterMetadata;
use crate::text_input::SETTINGS_BYTES_MAX;

/// The keys and the rules for tokens.
pub(super) struct Jwt {
    keys: Keys,
    ttl: Duration,
}

enum Keys {
    Library(Box<LibraryKeys>),
    Es512(Box<Es512>),
}

/// The keys for a method that `jsonwebtoken` implements.
struct LibraryKeys {
    header: Header,
    signing: Option<EncodingKey>,
    verifying: DecodingKey,
    validation: Validation,
}

#[derive(Default, Serialize, Deserialize)]
pub(super) struct Claims {
    pub(super) username: String,
    /// The auth revision at which the token was issued.
    #[serde(deserialize_with = "revision")]
    pub(super) revision: u64,
    #[serde(skip_deserializing)]
    exp: u64,
    /// A digest of the user's salted password hash. Other issuers omit it.
    #[serde(rename = "quicraft_login")]
    login: Option<String>,
}

impl Claims {
    /// Whether no change to the users and roles has invalidated the token. As in etcd, an outdated
    /// token still serves an administrator and renews leases, but only until its password changes.
    /// `users` must be up to date if the token has a later revision.
    pub(super) fn is_current(
        &self,
        metadata: &ClusterMetadata,
        jwt: &Jwt,
        accesses_keys: bool,
    ) -> bool {
        let has_password = || self.login.is_some() && self.login == login(metadata, &self.username);
        match self.revision.cmp(&metadata.revision) {
            Ordering::Less => {
                (!accesses_keys || metadata.is_root(&self.username)) && has_password()
            }
            // A restored cluster can reach the same revision with other users.
            Ordering::Equal => self.login.is_none() || has_password(),
            // The token predates a restore, unless its issuer cannot know the revision.
            Ordering::Greater => self.login.is_none() && !jwt.can_issue(),
        }
    }
}

fn login(metadata: &ClusterMetadata, name: &str) -> Option<String> {
    let hash = metadata.users.get(name)?.password.as_ref()?;
    Some(BASE64_STANDARD.encode(token_digest(&hash.0)))
}

/// etcd reads the claim as a floating-point number, so other issuers may write `7.0`.
fn revision<'de, D: Deserializer<'de>>(input: D) -> Result<u64, D::Error> {
    let number = serde_json::Number::deserialize(input)?;
    let truncated = number.as_f64().filter(|it| *it >= 0.0).map(|it| it as u64);
    number.as_u64().or(truncated).ok_or_else(|| serde::de::Error::custom("negative revision"))
}

impl LibraryKeys {
    fn load(settings: &JwtSettings) -> Result<LibraryKeys, String> {
        let JwtSettings { method, public_key, private_key, .. } = settings;
        let algorithm = method.parse().map_err(|_| {
            format!("sign-method {method:?} is not supported; expected one of {METHODS}")
        })?;
        let private = private_key.as_deref().map(|path| {
            if is_hmac(algorithm) {
                load_key(path, method, |_, secret| Ok(secret.to_vec()), |it| hmac_keys(it))
            } else {
                load_key(path, method, pem::private_key, |key| key_pair(key, algorithm))
            }
        });
        let (signing, derived) = private.transpose()?.unzip();
        // A public key must never serve as the secret of an HMAC.
        let public = public_key.as_deref().filter(|_| !is_hmac(algorithm));
        let public = public.map(|path| {
            load_key(path, method, pem::public_key, |der| public_key_in(der, algorithm))
        });
        let verifying = public.transpose()?.or(derived).ok_or("priv-key is missing")?;
        let mut validation = Validation::new(algorithm);
        validation.required_spec_claims.clear();
        (validation.leeway, validation.validate_nbf, validation.validate_aud) = (0, true, false);
        Ok(LibraryKeys { header: Header::new(algorithm), signing, verifying, validation })
    }
}

impl Jwt {
    /// Reads the keys, and checks that they belong together.
    pub(super) fn load(settings: &JwtSettings) -> Result<Jwt, String> {
        let method = settings.method.as_str();
        let keys = match method {
            es512::METHOD => Keys::Es512(Box::new(Es512::load(settings)?)),
            _ => Keys::Library(Box::new(LibraryKeys::load(settings)?)),
        };
        let jwt = Jwt { keys, ttl: settings.ttl };
        let sample = Claims { exp: u32::MAX.into(), ..Claims::default() };
        if jwt.can_issue() && jwt.sign(&sample).and_then(|token| jwt.verify(&token)).is_err() {
            return Err(format!("pub-key and priv-key are not a key pair for {method}"));
        }
        Ok(jwt)
    }

    /// Whether users can log in with a password, rather than only with another issuer's token.
    pub(super) fn can_issue(&self) -> bool {
        match &self.keys {
            Keys::Library(keys) => keys.signing.is_some(),
            Keys::Es512(keys) => keys.signing.is_some(),
        }
    }

    /// Issues a token to a user whose password was verified against `users`.
    pub(super) fn issue(&self, metadata: &ClusterMetadata, username: String) -> Result<String> {
        let exp = jsonwebtoken::get_current_timestamp().saturating_add(self.ttl.as_secs());
        self.sign(&Claims {
            login: login(metadata, &username),
            username,
            revision: metadata.revision,
            exp,
        })
    }

    fn sign(&self, claims: &Claims) -> Result<String> {
        let verify_only = || Status::unknown("auth: token signing attempted with verify-only key");
        let token = match &self.keys {
            Keys::Library(keys) => {
                let key = keys.signing.as_ref().ok_or_else(verify_only)?;
                jsonwebtoken::encode(&keys.header, claims, key).ok()
            }
            Keys::Es512(keys) => {
                es512::sign(keys.signing.as_ref().ok_or_else(verify_only)?, claims)
            }
        };
        token.ok_or_else(|| Status::internal("cannot sign an auth token"))
    }

    /// Checks a token's algorithm, signature and validity period.
    pub(super) fn verify(&self, token: &str) -> Result<Claims> {
        let claims = match &self.keys {
            Keys::Library(keys) => {
                let decoded = jsonwebtoken::decode(token, &keys.verifying, &keys.validation);
                decoded.ok().map(|it| it.claims)
            }
            Keys::Es512(keys) => keys.verify(token),
        };
        Ok(claims.ok_or(errors::INVALID_TOKEN)?)
    }
}

/// Reads a file byte for byte, as etcd does for a secret. `decode` extracts the key, and `convert`
/// returns `None` if the key does not suit the method.
fn load_key<D, K>(
    path: &Path,
    method: &str,
    decode: fn(&Path, &[u8]) -> Result<D, pki::Error>,
    convert: impl Fn(&D) -> Option<K>,
) -> Result<K, String> {
    let mut content = Vec::new();
    File::open(path)
        .and_then(|file| file.take(SETTINGS_BYTES_MAX + 1).read_to_end(&mut content))
        .map_err(|error| format!("cannot read {}: {error}", path.display()))?;

    let size = if method.starts_with(['R', 'P']) { " with at least 2048 bits" } else { "" };
    let missing = || format!("{} does not contain a key for {method}{size}", path.display());
    if content.is_empty() || content.len() as u64 > SETTINGS_BYTES_MAX {
        return Err(missing());
    }
    match decode(path, &content) {
        Ok(key) => convert(&key).ok_or_else(missing),
        Err(pki::Error::Pem { .. }) => Err(missing()),
        Err(error) => Err(error.to_string()),
    }
}

fn is_hmac(algorithm: Algorithm) -> bool {
    matches!(algorithm, Algorithm::HS256 | Algorithm::HS384 | Algorithm::HS512)
}

fn hmac_keys(secret: &[u8]) -> Option<(EncodingKey, DecodingKey)> {
    EncodingKey::from_secret(secret).ok().zip(DecodingKey::from_secret(secret).ok())
}

/// Converts a private key in PKCS#1, PKCS#8 or SEC1 format.
fn key_pair(key: &PrivateKeyDer<'_>, algorithm: Algorithm) -> Option<(EncodingKey, DecodingKey)> {
    let der = key.secret_der();
    let ecdsa = |curve| {
        let pkcs8 = EcdsaKeyPair::from_private_key_der(curve, der).ok()?.to_pkcs8v1().ok()?;
        Some(EncodingKey::from_ec_der(pkcs8.as_ref()))
    };
    let signing = match (algorithm, key) {
        (Algorithm::ES256, _) => ecdsa(&ECDSA_P256_SHA256_FIXED_SIGNING)?,
        (Algorithm::ES384, _) => ecdsa(&ECDSA_P384_SHA384_FIXED_SIGNING)?,
        (Algorithm::EdDSA, _) => EncodingKey::from_ed_der(der),
        (_, PrivateKeyDer::Pkcs8(_)) => {
            // The third field is the key in PKCS#1 format (RFC 5208, 5).
            let (_, info) = parse_der(der).ok()?;
            EncodingKey::from_rsa_der(info.as_sequence().ok()?.get(2)?.as_slice().ok()?)
        }
        _ => EncodingKey::from_rsa_der(der),
    };
    let verifying = verifying_key(&any_supported_type(key).ok()?.public_key()?, algorithm)?;
    Some((signing, verifying))
}

/// Converts the result of [`pem::public_key`].
fn public_key_in(der: &[u8], algorithm: Algorithm) -> Option<DecodingKey> {
    verifying_key(der, algorithm).or_else(|| rsa_key(der))
}

fn verifying_key(info: &[u8], algorithm: Algorithm) -> Option<DecodingKey> {
    let key = SubjectPublicKeyInfo::from_der(info).ok()?.1.subject_public_key.data;
    match algorithm {
        Algorithm::ES256 | Algorithm::ES384 => Some(DecodingKey::from_ec_der(&key)),
        Algorithm::EdDSA => (key.len() == 32).then(|| DecodingKey::from_ed_der(&key)),
        _ => rsa_key(&key),
    }
}

/// A key with fewer than 2048 bits would load, and then verify no token.
fn rsa_key(pkcs1: &[u8]) -> Option<DecodingKey> {
    let (_, key) = parse_der(pkcs1).ok()?;
    let modulus = key.as_sequence().ok()?.first()?.as_slice().ok()?;
    (modulus.len() >= 2048 / 8).then(|| DecodingKey::from_rsa_der(pkcs1))
}

const METHODS: &str =
    "RS256, RS384, RS512, PS256, PS384, PS512, ES256, ES384, ES512, EdDSA, HS256, HS384, HS512";

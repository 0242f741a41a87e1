//! Tokens that are signed with ECDSA on P-521 (RFC 7518, 3.4), which `jsonwebtoken` lacks.

use aws_lc_rs::rand::SystemRandom;
use aws_lc_rs::signature::{
    ECDSA_P521_SHA512_FIXED, ECDSA_P521_SHA512_FIXED_SIGNING, EcdsaKeyPair, KeyPair,
    UnparsedPublicKey,
};
use base64::Engine;
use base64::prelude::BASE64_URL_SAFE_NO_PAD as BASE64;
use rustls::pki_types::PrivateKeyDer;
use serde_json::{Value, json};
use x509_parser::prelude::{FromDer, SubjectPublicKeyInfo};

use super::{Claims, load_key};
use crate::pki::pem;
use crate::server::JwtSettings;

pub(super) struct Es512 {
    pub(super) signing: Option<EcdsaKeyPair>,
    point: Vec<u8>,
}

impl Es512 {
    pub(super) fn load(settings: &JwtSettings) -> Result<Es512, String> {
        let private = settings.private_key.as_deref();
        let private = private.map(|it| load_key(it, METHOD, pem::private_key, key_pair));
        let public = settings.public_key.as_deref();
        let public = public.map(|it| load_key(it, METHOD, pem::public_key, |der| point_in(der)));
        let signing = private.transpose()?;
        let derived = signing.as_ref().map(|key| key.public_key().as_ref().to_vec());
        Ok(Es512 { signing, point: public.transpose()?.or(derived).ok_or("priv-key is missing")? })
    }

    pub(super) fn verify(&self, token: &str) -> Option<Claims> {
        let (message, signature) = token.rsplit_once('.')?;
        let key = UnparsedPublicKey::new(&ECDSA_P521_SHA512_FIXED, &self.point);
        key.verify(message.as_bytes(), &BASE64.decode(signature).ok()?).ok()?;
        let parse = |part: &str| serde_json::from_slice::<Value>(&BASE64.decode(part).ok()?).ok();
        let (header, claims) = message.split_once('.')?;
        let (header, claims) = (parse(header)?, parse(claims)?);
        let now = jsonwebtoken::get_current_timestamp() as f64;
        let time = |name: &str| claims.get(name).map_or(Some(now), Value::as_f64);
        // No critical extension is supported (RFC 7515, 4.1.11).
        let is_supported = header["alg"] == METHOD && header.get("crit").is_none();
        let is_valid = is_supported && (time("nbf")?..=time("exp")?).contains(&now);
        serde_json::from_value(claims).ok().filter(|_| is_valid)
    }
}

pub(super) fn sign(key: &EcdsaKeyPair, claims: &Claims) -> Option<String> {
    let parts = [json!({"alg": METHOD, "typ": "JWT"}), json!(claims)];
    let message = parts.map(|part| BASE64.encode(part.to_string())).join(".");
    let signature = key.sign(&SystemRandom::new(), message.as_bytes()).ok()?;
    Some(format!("{message}.{}", BASE64.encode(signature)))
}

fn key_pair(key: &PrivateKeyDer<'_>) -> Option<EcdsaKeyPair> {
    EcdsaKeyPair::from_private_key_der(&ECDSA_P521_SHA512_FIXED_SIGNING, key.secret_der()).ok()
}

fn point_in(info: &[u8]) -> Option<Vec<u8>> {
    let point = SubjectPublicKeyInfo::from_der(info).ok()?.1.subject_public_key.data.to_vec();
    (point.len() == POINT_BYTES).then_some(point)
}

pub(super) const METHOD: &str = "ES512";
/// The size of an uncompressed point.
const POINT_BYTES: usize = 133;

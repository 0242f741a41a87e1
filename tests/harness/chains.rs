//! Certificates with arbitrary fields, and seeded chains of them. They are encoded here, because
//! rcgen cannot write X.509 v1, policies or invalid fields.

mod random;

use std::sync::Arc;
use std::time::{Duration, SystemTime};

use base64::Engine;
use base64::engine::general_purpose::STANDARD as BASE64;
use rcgen::{KeyPair, PublicKeyData, SigningKey};

pub use self::random::Chain;

/// The last number of the OIDs under 2.5.29.
pub const KEY_ID: u8 = 14;
pub const KEY_USAGE: u8 = 15;
pub const NAMES: u8 = 17;
pub const BASIC_CONSTRAINTS: u8 = 19;
pub const NAME_CONSTRAINTS: u8 = 30;
pub const POLICIES: u8 = 32;
pub const POLICY_MAPPINGS: u8 = 33;
pub const POLICY_CONSTRAINTS: u8 = 36;
pub const EXTENDED_KEY_USAGE: u8 = 37;
pub const INHIBIT_ANY_POLICY: u8 = 54;
pub const UNKNOWN: u8 = 99;

pub const SERVER_AUTH: &[u8] = b"\x06\x08\x2b\x06\x01\x05\x05\x07\x03\x01";
pub const CLIENT_AUTH: &[u8] = b"\x06\x08\x2b\x06\x01\x05\x05\x07\x03\x02";
pub const ANY_USAGE: &[u8] = b"\x06\x04\x55\x1d\x25\x00";

/// The fields of a certificate, with its key.
#[derive(Clone, Debug)]
pub struct Template {
    pub version: u8,
    pub serial: Vec<u8>,
    pub organization: String,
    /// The encoded string.
    pub common_name: Vec<u8>,
    /// The start and the end of the validity period, in days from now.
    pub days: [i32; 2],
    /// The number, criticality and value of each extension. Only version 3 has them.
    pub extensions: Vec<(u8, bool, Vec<u8>)>,
    pub key: Arc<KeyPair>,
    /// Replaces the `SubjectPublicKeyInfo` of `key`.
    pub public_key: Option<Vec<u8>>,
    /// Replaces the OID of the signature algorithm.
    pub algorithm: Option<&'static [u8]>,
}

impl Template {
    /// A valid certificate without extensions.
    pub fn leaf(name: &str) -> Template {
        Template {
            version: 3,
            serial: vec![1],
            organization: "tests".to_owned(),
            common_name: der(0x0c, name.as_bytes()),
            days: [-2, 30],
            extensions: Vec::new(),
            key: Arc::new(KeyPair::generate().unwrap()),
            public_key: None,
            algorithm: None,
        }
    }

    pub fn ca(name: &str) -> Template {
        Template::leaf(name).with(BASIC_CONSTRAINTS, true, basic_constraints(true, None))
    }

    /// Adds or replaces an extension.
    pub fn with(mut self, id: u8, is_critical: bool, value: Vec<u8>) -> Template {
        self.extensions.retain(|extension| extension.0 != id);
        self.extensions.push((id, is_critical, value));
        self
    }

    pub fn self_signed(&self) -> Vec<u8> {
        self.signed_by(self)
    }

    pub fn signed_by(&self, issuer: &Template) -> Vec<u8> {
        let own: &[u8] = match issuer.key.algorithm() {
            it if it == &rcgen::PKCS_ED25519 => b"\x2b\x65\x70",
            it if it == &rcgen::PKCS_ECDSA_P384_SHA384 => b"\x2a\x86\x48\xce\x3d\x04\x03\x03",
            _ => b"\x2a\x86\x48\xce\x3d\x04\x03\x02",
        };
        let algorithm = sequence([der(6, self.algorithm.unwrap_or(own))]);
        let mut fields = Vec::new();
        if self.version > 1 {
            fields.push(der(0xa0, &der(2, &[self.version - 1])));
        }
        fields.extend([der(2, &self.serial), algorithm.clone(), issuer.name()]);
        fields.extend([sequence(self.days.map(time)), self.name()]);
        fields.push(self.public_key.clone().unwrap_or_else(|| self.key.subject_public_key_info()));
        if self.version == 3 && !self.extensions.is_empty() {
            let each = self.extensions.iter().map(|(id, is_critical, value)| {
                let critical = if *is_critical { der(1, &[0xff]) } else { Vec::new() };
                sequence([der(6, &[0x55, 0x1d, *id]), critical, der(4, value)])
            });
            fields.push(der(0xa3, &sequence(each)));
        }

        let content = sequence(fields);
        let signature = [vec![0], issuer.key.sign(&content).unwrap()].concat();
        sequence([content, algorithm, der(3, &signature)])
    }

    fn name(&self) -> Vec<u8> {
        let attribute = |id, value| der(0x31, &sequence([der(6, &[0x55, 4, id]), value]));
        let organization = der(0x0c, self.organization.as_bytes());
        sequence([attribute(10, organization), attribute(3, self.common_name.clone())])
    }
}

pub fn basic_constraints(is_ca: bool, path_length: Option<u8>) -> Vec<u8> {
    let flag = is_ca.then(|| der(1, &[0xff]));
    sequence(flag.into_iter().chain(path_length.map(|it| der(2, &[it]))))
}

/// Encodes a value with this tag.
pub fn der(tag: u8, content: &[u8]) -> Vec<u8> {
    let header = match u16::try_from(content.len()).unwrap().to_be_bytes() {
        [0, short @ ..0x80] => vec![tag, short],
        [0, low] => vec![tag, 0x81, low],
        [high, low] => vec![tag, 0x82, high, low],
    };
    [&header, content].concat()
}

pub fn sequence(fields: impl IntoIterator<Item = impl AsRef<[u8]>>) -> Vec<u8> {
    der(0x30, &fields.into_iter().flat_map(|it| it.as_ref().to_vec()).collect::<Vec<_>>())
}

/// Encodes certificates in PEM format.
pub fn pem(certificates: &[Vec<u8>]) -> String {
    let section = |der| {
        let body = BASE64.encode(der);
        format!("-----BEGIN CERTIFICATE-----\n{body}\n-----END CERTIFICATE-----\n")
    };
    certificates.iter().map(section).collect()
}

fn time(days: i32) -> Vec<u8> {
    let distance = Duration::from_secs(86_400) * days.unsigned_abs();
    let time = if days < 0 { SystemTime::now() - distance } else { SystemTime::now() + distance };
    let text = humantime::format_rfc3339_seconds(time).to_string().replace(['-', ':', 'T'], "");
    der(0x18, text.as_bytes())
}

//! The fields of a certificate that determine whether a chain is valid, and the rules of syntax
//! that Go's parser enforces and x509-parser does not.

use std::collections::BTreeSet;

use rustls::Side;
use x509_parser::asn1_rs::{Any, Oid, Tag};
use x509_parser::extensions::{PolicyConstraints, PolicyMapping};
use x509_parser::prelude::{
    BasicConstraints, ExtendedKeyUsage, FromDer, GeneralName, KeyUsage, NameConstraints,
    ParsedExtension, X509Certificate, X509Extension, X509Version,
};

use super::{Defect, names, signature};

/// A parsed certificate.
pub(super) struct Profile<'a> {
    pub(super) der: &'a [u8],
    pub(super) x509: X509Certificate<'a>,
    pub(super) basic_constraints: Option<BasicConstraints>,
    pub(super) key_usage: Option<KeyUsage>,
    extended_key_usage: Option<ExtendedKeyUsage<'a>>,
    /// The subject alternative names.
    pub(super) names: Vec<GeneralName<'a>>,
    pub(super) name_constraints: Option<NameConstraints<'a>>,
    pub(super) policies: Vec<Oid<'a>>,
    pub(super) policy_mappings: Vec<PolicyMapping<'a>>,
    pub(super) policy_constraints: Option<PolicyConstraints>,
    pub(super) inhibit_any_policy: Option<u32>,
    pub(super) key_id: Option<&'a [u8]>,
    pub(super) issuer_key_id: Option<&'a [u8]>,
}

impl<'a> Profile<'a> {
    pub(super) fn parse(der: &'a [u8]) -> Option<Profile<'a>> {
        let ([], x509) = X509Certificate::from_der(der).ok()? else { return None };
        let mut profile = Profile {
            der,
            x509,
            basic_constraints: None,
            key_usage: None,
            extended_key_usage: None,
            names: Vec::new(),
            name_constraints: None,
            policies: Vec::new(),
            policy_mappings: Vec::new(),
            policy_constraints: None,
            inhibit_any_policy: None,
            key_id: None,
            issuer_key_id: None,
        };
        for extension in profile.x509.tbs_certificate.extensions() {
            use ParsedExtension as E;
            match extension.parsed_extension().clone() {
                E::BasicConstraints(it) => profile.basic_constraints = Some(it),
                E::KeyUsage(it) => profile.key_usage = Some(it),
                E::ExtendedKeyUsage(it) => profile.extended_key_usage = Some(it),
                E::SubjectAlternativeName(it) => profile.names = it.general_names,
                E::NameConstraints(it) => profile.name_constraints = Some(it),
                E::CertificatePolicies(all) => {
                    profile.policies = all.into_iter().map(|it| it.policy_id).collect();
                }
                E::PolicyMappings(it) => profile.policy_mappings = it.mappings,
                E::PolicyConstraints(it) => profile.policy_constraints = Some(it),
                E::InhibitAnyPolicy(it) => profile.inhibit_any_policy = Some(it.skip_certs),
                E::SubjectKeyIdentifier(it) => profile.key_id = Some(it.0),
                E::AuthorityKeyIdentifier(it) => {
                    profile.issuer_key_id = it.key_identifier.map(|id| id.0);
                }
                _ => {}
            }
        }
        Some(profile)
    }

    pub(super) fn check_syntax(&self) -> Result<(), Defect> {
        let require = |holds, rule| if holds { Ok(()) } else { Err(Defect::Syntax(rule)) };
        let x509 = &self.x509;
        let has_extensions = !x509.extensions().is_empty();
        let is_old = [X509Version::V1, X509Version::V2].contains(&x509.version());
        require(
            x509.version() == X509Version::V3 || (is_old && !has_extensions),
            "its version is invalid",
        )?;
        let is_valid_serial =
            matches!(x509.raw_serial(), [0] | [0, 0x80..=0xff, ..] | [1..0x80, ..]);
        require(is_valid_serial, "its serial number is negative or padded")?;
        require(x509.signature == x509.signature_algorithm, "its signature algorithms differ")?;
        require(signature::is_well_formed(x509.public_key()), "its public key is invalid")?;

        let mut attributes =
            x509.subject().iter_attributes().chain(x509.issuer().iter_attributes());
        require(
            attributes.all(|it| decode_string(it.attr_value()).is_some()),
            "its subject or issuer has an invalid string, or an unsupported string type",
        )?;
        require(
            are_distinct(x509.extensions().iter().map(|it| &it.oid)),
            "it repeats an extension",
        )?;
        require(x509.extensions().iter().all(is_well_formed), "it has an invalid extension")?;
        require(are_distinct(self.policies.iter()), "it repeats a certificate policy")?;
        require(
            self.names.iter().all(names::is_valid_name),
            "it has an invalid subject alternative name",
        )?;
        require(
            self.name_constraints.as_ref().is_none_or(names::are_valid_constraints),
            "it has an invalid name constraint",
        )
    }

    /// Whether a critical extension has content that the verifier does not evaluate.
    pub(super) fn has_unknown_critical_extension(&self) -> bool {
        let is_evaluated = |extension: &X509Extension<'_>| match extension.parsed_extension() {
            ParsedExtension::SubjectAlternativeName(_) => {
                self.names.iter().any(names::is_supported)
            }
            ParsedExtension::NameConstraints(it) => names::subtrees(it).all(names::is_supported),
            _ => is_known(&extension.oid),
        };
        self.x509.extensions().iter().any(|it| it.critical && !is_evaluated(it))
    }

    /// Whether the extended key usage allows this side of a connection. An empty list allows both.
    pub(super) fn allows(&self, side: Side) -> bool {
        let Some(usage) = &self.extended_key_usage else { return true };
        let is_listed = match side {
            Side::Client => usage.client_auth,
            Side::Server => usage.server_auth,
        };
        let has_other = usage.client_auth
            || usage.server_auth
            || usage.code_signing
            || usage.email_protection
            || usage.time_stamping
            || usage.ocsp_signing
            || !usage.other.is_empty();
        is_listed || usage.any || !has_other
    }

    pub(super) fn is_self_issued(&self) -> bool {
        self.x509.subject().as_raw() == self.x509.issuer().as_raw()
    }

    /// Whether a path with both certificates would contain a loop.
    pub(super) fn is_same_entity(&self, other: &Profile<'_>) -> bool {
        self.x509.subject().as_raw() == other.x509.subject().as_raw()
            && self.x509.public_key().raw == other.x509.public_key().raw
            && self.names == other.names
    }
}

/// The common name (CN) in a certificate's subject. Of several, the last applies, as in Go.
pub(crate) fn common_name(certificate: &[u8]) -> Option<String> {
    let (_, parsed) = X509Certificate::from_der(certificate).ok()?;
    let name = decode_string(parsed.subject().iter_common_name().last()?.attr_value())?;
    (!name.is_empty()).then_some(name)
}

/// Decodes an attribute of a name. Returns `None` if it has a character that its type excludes.
fn decode_string(value: &Any<'_>) -> Option<String> {
    let bytes = value.data;
    let latin1 = |is_allowed: fn(&u8) -> bool| {
        bytes.iter().all(is_allowed).then(|| bytes.iter().copied().map(char::from).collect())
    };
    match value.tag() {
        Tag::Utf8String => String::from_utf8(bytes.to_vec()).ok(),
        // In practice, CAs put Latin-1 into this type, and `*` and `&` into the next.
        Tag::T61String => latin1(|_| true),
        Tag::PrintableString => {
            latin1(|it| it.is_ascii_alphanumeric() || b" '()+,-./:=?*&".contains(it))
        }
        Tag::Ia5String => latin1(u8::is_ascii),
        Tag::NumericString => latin1(|it| it.is_ascii_digit() || *it == b' '),
        Tag::BmpString => {
            let (units, []) = bytes.as_chunks::<2>() else { return None };
            let units = units.strip_suffix(&[[0, 0]]).unwrap_or(units);
            let character = |unit: &[u8; 2]| match u16::from_be_bytes(*unit) {
                0xfdd0..=0xfdef | 0xfffe.. => None,
                point => char::from_u32(point.into()),
            };
            units.iter().map(character).collect()
        }
        _ => None,
    }
}

fn are_distinct<'a>(mut oids: impl Iterator<Item = &'a Oid<'a>>) -> bool {
    let mut seen = BTreeSet::new();
    oids.all(|oid| seen.insert(oid.as_bytes()))
}

fn is_well_formed(extension: &X509Extension<'_>) -> bool {
    match extension.parsed_extension() {
        ParsedExtension::ParseError { .. } => !is_known(&extension.oid),
        // RFC 5280, 4.2.1.1, 4.2.1.2 and 4.2.2.1.
        ParsedExtension::AuthorityKeyIdentifier(_)
        | ParsedExtension::SubjectKeyIdentifier(_)
        | ParsedExtension::AuthorityInfoAccess(_) => !extension.critical,
        _ => true,
    }
}

/// Whether Go parses this extension.
fn is_known(oid: &Oid<'_>) -> bool {
    use x509_parser::oid_registry as ids;
    [
        ids::OID_PKIX_AUTHORITY_INFO_ACCESS,
        ids::OID_X509_EXT_AUTHORITY_KEY_IDENTIFIER,
        ids::OID_X509_EXT_BASIC_CONSTRAINTS,
        ids::OID_X509_EXT_CERTIFICATE_POLICIES,
        ids::OID_X509_EXT_CRL_DISTRIBUTION_POINTS,
        ids::OID_X509_EXT_EXTENDED_KEY_USAGE,
        ids::OID_X509_EXT_INHIBIT_ANY_POLICY,
        ids::OID_X509_EXT_KEY_USAGE,
        ids::OID_X509_EXT_NAME_CONSTRAINTS,
        ids::OID_X509_EXT_POLICY_CONSTRAINTS,
        ids::OID_X509_EXT_POLICY_MAPPINGS,
        ids::OID_X509_EXT_SUBJECT_ALT_NAME,
        ids::OID_X509_EXT_SUBJECT_KEY_IDENTIFIER,
    ]
    .contains(oid)
}

//! The reader for all PEM files (RFC 7468): certificates, keys and revocation lists.
//!
//! # Invariants
//!
//! - Every section of the wanted kind is returned, or the whole file is rejected. A skipped
//!   revocation list would grant access.
//! - A marker need not start a line, because `cat` joins files that lack a final newline or start
//!   with a byte order mark.
//! - Sections of other kinds, surrounding text and lines that start with `#` are ignored.

#[cfg(all(test, feature = "server"))]
mod tests;

use std::path::Path;

use rustls::pki_types::pem::{PemObject, SectionKind};
use rustls::pki_types::{CertificateDer, CertificateRevocationListDer, PrivateKeyDer};
use x509_parser::{parse_x509_certificate, parse_x509_crl};

use super::Error;
use super::conversion::conversion_advice;
use crate::text_input;

/// What a caller wants from a file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Kind {
    Certificate,
    RevocationList,
    PrivateKey,
    /// A public key, or a certificate that contains one.
    #[cfg(feature = "server")]
    PublicKey,
}

impl Kind {
    fn name(self) -> &'static str {
        match self {
            Kind::Certificate => "certificate",
            Kind::RevocationList => "revocation list",
            Kind::PrivateKey => "private key",
            #[cfg(feature = "server")]
            Kind::PublicKey => "public key",
        }
    }

    fn labels(self) -> &'static [&'static str] {
        match self {
            Kind::Certificate => &["CERTIFICATE"],
            Kind::RevocationList => &["X509 CRL"],
            Kind::PrivateKey => &["PRIVATE KEY", "RSA PRIVATE KEY", "EC PRIVATE KEY"],
            #[cfg(feature = "server")]
            Kind::PublicKey => &["PUBLIC KEY", "RSA PUBLIC KEY", "CERTIFICATE"],
        }
    }

    /// Whether the decoded content of a section is exactly one item of this kind.
    fn is_valid(self, der: &[u8]) -> bool {
        match self {
            Kind::Certificate => parse_x509_certificate(der).is_ok_and(|(rest, _)| rest.is_empty()),
            Kind::RevocationList => parse_x509_crl(der).is_ok_and(|(rest, _)| rest.is_empty()),
            Kind::PrivateKey => PrivateKeyDer::try_from(der).is_ok(),
            #[cfg(feature = "server")]
            Kind::PublicKey => !der.is_empty(),
        }
    }
}

/// The certificates in the `content` of the file `path`, of which there is at least one.
pub(crate) fn certificates(
    path: &Path,
    content: &[u8],
) -> Result<Vec<CertificateDer<'static>>, Error> {
    Ok(read(path, content, Kind::Certificate)?.into_iter().map(Into::into).collect())
}

/// The revocation lists in a file, of which there is at least one.
pub(crate) fn revocation_lists(
    path: &Path,
    content: &[u8],
) -> Result<Vec<CertificateRevocationListDer<'static>>, Error> {
    let lists = read(path, content, Kind::RevocationList)?;
    // A list in DER format must not pass as surrounding text. It contains the tag of an OID.
    if decode(path, content)?.contains(&0x06) {
        return Err(unusable(path, "it mixes PEM and DER: convert all revocation lists to PEM"));
    }
    Ok(lists.into_iter().map(Into::into).collect())
}

/// The first private key in a file. As in Go, its content determines its format, not its label.
pub(crate) fn private_key(path: &Path, content: &[u8]) -> Result<PrivateKeyDer<'static>, Error> {
    let der = read(path, content, Kind::PrivateKey)?.swap_remove(0);
    Ok(PrivateKeyDer::try_from(der).expect("the format was recognized before"))
}

/// The first public key in a file, as a `SubjectPublicKeyInfo` or in PKCS#1 format.
#[cfg(feature = "server")]
pub(crate) fn public_key(path: &Path, content: &[u8]) -> Result<Vec<u8>, Error> {
    let der = read(path, content, Kind::PublicKey)?.swap_remove(0);
    let certified = parse_x509_certificate(&der).map(|(_, it)| it.public_key().raw.to_vec());
    Ok(certified.unwrap_or_else(|_| der.clone()))
}

/// Converts the content of a file to UTF-8 without a leading byte order mark.
pub(super) fn decode(path: &Path, content: &[u8]) -> Result<Vec<u8>, Error> {
    let text = text_input::read_all(content, 2 * content.len() as u64);
    let text = text.map_err(Error::io("read", path))?.expect("UTF-16 grows by at most 50%");

    // Without its zero bytes, a marker looks the same in every encoding.
    let count = |bytes: &[u8]| String::from_utf8_lossy(bytes).matches(BEGIN).count();
    let narrowed: Vec<u8> = content.iter().copied().filter(|byte| *byte != 0).collect();
    if count(&narrowed) > count(&text) {
        let reason = "it mixes UTF-8 and UTF-16, or is UTF-16 without a byte order mark: save all \
                      of its sections as UTF-8";
        return Err(unusable(path, reason));
    }
    Ok(text)
}

/// The decoded sections of one kind, of which there is at least one.
fn read(path: &Path, content: &[u8], kind: Kind) -> Result<Vec<Vec<u8>>, Error> {
    let text = decode(path, content)?;
    let malformed = match sections(&String::from_utf8_lossy(&text), kind) {
        Ok(found) if !found.is_empty() => return Ok(found),
        Ok(_) => None,
        Err(Malformed { line, defect }) => {
            Some(format!("the {} at line {line} {defect}: replace or remove it", kind.name()))
        }
    };
    Err(match conversion_advice(path, &text, kind == Kind::PrivateKey).or(malformed) {
        Some(reason) => unusable(path, reason),
        None => Error::Pem { path: path.to_owned(), what: kind.name() },
    })
}

fn unusable(path: &Path, reason: impl Into<String>) -> Error {
    Error::Format { path: path.to_owned(), reason: reason.into() }
}

/// A section that cannot be read.
struct Malformed {
    line: usize,
    defect: &'static str,
}

fn sections(text: &str, kind: Kind) -> Result<Vec<Vec<u8>>, Malformed> {
    let mut found = Vec::new();
    let mut markers = markers(text).into_iter();
    while let Some(begin) = markers.next() {
        if !begin.is_for(kind) || begin.is_comment() {
            continue;
        }
        let malformed = |defect| Malformed { line: begin.line, defect };
        if !begin.is_begin {
            return Err(malformed("has no valid BEGIN line"));
        }
        if begin.is_commented_out() {
            return Err(malformed("is only partly commented out"));
        }

        let end = markers.next().filter(|end| end.closes(&begin));
        let end = end.ok_or_else(|| malformed("has no valid END line"))?;
        let der = decode_base64(&text[begin.end..end.start], kind);
        let der = der.ok_or_else(|| malformed("is not valid base64"))?;
        if !kind.is_valid(&der) {
            return Err(malformed("cannot be parsed"));
        }
        found.push(der);
    }
    Ok(found)
}

/// Leaves the decoding to rustls, which decodes private keys in constant time.
fn decode_base64(body: &str, kind: Kind) -> Option<Vec<u8>> {
    let label = kind.labels()[0];
    let body: String = body.split_ascii_whitespace().collect();
    let section = format!("{BEGIN}{label}{DASHES}\n{body}\n{END}{label}{DASHES}\n");
    let (_, der) = <(SectionKind, Vec<u8>)>::from_pem_slice(section.as_bytes()).ok()?;
    Some(der)
}

/// A `-----BEGIN LABEL-----` or an `-----END LABEL-----`, which may be truncated.
struct Marker<'a> {
    is_begin: bool,
    label: &'a str,
    /// Whether dashes follow the label.
    is_complete: bool,
    /// The number of its line, from 1, and the text that precedes it in that line.
    line: usize,
    prefix: &'a str,
    /// Whether the rest of its line is blank, and the next line looks like base64.
    has_body: bool,
    /// Its byte offsets in the text.
    start: usize,
    end: usize,
}

impl Marker<'_> {
    fn is_for(&self, kind: Kind) -> bool {
        let matches = |label: &&str| {
            *label == self.label || (!self.is_complete && label.starts_with(self.label))
        };
        kind.labels().iter().any(matches)
    }

    /// Whether the marker is part of a comment, rather than a section that follows a comment
    /// without a final newline.
    fn is_comment(&self) -> bool {
        self.prefix.trim_start().starts_with('#') && !(self.is_begin && self.has_body)
    }

    /// Whether only `#` precedes the marker. etcd ignores such a section.
    fn is_commented_out(&self) -> bool {
        self.prefix.contains('#') && self.prefix.trim_matches(['#', ' ', '\t']).is_empty()
    }

    fn closes(&self, begin: &Marker<'_>) -> bool {
        let is_indented = !self.prefix.is_empty() && self.prefix.trim().is_empty();
        let is_pair = !self.is_begin && self.label == begin.label;
        is_pair && self.is_complete && begin.is_complete && !is_indented
    }
}

/// All markers in order. They do not overlap.
fn markers(text: &str) -> Vec<Marker<'_>> {
    let is_base64 = |line: &str| {
        !line.is_empty()
            && line.bytes().all(|it| it.is_ascii_alphanumeric() || b"+/=".contains(&it))
    };
    let mut markers: Vec<Marker<'_>> = Vec::new();
    let mut offset = 0;
    let mut lines = (1..).zip(text.split_inclusive('\n')).peekable();
    while let Some((number, line)) = lines.next() {
        let precedes_base64 = lines.peek().is_some_and(|(_, next)| is_base64(next.trim()));
        let mut position = 0;
        while let Some(distance) = line[position..].find(DASHES) {
            let start = position + distance;
            let Some(opening) = [BEGIN, END].into_iter().find(|it| line[start..].starts_with(it))
            else {
                position = start + 1;
                continue;
            };
            let rest = &line[start + opening.len()..];
            let (label, closing) = rest.split_at(rest.find('-').unwrap_or(rest.len()));
            let is_complete = closing.starts_with(DASHES);
            let closing_bytes = if is_complete { DASHES.len() } else { 0 };
            position = start + opening.len() + label.len() + closing_bytes;
            markers.push(Marker {
                is_begin: opening == BEGIN,
                label: label.trim(),
                is_complete,
                line: number,
                prefix: &line[..start],
                has_body: precedes_base64 && line[position..].trim_start().is_empty(),
                start: offset + start,
                end: offset + position,
            });
        }
        offset += line.len();
    }
    markers
}

const BEGIN: &str = "-----BEGIN ";
const END: &str = "-----END ";
const DASHES: &str = "-----";

//! Recognizes certificates and keys that are intact but are not plain PEM, and gives the command
//! that converts them.

use std::path::Path;

use rustls::pki_types::PrivateKeyDer;
use x509_parser::asn1_rs::{Any, FromDer};
use x509_parser::{parse_x509_certificate, parse_x509_crl};

/// The advice for a file whose `content` could not be parsed as PEM, if its format is known.
pub(super) fn conversion_advice(path: &Path, content: &[u8], wants_key: bool) -> Option<String> {
    let file = path.display();
    // OpenSSL may truncate its output before it reads its input.
    let openssl =
        |command| format!("`openssl {command} -in {file} -out {file}.new && mv {file}.new {file}`");
    if is_pkcs12(content) {
        let (command, what) =
            if wants_key { ("pkcs12 -nocerts -nodes", "key") } else { ("pkcs12 -nokeys", "crt") };
        // An archive with its usual name may be the source of both the certificate and the key.
        let is_archive = path.extension().is_some_and(|it| it == "pfx" || it == "p12");
        let step = if is_archive {
            format!("`openssl {command} -in {file} -out {file}.{what}`, and use that file")
        } else {
            openssl(command)
        };
        return Some(format!("it is a PKCS#12 archive: convert it to PEM with {step}"));
    }
    if let Some(command) = der_command(content) {
        return Some(format!("it is in DER format: convert it to PEM with {}", openssl(command)));
    }
    let text = String::from_utf8_lossy(content);
    let is_indented =
        |line: &str| line.starts_with([' ', '\t']) && line.trim_start().starts_with("-----");
    if text.lines().any(is_indented) {
        return Some(format!(
            "its PEM lines are indented: remove the indentation with \
             `sed -i 's/^[[:blank:]]*//' {file}`"
        ));
    }
    let is_encrypted = text.contains("BEGIN ENCRYPTED") || text.contains("Proc-Type: 4,ENCRYPTED");
    (is_encrypted && wants_key)
        .then(|| format!("the key is encrypted: decrypt it with {}", openssl("pkey")))
}

/// An archive is a sequence that starts with version 3 (RFC 7292, 4).
fn is_pkcs12(content: &[u8]) -> bool {
    const VERSION_3: &[u8] = &[2, 1, 3, 0x30];
    // Some programs write a sequence of indefinite length, which DER does not allow.
    let indefinite = content.strip_prefix(&[0x30, 0x80]);
    let fields = indefinite.or_else(|| Some(Any::from_der(content).ok()?.1.data));
    fields.is_some_and(|it| it.starts_with(VERSION_3))
}

/// The OpenSSL command that reads `content`, if it is DER.
fn der_command(content: &[u8]) -> Option<&'static str> {
    if parse_x509_certificate(content).is_ok() {
        Some("x509 -inform DER")
    } else if parse_x509_crl(content).is_ok() {
        Some("crl -inform DER")
    } else {
        PrivateKeyDer::try_from(content).is_ok().then_some("pkey -inform DER")
    }
}

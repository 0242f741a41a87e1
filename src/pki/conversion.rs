//! Recognizes certificates and keys that are intact but are not plain PEM, and gives the command
//! that converts them.

use std::path::Path;

use rustls::pki_types::PrivateKeyDer;
use x509_parser::{parse_x509_certificate, parse_x509_crl};

/// The advice for a file whose `content` could not be parsed as PEM, if its format is known.
pub(crate) fn conversion_advice(path: &Path, content: &[u8]) -> Option<String> {
    let file = path.display();
    // OpenSSL may truncate its output before it reads its input.
    let openssl =
        |command| format!("`openssl {command} -in {file} -out {file}.new && mv {file}.new {file}`");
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
    is_encrypted.then(|| format!("the key is encrypted: decrypt it with {}", openssl("pkey")))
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

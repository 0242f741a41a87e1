//! Seeded files of several sections, joined and damaged in the ways that editors and scripts do.

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use harness::chains::Template;
use harness::rng::Rng;

use super::*;
use crate::test_size::test_size;

fn section(label: &str, der: &[u8]) -> String {
    let body = BASE64_STANDARD.encode(der);
    let lines: Vec<_> = body.as_bytes().chunks(64).map(String::from_utf8_lossy).collect();
    format!("-----BEGIN {label}-----\n{}\n-----END {label}-----\n", lines.join("\n"))
}

fn read_certificates(content: impl AsRef<[u8]>) -> Result<Vec<Vec<u8>>, String> {
    read(Path::new("file"), content.as_ref(), Kind::Certificate).map_err(|error| error.to_string())
}

fn utf16(text: &str) -> Vec<u8> {
    format!("\u{feff}{text}").encode_utf16().flat_map(u16::to_le_bytes).collect()
}

fn samples() -> Vec<Vec<u8>> {
    ["a", "bb", "ccc", "dddd"].map(|name| Template::ca(name).self_signed()).into()
}

/// Joins the certificates, with text and other sections between them.
fn join(rng: &mut Rng, certificates: &[Vec<u8>]) -> String {
    const BETWEEN: &[&str] = &[
        "",
        "\u{feff}",
        "\n\n",
        "Bag Attributes\n    friendlyName: ünï\n",
        "# a comment without a newline",
        "\n# -----BEGIN CERTIFICATE-----\n# AAAA\n# -----END CERTIFICATE-----\n",
        "----------",
        "-----BEGIN CERTIFICATE REQUEST-----\n!\n-----END CERTIFICATE REQUEST-----",
        "-----BEGIN X509 CRL-----\nAAAA\n",
    ];
    let mut text = String::new();
    for der in certificates {
        let section = section("CERTIFICATE", der).replace('\n', rng.choose(&["\n", "\r\n", " \n"]));
        text += rng.choose(BETWEEN);
        text += if rng.coin() { &section } else { section.trim_end() };
    }
    text + rng.choose(BETWEEN)
}

#[test]
fn every_section_is_found_however_the_files_were_joined() {
    let samples = samples();
    for seed in 0..test_size(300, 30_000) {
        let mut rng = Rng::new(seed);
        let expected = &samples[rng.index(samples.len())..];
        let text = join(&mut rng, expected);
        let content = if rng.coin() { utf16(&text) } else { text.into_bytes() };
        assert_eq!(read_certificates(content).as_deref(), Ok(expected), "seed {seed}");
    }
}

#[test]
fn one_damaged_byte_never_hides_a_section() {
    let samples = samples();
    for seed in 0..test_size(2000, 200_000) {
        let mut rng = Rng::new(seed);
        let mut content = join(&mut rng, &samples).into_bytes();
        // Most bytes are base64, but the markers are more interesting.
        let dashes: Vec<_> = (0..content.len()).filter(|i| content[*i] == b'-').collect();
        let offset = (rng.choose(&dashes) + rng.index(20)).min(content.len() - 1);
        let byte = rng.choose(b"-# \n\r\0A=\xff");
        match rng.below(3) {
            0 => content[offset] = byte,
            1 => content.insert(offset, byte),
            _ => drop(content.remove(offset)),
        }
        if let Ok(found) = read_certificates(&content) {
            assert_eq!(found.len(), samples.len(), "seed {seed}");
        }
    }
}

#[test]
fn a_truncated_section_is_reported_with_its_line() {
    let samples = samples();
    let [first, second] = [0, 1].map(|i| section("CERTIFICATE", &samples[i]));
    let expected = format!("the certificate at line {}", first.lines().count() + 1);
    for length in BEGIN.len()..second.trim_end().len() {
        let error = read_certificates(format!("{first}{}", &second[..length])).unwrap_err();
        assert!(error.contains(&expected), "{length}: {error}");
    }
}

#[test]
fn an_ambiguous_file_is_rejected() {
    let der = samples().remove(0);
    let text = section("CERTIFICATE", &der);
    for (content, cause) in [
        ([text.as_bytes(), &utf16(&text)].concat(), "UTF-16"),
        ([&utf16(&text), text.as_bytes()].concat(), "UTF-16"),
        (format!("{text}# {text}").into_bytes(), "partly commented out"),
        (section("CERTIFICATE", &der.repeat(2)).into_bytes(), "cannot be parsed"),
    ] {
        let error = read_certificates(content).unwrap_err();
        assert!(error.contains(cause), "{error}");
    }
}

#[test]
fn the_format_of_a_key_does_not_depend_on_its_label() {
    let der = rcgen::KeyPair::generate().unwrap().serialize_der();
    for label in Kind::PrivateKey.labels() {
        let key = private_key(Path::new("file"), section(label, &der).as_bytes()).unwrap();
        assert_eq!(key, PrivateKeyDer::Pkcs8(der.clone().into()));
    }
}

//! Issues certificates that expire soon, or that are not valid at the current time.

use std::fs;
use std::path::Path;
use std::time::{Duration, SystemTime};

use quicraft::pki::{Certificate, Credentials};

/// Replaces the certificate of `name` by one that expires `lifetime` from now, for the same
/// identity and key.
pub fn shorten(certs: &Path, name: &str, lifetime: Duration) -> SystemTime {
    let read = |file: &str| fs::read_to_string(certs.join(file)).unwrap();
    let old = parse(&read(&format!("{name}.crt")));
    // A node that joined with a token has only the key of the intermediate CA.
    let ca = if certs.join("ca.key").exists() { "ca" } else { "signer.ca" };
    let ca_key = rcgen::KeyPair::from_pem(&read(&format!("{ca}.key"))).unwrap();
    let issuer = rcgen::Issuer::from_ca_cert_pem(&read(&format!("{ca}.crt")), ca_key).unwrap();
    let chain = if ca == "ca" { String::new() } else { read("signer.ca.crt") };
    let mut params = rcgen::CertificateParams::new(old.hosts.clone()).unwrap();
    let uri = old.identity().unwrap().to_string();
    params.subject_alt_names.push(rcgen::SanType::URI(uri.try_into().unwrap()));
    params.extended_key_usages = vec![rcgen::ExtendedKeyUsagePurpose::ClientAuth];
    if old.is_for_servers {
        params.extended_key_usages.push(rcgen::ExtendedKeyUsagePurpose::ServerAuth);
    }
    let expiry = SystemTime::now() + lifetime;
    params.not_before = (SystemTime::now() - Duration::from_secs(60)).into();
    params.not_after = expiry.into();
    if ca == "ca" {
        // The serial number holds the issue time. Without it, the backdated certificate would
        // precede its key, whose date revokes all earlier certificates.
        let digits = |at| u8::from_str_radix(&old.serial[at..at + 2], 16).unwrap();
        let serial: Vec<u8> = (0..old.serial.len()).step_by(2).map(digits).collect();
        params.serial_number = Some(serial.into());
    }
    let key = rcgen::KeyPair::from_pem(&read(&format!("{name}.key"))).unwrap();
    let certificate = params.signed_by(&key, &issuer).unwrap();
    replace(&certs.join(format!("{name}.crt")), (certificate.pem() + &chain).as_bytes());
    expiry
}

/// Replaces the certificate of `name` in `dir` by one that the intermediate CA in `certs` could
/// have issued at `issued_at`, for one day and with automatic renewal.
pub fn reissue(certs: &Path, dir: &Path, name: &str, issued_at: SystemTime) {
    let read = |path: &Path| fs::read_to_string(path).unwrap();
    let old = Credentials::load(dir, name).unwrap();
    let signer = read(&certs.join("signer.ca.crt"));
    let signer_key = rcgen::KeyPair::from_pem(&read(&certs.join("signer.ca.key"))).unwrap();
    let issuer = rcgen::Issuer::from_ca_cert_pem(&signer, signer_key).unwrap();
    let mut params = rcgen::CertificateParams::new(old.certificate().hosts.clone()).unwrap();
    let uri = old.identity().to_string().try_into().unwrap();
    params.subject_alt_names.push(rcgen::SanType::URI(uri));
    params.extended_key_usages = vec![
        rcgen::ExtendedKeyUsagePurpose::ClientAuth,
        rcgen::ExtendedKeyUsagePurpose::ServerAuth,
    ];
    params.not_before = (issued_at - Duration::from_secs(3600)).into();
    params.not_after = (issued_at + Duration::from_secs(24 * 3600)).into();
    let issued_ms =
        issued_at.duration_since(SystemTime::UNIX_EPOCH).unwrap().as_millis().to_be_bytes();
    params.serial_number = Some([&issued_ms[10..], &[7; 9]].concat().into());
    let key = rcgen::KeyPair::from_pem(&read(&dir.join(format!("{name}.key")))).unwrap();
    let chain = params.signed_by(&key, &issuer).unwrap().pem() + &signer;
    replace(&dir.join(format!("{name}.crt")), chain.as_bytes());
}

fn parse(pem: &str) -> Certificate {
    use rustls::pki_types::{CertificateDer, pem::PemObject};
    Certificate::parse(&CertificateDer::from_pem_slice(pem.as_bytes()).unwrap()).unwrap()
}

/// Replaces a file atomically, as an operator's tool would, so that no reader sees a partial file.
pub fn replace(path: &Path, content: &[u8]) {
    let temp = path.with_extension("fresh");
    fs::write(&temp, content).unwrap();
    fs::rename(&temp, path).unwrap();
}

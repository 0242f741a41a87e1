//! Issues certificates that expire soon.

use std::fs;
use std::path::Path;
use std::time::{Duration, SystemTime};

use quicraft::pki::Certificate;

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
    let key = rcgen::KeyPair::from_pem(&read(&format!("{name}.key"))).unwrap();
    let certificate = params.signed_by(&key, &issuer).unwrap();
    replace(&certs.join(format!("{name}.crt")), (certificate.pem() + &chain).as_bytes());
    expiry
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

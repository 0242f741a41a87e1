//! Certificates that were issued for join tokens and are not valid at the current time, and CA
//! rotation while a member is down.

use std::fs;
use std::path::Path;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use quicraft::pki::Credentials;

use crate::harness::short_lived::replace;
use crate::harness::{Bootstrap, Cluster};
use crate::revocation::{enroll, fails, succeeds};

const DAY: Duration = Duration::from_secs(24 * 3600);

/// Replaces the certificate of `name` in `dir` by one that the intermediate CA in `certs` could
/// have issued at `issued_at`, for one day and with automatic renewal.
fn reissue(certs: &Path, dir: &Path, name: &str, issued_at: SystemTime) {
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
    params.not_after = (issued_at + DAY).into();
    let issued_ms = issued_at.duration_since(UNIX_EPOCH).unwrap().as_millis().to_be_bytes();
    params.serial_number = Some([&issued_ms[10..], &[7; 9]].concat().into());
    let key = rcgen::KeyPair::from_pem(&read(&dir.join(format!("{name}.key")))).unwrap();
    let chain = params.signed_by(&key, &issuer).unwrap().pem() + &signer;
    replace(&dir.join(format!("{name}.crt")), chain.as_bytes());
}

#[tokio::test]
async fn a_node_renews_an_invalid_certificate_at_startup_without_an_operator() {
    let mut cluster =
        Cluster::start_by(Bootstrap::Tokens, 1, "certificate_life = \"14days\"").await;
    let certs = cluster.path("certs");
    let now = SystemTime::now();
    for issued_at in [now + DAY * 365, now - DAY * 2] {
        cluster.term(0).await;
        reissue(&certs, &certs, "n1", issued_at);
        succeeds(&cluster, "quicraft node --config n1.toml --check");
        assert!(Credentials::load(&certs, "n1").is_err(), "--check changes nothing");
        cluster.spawn(0);
        cluster.leader().await;
        let status = succeeds(&cluster, "quicraft status");
        assert!(!status.contains("expires"), "{status}");
    }
}

#[tokio::test]
async fn the_advice_for_an_expired_client_certificate_needs_no_ca_key() {
    let cluster = Cluster::start_by(Bootstrap::Tokens, 1, "").await;
    let certs = cluster.path("certs");
    enroll(&cluster, "app", "readonly");
    fs::remove_file(certs.join("ca.key")).unwrap();
    let expired = SystemTime::now() - DAY * 2;
    reissue(&certs, &cluster.path("app"), "app", expired);
    reissue(&certs, &certs, "client", expired);
    let advice = |line: &str| {
        let output = fails(&cluster, line, "expired on");
        output.split('`').nth(1).unwrap().to_owned()
    };
    // The first machine's administrator has nobody to ask, but has the intermediate CA.
    succeeds(&cluster, &advice("quicraft put k v"));
    succeeds(&cluster, "quicraft put k v");
    let get = "quicraft get k --certs app --name app";
    let login = succeeds(&cluster, &format!("{} 2>/dev/null", advice(get)));
    succeeds(&cluster, &format!("{} --certs app", login.trim()));
    succeeds(&cluster, get);
    fails(&cluster, "quicraft put k v --certs app --name app", "readonly");
}

#[tokio::test]
async fn a_ca_rotation_names_the_member_that_is_down() {
    let mut cluster = Cluster::start_by(Bootstrap::Tokens, 3, "").await;
    cluster.term(2).await;
    cluster.leader().await;
    let status = fails(&cluster, "quicraft ca status --timeout 3s", "n3 is not reachable");
    let rows: Vec<_> = status.lines().filter(|line| line.starts_with('n')).collect();
    assert!(rows.len() == 3 && rows[2].ends_with("unreachable"), "{status}");
    let output = fails(&cluster, "quicraft ca add --timeout 3s", "n3 is not reachable");
    assert!(!cluster.path("certs/next.ca.key").exists(), "nothing has changed");
    succeeds(&cluster, output.split('`').nth(1).unwrap());
    succeeds(&cluster, "quicraft ca add");
}

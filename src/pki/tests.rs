//! Tests of issuing and loading certificates, including every kind of invalid file.

use std::fs;
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::Path;

use base64::Engine as _;
use tempfile::{TempDir, tempdir};

use super::*;

fn cluster() -> (TempDir, Authority) {
    let dir = tempdir().unwrap();
    let authority = Authority::create(dir.path(), "demo").unwrap();
    authority.issue_node("n1", &["127.0.0.1".to_owned()], Issue::default()).unwrap();
    authority.issue_client("alice", Role::Admin, Issue::default()).unwrap();
    (dir, authority)
}

fn message(dir: &Path, name: &str) -> String {
    let message = Credentials::load(dir, name).unwrap_err().to_string();
    assert!(!message.contains('\n'), "{message}");
    message
}

#[test]
fn what_is_issued_loads_as_issued() {
    let (dir, authority) = cluster();
    let node = Credentials::load(dir.path(), "n1").unwrap();
    assert_eq!(*node.identity(), Identity::node(authority.cluster(), "n1"));
    let names = [node_dns_name(authority.cluster(), "n1"), "127.0.0.1".to_owned()];
    assert_eq!(node.certificate().hosts, names);
    let client = Credentials::load(dir.path(), "alice").unwrap();
    assert_eq!(*client.identity(), Identity::client(authority.cluster(), "alice", Role::Admin));
    assert!(!client.certificate().is_for_servers);
    assert_eq!(Authority::load(dir.path()).unwrap().cluster(), authority.cluster());
    for key in ["ca.key", "n1.key", "alice.key"] {
        assert_eq!(fs::metadata(dir.path().join(key)).unwrap().mode() & 0o777, 0o600);
    }
    assert!(!format!("{node:?}").contains("key"));
}

#[test]
fn two_clusters_of_one_name_differ() {
    let (_one, one) = cluster();
    let (_two, two) = cluster();
    assert_ne!(one.cluster(), two.cluster());
}

#[test]
fn bad_input_is_refused_before_anything_is_written() {
    let (dir, authority) = cluster();
    let how = Issue::default();
    assert!(matches!(Authority::create(dir.path(), "x"), Err(Error::Exists { .. })));
    assert!(matches!(authority.issue_node("N1", &[], how), Err(Error::Input(_))));
    assert!(matches!(authority.issue_node("../n", &[], how), Err(Error::Input(_))));
    assert!(matches!(authority.issue_client("ca", Role::Admin, how), Err(Error::Input(_))));
    let host = ["10.0.0.1:7001".to_owned()];
    assert!(matches!(authority.issue_node("n2", &host, how), Err(Error::Host(_))));
    let never = Issue { days: 0, ..how };
    assert!(matches!(authority.issue_node("n2", &[], never), Err(Error::Days(0))));
    assert!(matches!(authority.issue_node("n1", &[], how), Err(Error::Exists { .. })));
    assert!(!dir.path().join("n2.crt").exists());
}

#[test]
fn overwriting_gives_a_new_pair_that_loads() {
    let (dir, authority) = cluster();
    let before = Credentials::load(dir.path(), "n1").unwrap();
    let how = Issue { days: 10, overwrite: true };
    authority.issue_node("n1", &[], how).unwrap();
    let after = Credentials::load(dir.path(), "n1").unwrap();
    assert!(after.not_after() < before.not_after());
    assert_eq!(fs::metadata(dir.path().join("n1.key")).unwrap().mode() & 0o777, 0o600);
}

/// The PKCS#8 prefix: version 0, and the algorithm `id-ecPublicKey` with curve `secp256r1`.
const P256_KEY_PREFIX: &[u8] = b"\x02\x01\x00\x30\x13\x06\x07\x2a\x86\x48\xce\x3d\x02\x01\
    \x06\x08\x2a\x86\x48\xce\x3d\x03\x01\x07";

/// Encodes a key in the format of `openssl ecparam -name prime256v1 -genkey`.
fn as_openssl(key: &rcgen::KeyPair) -> String {
    let whole = key.serialize_der();
    let prefix = P256_KEY_PREFIX;
    let at = whole.windows(prefix.len()).position(|part| part == prefix).unwrap();
    let inner = base64::engine::general_purpose::STANDARD.encode(&whole[at + prefix.len() + 2..]);
    format!(
        "-----BEGIN EC PARAMETERS-----\nBggqhkjOPQMBBw==\n-----END EC PARAMETERS-----\n\
         -----BEGIN EC PRIVATE KEY-----\n{inner}\n-----END EC PRIVATE KEY-----\n"
    )
}

#[test]
fn an_openssl_key_can_issue_certificates() {
    let pem = as_openssl(&rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap());
    let dir = tempfile::tempdir().unwrap();
    let key = super::authority::parse_key(Path::new("ca.key"), pem.as_bytes()).unwrap();
    let mut params = rcgen::CertificateParams::new(vec![]).unwrap();
    let uri = "quicraft://c-0123abcd/ca".try_into().unwrap();
    params.subject_alt_names.push(rcgen::SanType::URI(uri));
    params.is_ca = rcgen::IsCa::Ca(rcgen::BasicConstraints::Constrained(0));
    let authority = params.self_signed(&key).unwrap().pem();
    fs::write(dir.path().join("ca.crt"), authority).unwrap();
    fs::write(dir.path().join("ca.key"), pem).unwrap();
    fs::set_permissions(dir.path().join("ca.key"), fs::Permissions::from_mode(0o600)).unwrap();
    let authority = Authority::load(dir.path()).unwrap();
    let hosts = ["n1.example.org.".to_owned()];
    authority.issue_node("n1", &hosts, Issue { days: 1, overwrite: false }).unwrap();
    let issued = Credentials::load(dir.path(), "n1").unwrap();
    assert!(issued.certificate().hosts.contains(&"n1.example.org".to_owned()), "without its dot");
}

#[test]
fn a_missing_file_is_reported_with_a_fix() {
    let (dir, _) = cluster();
    let missing = message(dir.path(), "n2");
    assert!(missing.contains("n2.crt") && missing.contains("quicraft cert node n2"), "{missing}");
    fs::remove_file(dir.path().join("ca.crt")).unwrap();
    assert!(message(dir.path(), "n1").contains("ca.crt does not exist"));
}

#[test]
fn a_key_that_others_may_read_is_refused() {
    let (dir, _) = cluster();
    let key = dir.path().join("n1.key");
    fs::set_permissions(&key, fs::Permissions::from_mode(0o644)).unwrap();
    let exposed = message(dir.path(), "n1");
    assert!(exposed.contains("mode 0644") && exposed.contains("chmod 600"), "{exposed}");
    // Group access is allowed, for containers.
    for (mode, is_good) in
        [(0o640, true), (0o440, true), (0o660, true), (0o604, false), (0o602, false)]
    {
        fs::set_permissions(&key, fs::Permissions::from_mode(mode)).unwrap();
        assert_eq!(Credentials::load(dir.path(), "n1").is_ok(), is_good, "{mode:o}");
    }
}

#[test]
fn a_ca_key_is_made_private_again_only_after_fs_group() {
    let (dir, _) = cluster();
    let key = dir.path().join("ca.key");
    for (before, after) in [(0o660, 0o600), (0o640, 0o640), (0o664, 0o664)] {
        fs::set_permissions(&key, fs::Permissions::from_mode(before)).unwrap();
        assert_eq!(Authority::load(dir.path()).is_ok(), after == 0o600, "{before:o}");
        assert_eq!(fs::metadata(&key).unwrap().mode() & 0o777, after);
    }
}

#[test]
fn a_corrupt_file_is_reported_by_name() {
    for file in ["ca.crt", "n1.crt", "n1.key"] {
        let (dir, _) = cluster();
        for garbage in [
            &b"\xff\x00 nothing"[..],
            b"",
            b"-----BEGIN CERTIFICATE-----\nAAAA\n-----END CERTIFICATE-----\n",
            b"-----BEGIN PRIVATE KEY-----\nAAAA\n-----END PRIVATE KEY-----\n",
        ] {
            fs::write(dir.path().join(file), garbage).unwrap();
            assert!(message(dir.path(), "n1").contains(file), "{file}");
        }
    }
}

#[test]
fn a_key_of_another_certificate_is_refused() {
    let (dir, _) = cluster();
    fs::copy(dir.path().join("alice.key"), dir.path().join("n1.key")).unwrap();
    assert!(matches!(Credentials::load(dir.path(), "n1"), Err(Error::KeyMismatch { .. })));
    fs::copy(dir.path().join("alice.key"), dir.path().join("ca.key")).unwrap();
    assert!(matches!(Authority::load(dir.path()), Err(Error::KeyMismatch { .. })));
}

#[test]
fn a_certificate_from_another_ca_is_rejected() {
    let (one, _) = cluster();
    let (two, _) = cluster();
    fs::copy(two.path().join("ca.crt"), one.path().join("ca.crt")).unwrap();
    assert!(matches!(Credentials::load(one.path(), "n1"), Err(Error::Foreign { .. })));
    fs::copy(one.path().join("n1.crt"), one.path().join("ca.crt")).unwrap();
    assert!(matches!(Credentials::load(one.path(), "n1"), Err(Error::Certificate { .. })));
}

#[test]
fn expired_and_not_yet_valid_certificates_are_rejected() {
    let (dir, _) = cluster();
    write_leaf(
        dir.path(),
        "old",
        rcgen::date_time_ymd(2020, 1, 1),
        rcgen::date_time_ymd(2021, 1, 1),
    );
    let expired = message(dir.path(), "old");
    assert!(expired.contains("old.crt expired on Jan  1") && expired.contains("2021"), "{expired}");
    write_leaf(
        dir.path(),
        "new",
        rcgen::date_time_ymd(2090, 1, 1),
        rcgen::date_time_ymd(2091, 1, 1),
    );
    assert!(matches!(Credentials::load(dir.path(), "new"), Err(Error::NotYetValid { .. })));
}

/// Creates another CA for the cluster in `dir`, valid between the given years.
fn another_authority(dir: &Path, title: &str, from: i32, to: i32) -> String {
    let cluster = Authority::load(dir).unwrap().cluster().to_owned();
    let mut params = rcgen::CertificateParams::new(vec![]).unwrap();
    let uri = format!("quicraft://{cluster}/ca");
    params.subject_alt_names.push(rcgen::SanType::URI(uri.try_into().unwrap()));
    params.distinguished_name.push(rcgen::DnType::CommonName, title);
    params.is_ca = rcgen::IsCa::Ca(rcgen::BasicConstraints::Constrained(0));
    params.not_before = rcgen::date_time_ymd(from, 1, 1);
    params.not_after = rcgen::date_time_ymd(to, 1, 1);
    params.self_signed(&rcgen::KeyPair::generate().unwrap()).unwrap().pem()
}

#[test]
fn an_invalid_ca_in_the_bundle_is_ignored_and_reported() {
    let (dir, _) = cluster();
    let path = dir.path().join("ca.crt");
    let good = fs::read_to_string(&path).unwrap();
    let leaf = fs::read_to_string(dir.path().join("alice.crt")).unwrap();
    let expired = another_authority(dir.path(), "the \x1b[31mold one", 2020, 2021);
    let future = another_authority(dir.path(), "the next one", 2090, 2091);
    for (other, why) in [
        (&*expired, "2021"),
        (&future, "not valid until Jan  1"),
        (&leaf, "is a node or client certificate"),
    ] {
        for (position, bundle) in [(1, format!("{other}{good}")), (2, format!("{good}{other}"))] {
            fs::write(&path, bundle).unwrap();
            let credentials = Credentials::load(dir.path(), "n1").unwrap();
            assert_eq!(credentials.authorities().len(), 1);
            let [line] = credentials.ignored_authorities() else {
                panic!("{:?}", credentials.ignored_authorities())
            };
            assert!(line.contains(&format!("certificate {position} in ")), "{line}");
            assert!(line.contains("ca.crt") && line.contains(why), "{line}");
            assert!(line.chars().all(crate::text::is_plain), "{line}");
        }
    }
    fs::write(&path, format!("{expired}{good}")).unwrap();
    assert!(
        Credentials::load(dir.path(), "n1").unwrap().ignored_authorities()[0].contains("old one")
    );
    // The CA whose key is present can still issue certificates.
    let authority = Authority::load(dir.path()).unwrap();
    authority.issue_node("n2", &[], Issue::default()).unwrap();
    Credentials::load(dir.path(), "n2").unwrap();
    fs::write(&path, format!("{expired}{leaf}")).unwrap();
    assert!(matches!(Credentials::load(dir.path(), "n1"), Err(Error::Expired { .. })));
}

#[test]
fn a_malformed_section_in_the_bundle_is_an_error() {
    let (dir, _) = cluster();
    let path = dir.path().join("ca.crt");
    let good = fs::read_to_string(&path).unwrap();
    for (body, why) in [("!!!!", "is not valid base64"), ("AAAA", "cannot be parsed")] {
        let bad = format!("-----BEGIN CERTIFICATE-----\n{body}\n-----END CERTIFICATE-----\n");
        fs::write(&path, bad + &good).unwrap();
        let error = message(dir.path(), "n1");
        assert!(error.contains(&format!("ca.crt: the certificate at line 1 {why}")), "{error}");
    }
}

#[test]
fn a_ca_issues_nothing_once_it_has_expired_or_beyond_its_path_length() {
    use harness::chains::{BASIC_CONSTRAINTS, Template, basic_constraints};
    use rustls::pki_types::UnixTime;

    let root = Template { days: [-9, 2], ..Template::ca("root") };
    let root = root.with(BASIC_CONSTRAINTS, true, basic_constraints(true, Some(0)));
    let (trust, ca) = (Trust::new([root.self_signed().into()]), Template::ca("ca"));
    let direct = Template::leaf("app").signed_by(&root).into();
    assert_eq!(trust.verify_chain(&direct, &[], UnixTime::now()), Ok(()));
    let later = std::time::Duration::from_secs(UnixTime::now().as_secs() + 3 * 86_400);
    assert!(trust.verify_chain(&direct, &[], UnixTime::since_unix_epoch(later)).is_err());
    let indirect = Template::leaf("app").signed_by(&ca).into();
    assert!(trust.verify_chain(&indirect, &[ca.signed_by(&root).into()], UnixTime::now()).is_err());
}

#[test]
fn in_memory_credentials_match_files_and_errors_identify_the_input() {
    let (dir, _) = cluster();
    let read = |file: &str| fs::read(dir.path().join(file)).unwrap();
    let [ca, certificate, key] = ["ca.crt", "alice.crt", "alice.key"].map(read);
    let credentials = Credentials::from_pem(&ca, &certificate, &key).unwrap();
    assert!(credentials.same_as(&Credentials::load(dir.path(), "alice").unwrap()));
    for (parts, name) in [
        ([&key, &certificate, &key], "<authorities>"),
        ([&ca, &key, &key], "<certificate>"),
        ([&ca, &certificate, &ca], "<key>"),
        ([&ca, &certificate, &read("n1.key")], "<key>"),
    ] {
        let error = Credentials::from_pem(parts[0], parts[1], parts[2]).unwrap_err().to_string();
        assert!(error.contains(name), "{error}");
    }
}

#[test]
fn hosts_with_control_characters_are_rejected() {
    let (_dir, authority) = cluster();
    for host in ["\x1b[2J", "a\nb", "n1/..", "*", "n\u{202e}1", &"a".repeat(300)] {
        let error = authority.issue_node("n9", &[host.to_owned()], Issue::default()).unwrap_err();
        assert!(matches!(error, Error::Host(_)) && error.to_string().len() < 600, "{error}");
    }
}

/// Issues a node certificate with an arbitrary validity period from the CA in `dir`.
fn write_leaf<T>(dir: &Path, name: &str, not_before: T, not_after: T)
where
    T: Into<std::time::SystemTime>,
{
    let read = |file: &str| fs::read_to_string(dir.join(file)).unwrap();
    let ca_key = rcgen::KeyPair::from_pem(&read("ca.key")).unwrap();
    let issuer = rcgen::Issuer::from_ca_cert_pem(&read("ca.crt"), ca_key).unwrap();
    let mut params = rcgen::CertificateParams::new(vec![]).unwrap();
    let uri = format!("quicraft://demo-00c0ffee/node/{name}");
    params.subject_alt_names.push(rcgen::SanType::URI(uri.try_into().unwrap()));
    params.extended_key_usages = vec![
        rcgen::ExtendedKeyUsagePurpose::ServerAuth,
        rcgen::ExtendedKeyUsagePurpose::ClientAuth,
    ];
    params.not_before = not_before.into().into();
    params.not_after = not_after.into().into();
    let key = rcgen::KeyPair::generate().unwrap();
    let certificate = params.signed_by(&key, &issuer).unwrap();
    fs::write(dir.join(format!("{name}.crt")), certificate.pem()).unwrap();
    let key_path = dir.join(format!("{name}.key"));
    fs::write(&key_path, key.serialize_pem()).unwrap();
    fs::set_permissions(&key_path, fs::Permissions::from_mode(0o600)).unwrap();
}

/// A revocation list with these certificates, signed by the root CA in `dir`.
fn revocation_list(dir: &Path, revoked: &[&Credentials]) -> String {
    let read = |file: &str| fs::read_to_string(dir.join(file)).unwrap();
    let key = rcgen::KeyPair::from_pem(&read("ca.key")).unwrap();
    let issuer = rcgen::Issuer::from_ca_cert_pem(&read("ca.crt"), key).unwrap();
    let entry = |credentials: &&Credentials| {
        let digits = &credentials.certificate().serial;
        let serial: Vec<u8> = (0..digits.len())
            .step_by(2)
            .map(|at| u8::from_str_radix(&digits[at..at + 2], 16).unwrap())
            .collect();
        rcgen::RevokedCertParams {
            serial_number: rcgen::SerialNumber::from_slice(&serial),
            revocation_time: rcgen::date_time_ymd(2026, 1, 1),
            reason_code: None,
            invalidity_date: None,
        }
    };
    let params = rcgen::CertificateRevocationListParams {
        this_update: rcgen::date_time_ymd(2026, 1, 1),
        next_update: rcgen::date_time_ymd(2026, 2, 1),
        crl_number: rcgen::SerialNumber::from(revoked.len() as u64),
        issuing_distribution_point: None,
        revoked_certs: revoked.iter().map(entry).collect(),
        key_identifier_method: rcgen::KeyIdMethod::Sha256,
    };
    params.signed_by(&issuer).unwrap().pem().unwrap()
}

/// Writes a root CA with a fixed subject, as earlier versions and external CAs create them.
fn write_root(dir: &Path, valid_until_year: i32) -> Authority {
    let mut params = rcgen::CertificateParams::new(vec![]).unwrap();
    let uri = "quicraft://demo-00c0ffee/ca".try_into().unwrap();
    params.subject_alt_names.push(rcgen::SanType::URI(uri));
    params.is_ca = rcgen::IsCa::Ca(rcgen::BasicConstraints::Unconstrained);
    params.not_after = rcgen::date_time_ymd(valid_until_year, 1, 1);
    let key = rcgen::KeyPair::generate().unwrap();
    fs::write(dir.join("ca.crt"), params.self_signed(&key).unwrap().pem()).unwrap();
    fs::write(dir.join("ca.key"), key.serialize_pem()).unwrap();
    fs::set_permissions(dir.join("ca.key"), fs::Permissions::from_mode(0o600)).unwrap();
    Authority::load_root(dir).unwrap()
}

const REVOKED: Result<(), rustls::Error> =
    Err(rustls::Error::InvalidCertificate(rustls::CertificateError::Revoked));

#[test]
fn a_certificate_on_any_revocation_list_is_rejected() {
    let (dir, _) = cluster();
    let dir = dir.path();
    let other = Credentials::load(dir, "alice").unwrap();
    let (older, newer) = (revocation_list(dir, &[]), revocation_list(dir, &[&other]));
    for lists in [newer.clone(), format!("{older}{newer}"), format!("{newer}{older}")] {
        fs::write(dir.join("crl.pem"), lists).unwrap();
        let node = Credentials::load(dir, "n1").unwrap();
        assert!(node.ignored_authorities().is_empty());
        assert_eq!(node.verify_chain(&other.key.cert), REVOKED);
        assert!(message(dir, "alice").contains("was revoked by its CA"));
    }
    fs::write(dir.join("crl.pem"), "no list").unwrap();
    assert!(message(dir, "n1").contains("crl.pem"));
}

#[test]
fn a_revocation_list_applies_however_it_was_joined_to_another() {
    let (dir, _) = cluster();
    let dir = dir.path();
    let alice = Credentials::load(dir, "alice").unwrap();
    let (older, newer) = (revocation_list(dir, &[]), revocation_list(dir, &[&alice]));
    let path = dir.join("crl.pem");
    let files = crate::tls::ExternalFiles { crl: Some(path.clone()), ..Default::default() };
    let on_etcd_port =
        || crate::tls::External::load(&files).map(|it| it.check_allowed(&alice.key.cert[0]));
    for lists in [format!("{}{newer}", older.trim_end()), format!("{older}\u{feff}{newer}")] {
        fs::write(&path, lists).unwrap();
        assert_eq!(Credentials::load(dir, "n1").unwrap().verify_chain(&alice.key.cert), REVOKED);
        assert_eq!(on_etcd_port(), Ok(REVOKED));
    }

    let der = |text: &str| pem::revocation_lists(&path, text.as_bytes()).unwrap()[0].to_vec();
    fs::write(&path, [der(&older), der(&newer)].concat()).unwrap();
    assert_eq!(on_etcd_port(), Ok(REVOKED));
    let truncated = newer[..newer.len() / 2].into();
    for second in [der(&newer), truncated] {
        fs::write(&path, [older.as_bytes(), &second].concat()).unwrap();
        assert!(message(dir, "n1").contains("crl.pem") && on_etcd_port().is_err());
    }
}

#[test]
fn a_revocation_list_applies_only_to_the_ca_that_signed_it() {
    let dirs = [tempdir().unwrap(), tempdir().unwrap()];
    let [old, new] = dirs.each_ref().map(TempDir::path);
    let [old_app, new_app] = [old, new].map(|dir| {
        let authority = write_root(dir, 2500);
        authority.issue_node("n1", &[], Issue::default()).unwrap();
        authority.issue_client("app", Role::Admin, Issue::default()).unwrap();
        Credentials::load(dir, "app").unwrap()
    });
    fs::write(new.join("crl.pem"), revocation_list(old, &[&old_app, &new_app])).unwrap();
    let node = Credentials::load(new, "n1").unwrap();
    assert!(node.ignored_authorities()[0].contains("revocation list 1"));
    assert_eq!(node.verify_chain(&new_app.key.cert), Ok(()));
    trust(new, &fs::read_to_string(old.join("ca.crt")).unwrap()).unwrap();
    let node = Credentials::load(new, "n1").unwrap();
    assert_eq!(node.verify_chain(&new_app.key.cert), Ok(()));
    assert_eq!(node.verify_chain(&old_app.key.cert), REVOKED);
}

#[test]
fn an_expired_or_dropped_ca_issues_nothing() {
    let dir = tempdir().unwrap();
    let dir = dir.path();
    let authority = write_root(dir, 2500);
    authority.issue_node("n1", &[], Issue::default()).unwrap();
    authority.create_signer().unwrap();
    let before = fs::read(dir.join("n1.crt")).unwrap();
    let expired = write_root(dir, 2001);
    let dropped = Authority::load_signer(dir).unwrap();
    for (authority, text) in [(expired, "an expired CA cannot"), (dropped, "no longer in ca.crt")] {
        let renewed = authority.renew("n1", 30, false);
        for result in [renewed, authority.issue_node("n2", &[], Issue::default())] {
            let error = result.unwrap_err().to_string();
            assert!(error.contains(text), "{error}");
        }
    }
    assert_eq!(fs::read(dir.join("n1.crt")).unwrap(), before);
    assert!(message(dir, "n1").contains("an expired CA cannot"));
}

#[test]
fn renewed_files_keep_their_owner_and_mode() {
    let (dir, authority) = cluster();
    let path = |file: &str| dir.path().join(file);
    let access = |file: &str| {
        let found = fs::metadata(path(file)).unwrap();
        (found.uid(), found.gid(), found.mode() & 0o777)
    };
    for file in ["alice.crt", "alice.key"] {
        fs::set_permissions(path(file), fs::Permissions::from_mode(0o640)).unwrap();
        // Only root may do this. For other users, the test covers the mode alone.
        let _ = std::os::unix::fs::chown(path(file), Some(12), Some(34));
    }
    let before = access("alice.crt");
    authority.renew("alice", 30, true).unwrap();
    let read = |file: &str| fs::read(path(file)).unwrap();
    let earlier = read("alice.crt");
    authority.renew("alice", 30, false).unwrap();
    replace(dir.path(), "alice", &read("ca.crt"), &earlier).unwrap();
    for file in ["alice.crt", "alice.key", "alice.crt.old", "alice.key.old"] {
        assert_eq!(access(file), before, "{file}");
    }
}

#[test]
fn each_ca_rotation_step_leaves_consistent_files() {
    const LIFE: std::time::Duration = std::time::Duration::from_secs(86_400);
    let dir = tempdir().unwrap();
    let dir = dir.path();
    Authority::create(dir, "demo").unwrap().create_signer().unwrap();
    let signer = Authority::load_signer(dir).unwrap();
    signer.issue_node("n1", &["10.0.0.1".to_owned()], Issue::default()).unwrap();
    let load = || Credentials::load(dir, "n1").unwrap();
    let trusted = || {
        let found = super::trusted(&load());
        found.into_iter().map(|it| (it.id, it.is_own)).collect::<Vec<_>>()
    };
    let first = trusted()[0].0.clone();

    let (second, certificate) = next_authority(dir).unwrap();
    assert_eq!(next_authority(dir).unwrap(), (second.clone(), certificate.clone()));
    let (id, [signer, key]) = newest_signer(dir).unwrap();
    assert_eq!(id, second);
    let early = use_signer(dir, "n1", &signer, &key, Some(LIFE));
    assert!(matches!(early, Err(Error::Foreign { .. })), "{early:?}");
    assert_eq!(trusted(), [(first.clone(), true)]);
    for _ in 0..2 {
        trust(dir, &certificate).unwrap();
    }
    assert_eq!(trusted(), [(first.clone(), true), (second.clone(), false)]);
    assert!(distrust(dir, "n1", &first).is_err(), "the node's certificate needs it");

    let before = load();
    use_signer(dir, "n1", &signer, &key, Some(LIFE)).unwrap();
    promote_next(dir).unwrap();
    assert_eq!(trusted(), [(first.clone(), false), (second.clone(), true)]);
    assert_eq!(load().certificate().hosts, before.certificate().hosts);
    assert_ne!(load().public_key(), before.public_key());
    distrust(dir, "n1", &first).unwrap();
    assert_eq!(trusted(), [(second.clone(), true)]);
    assert!(load().verify_chain(&before.key.cert).is_err());
    // The new CA issues certificates, and can itself be rotated.
    Authority::load_root(dir).unwrap().issue_client("app", Role::Admin, Issue::default()).unwrap();
    Credentials::load(dir, "app").unwrap();
    assert_ne!(next_authority(dir).unwrap().0, second);

    let other = tempdir().unwrap();
    Authority::create(other.path(), "demo").unwrap();
    let foreign = fs::read_to_string(other.path().join("ca.crt")).unwrap();
    assert!(matches!(trust(dir, &foreign), Err(Error::Foreign { .. })));
}

#[test]
fn a_renewal_replaces_the_target_of_a_symbolic_link() {
    let (dir, _) = cluster();
    let path = |name: &str| dir.path().join(name);
    fs::rename(path("alice.crt"), path("target")).unwrap();
    std::os::unix::fs::symlink("target", path("alice.crt")).unwrap();
    let renewed = fs::read_to_string(path("target")).unwrap() + "\n";
    replace(dir.path(), "alice", &fs::read(path("ca.crt")).unwrap(), renewed.as_bytes()).unwrap();
    assert!(path("alice.crt").is_symlink());
    assert_eq!(fs::read_to_string(path("target")).unwrap(), renewed);
}

/// Root ignores the directory's mode, and replaces the target.
#[test]
fn a_renewal_succeeds_with_a_link_into_a_read_only_directory() {
    let (dir, _) = cluster();
    let path = |name: &str| dir.path().join(name);
    let chmod = |mode| fs::set_permissions(path("ro"), fs::Permissions::from_mode(mode)).unwrap();
    fs::create_dir(path("ro")).unwrap();
    fs::rename(path("alice.crt"), path("ro/target")).unwrap();
    std::os::unix::fs::symlink("ro/target", path("alice.crt")).unwrap();
    chmod(0o500);
    let renewed = fs::read_to_string(path("alice.crt")).unwrap() + "\n";
    replace(dir.path(), "alice", &fs::read(path("ca.crt")).unwrap(), renewed.as_bytes()).unwrap();
    assert_eq!(fs::read_to_string(path("alice.crt")).unwrap(), renewed);
    chmod(0o700);
}

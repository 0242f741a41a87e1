//! The checks before an upgrade report the entries of a CA file that cannot issue certificates.
//!
//! Modes: both, through the check command of each.

use std::fs;

use harness::chains::{Template, pem};
use harness::documents::run;

#[test]
fn a_check_names_an_unusable_issuer_and_fails_if_the_node_depends_on_it() {
    let dir = tempfile::tempdir().unwrap();
    let write = |file, content: String| fs::write(dir.path().join(file), content).unwrap();
    assert!(run(dir.path(), "quicraft cert init && quicraft cert node n1").0);
    let [peer, client, etcd] = [(); 3].map(|()| harness::web::free_address());
    let checks = [
        format!(
            "quicraft node --init --check --peer-listen {peer} --client-listen {client} \
             --etcd-listen {etcd} --etcd-cert own.crt --etcd-key own.key --etcd-ca ca.pem"
        ),
        format!(
            "quicraft etcd --check --listen-client-urls https://{etcd} --advertise-client-urls \
             https://{etcd} --cert-file own.crt --key-file own.key --trusted-ca-file ca.pem"
        ),
        format!(
            "quicraft etcd --check --listen-peer-urls https://{peer} --peer-cert-file own.crt \
             --peer-key-file own.key --peer-trusted-ca-file ca.pem"
        ),
    ];
    let (valid, own) = (Template::ca("valid"), Template::leaf("own"));
    let expired = Template { days: [-9, -2], ..Template::ca("old") };
    let trusted = pem(&[valid.self_signed(), expired.self_signed()]);
    write("own.key", own.key.serialize_pem());
    for check in &checks {
        write("ca.pem", trusted.clone());
        for (issuer, is_usable) in [(&valid, true), (&expired, false)] {
            write("own.crt", pem(&[own.signed_by(issuer)]));
            let (is_ok, output) = run(dir.path(), check);
            assert!(output.contains("ca.pem (O=tests, CN=old) has expired"), "{output}");
            let error = "own.crt: it chains to an entry of the CA file that has expired";
            assert_eq!((is_ok, !output.contains(error)), (is_usable, is_usable), "{output}");
        }
        write("ca.pem", trusted[..trusted.len() - 40].to_owned());
        let (is_ok, output) = run(dir.path(), check);
        assert!(!is_ok && output.contains("ca.pem: the certificate at line 4"), "{output}");
    }
    assert!(!dir.path().join("default.etcd").exists());
}

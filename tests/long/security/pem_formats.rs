//! Certificates and keys in other formats than plain PEM.
//!
//! Modes: none, because the files are rejected before a connection or a node is started.

use harness::documents::run;

#[test]
fn the_error_for_another_format_gives_a_command_that_converts_the_file() {
    let dir = tempfile::tempdir().unwrap();
    let succeed = |line: &str| {
        let (is_ok, output) = run(dir.path(), line);
        assert!(is_ok, "{line}: {output}");
    };
    succeed("quicraft cert init && quicraft cert node n1 && cp -r certs external");
    let [peer, client, etcd] = [(); 3].map(|()| harness::web::free_address());
    let check = format!(
        "quicraft node --init --check --peer-listen {peer} --client-listen {client} \
         --etcd-listen {etcd} --etcd-cert external/n1.crt --etcd-key external/n1.key \
         --etcd-ca external/ca.crt"
    );
    succeed(&check);
    for certs in ["certs", "external"] {
        for (file, filter, cause) in [
            ("ca.crt", "openssl x509 -outform DER", "DER"),
            ("n1.crt", "openssl x509 -outform DER", "DER"),
            ("n1.key", "openssl pkey -outform DER", "DER"),
            ("n1.key", "openssl pkey -aes256 -passout pass:secret", "is encrypted"),
            ("n1.key", "openssl pkey -traditional -aes256 -passout pass:secret", "is encrypted"),
            ("ca.crt", "openssl pkcs12 -export -nokeys -passout pass:secret", "PKCS#12"),
            ("n1.key", "openssl pkcs12 -export -nocerts -passout pass:secret", "PKCS#12"),
            ("ca.crt", "sed 's/^/  /'", "indented"),
            ("n1.key", "sed 's/^/\t/'", "indented"),
        ] {
            succeed(&format!("{filter} <{certs}/{file} >other && cat other >{certs}/{file}"));
            let (is_ok, error) = run(dir.path(), &check);
            let line = error.lines().find(|line| !is_ok && line.contains(cause));
            let line = line.unwrap_or_else(|| panic!("{certs}/{file}: {filter}: {error}"));
            let password = if filter.contains("-passout") { " -passin pass:secret" } else { "" };
            succeed(&line.split('`').nth(1).unwrap().replace(" -in ", &format!("{password} -in ")));
            succeed(&check);
        }
    }
}

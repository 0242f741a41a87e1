//! Commands on a machine that lacks a system directory.

use harness::documents;

/// Runs a script in an empty directory, and in a mount namespace in which `hidden` is also empty.
fn run_without(hidden: &str, script: &str) -> String {
    let dir = tempfile::tempdir().unwrap();
    let line = format!("unshare --mount sh -ec 'mount -t tmpfs none {hidden}; {script}'");
    let output = documents::shell(dir.path(), &line).output().unwrap();
    assert!(output.status.success(), "{output:?}");
    String::from_utf8(output.stdout).unwrap()
}

pub(crate) fn commands_need_no_device_files() {
    assert!(run_without("/dev", "quicraft cert init").starts_with("quicraft-"));
}

pub(crate) fn a_packaged_node_issues_certificates_unless_there_is_a_local_ca() {
    let script = "quicraft cert init --certs /var/lib/quicraft/certs >&2
        quicraft cert node n1
        quicraft cert client app
        quicraft cert init >&2
        quicraft cert client app";
    assert_eq!(
        run_without("/var/lib", script),
        "/var/lib/quicraft/certs/n1.crt\n/var/lib/quicraft/certs/app.crt\ncerts/app.crt\n"
    );
}

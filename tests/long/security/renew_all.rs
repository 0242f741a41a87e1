//! `cert renew --all`.
//!
//! Modes: `node.toml` only, because no other mode has manually issued certificates.

use harness::documents::{run, run_until};
use harness::supervisor::Supervisor;

#[tokio::test]
async fn a_revoked_certificate_is_not_renewed_even_while_the_cluster_is_down() {
    let root = tempfile::tempdir().unwrap();
    let dir = root.path();
    let supervisor = Supervisor::start(dir);
    for line in ["cert client kept", "cert client stolen", "cert revoke stolen"] {
        run_until(dir, &format!("quicraft {line}"), |_| true);
    }
    let files =
        || ["kept", "stolen"].map(|it| std::fs::read(dir.join(format!("certs/{it}.crt"))).unwrap());
    let before = files();
    supervisor.kill().await;
    let (ok, output) = run(dir, "quicraft cert renew --all --timeout 1s");
    assert!(ok && output.contains("stolen.crt: it is revoked"), "{output}");
    assert!(files()[0] != before[0] && files()[1] == before[1]);
}

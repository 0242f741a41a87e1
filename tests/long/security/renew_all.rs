//! `cert renew --all`.
//!
//! Modes: `node.toml` only, because no other mode has manually issued certificates.

use harness::documents::{run, run_until};
use harness::supervisor::Supervisor;

#[tokio::test]
async fn a_renewal_does_not_admit_a_revoked_key_again() {
    let root = tempfile::tempdir().unwrap();
    let dir = root.path();
    let supervisor = Supervisor::start(dir);
    for line in ["cert client kept", "cert client stolen", "cert revoke stolen"] {
        run_until(dir, &format!("quicraft {line}"), |_| true);
    }
    run_until(dir, "quicraft cert renew --all", |it| it.contains("stolen.crt: it is revoked"));
    // The revoked client cannot read the revocations, as if the cluster were unreachable.
    for line in ["--all --name stolen --timeout 1s", "stolen"] {
        let file = || std::fs::read(dir.join("certs/stolen.crt")).unwrap();
        let before = file();
        run_until(dir, &format!("quicraft cert renew {line}"), |_| file() != before);
        run_until(dir, "quicraft put a b --name kept", |_| true);
        let (ok, output) = run(dir, "quicraft put a b --name stolen");
        assert!(!ok && output.contains("cert renew NAME --new-key"), "{output}");
    }
    run_until(dir, "quicraft cert renew stolen --new-key", |_| true);
    run_until(dir, "quicraft put a b --name stolen", |_| true);
    supervisor.kill().await;
}

//! Certificates that were issued for join tokens and are not valid at the current time, and CA
//! rotation while a member is down.
//!
//! Modes: native only, because Quicraft's CA and join tokens do not exist with etcd's flags.

use std::time::{Duration, SystemTime};

use harness::short_lived::reissue;
use harness::{Bootstrap, Cluster};
use quicraft::pki::Credentials;

use super::revocation::{fails, succeeds};

const DAY: Duration = Duration::from_secs(24 * 3600);

#[tokio::test]
async fn a_node_renews_an_invalid_certificate_at_startup_without_an_operator() {
    let mut cluster = Cluster::builder()
        .mode(Bootstrap::Tokens)
        .settings("certificate_life = \"14days\"")
        .start()
        .await;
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
async fn a_ca_rotation_names_the_member_that_is_down() {
    let mut cluster = Cluster::builder().size(3).mode(Bootstrap::Tokens).start().await;
    cluster.term(2).await;
    cluster.leader().await;
    let status = fails(&cluster, "quicraft ca status --timeout 3s", "n3 is not reachable");
    let rows: Vec<_> = status.lines().filter(|line| line.starts_with('n')).collect();
    assert!(rows.len() == 3 && rows[2].contains("unreachable"), "{status}");
    let output = fails(&cluster, "quicraft ca add --timeout 3s", "n3 is not reachable");
    assert!(!cluster.path("certs/next.ca.key").exists(), "nothing has changed");
    succeeds(&cluster, output.split('`').nth(1).unwrap());
    succeeds(&cluster, "quicraft ca add");
}

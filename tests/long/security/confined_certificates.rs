//! `quicraft cert client --prefix`.
//!
//! Modes: native only, because Quicraft's CA does not exist with etcd's flags.

use harness::Cluster;
use harness::documents::run_until;

use super::revocation::{fails, succeeds};

#[tokio::test]
async fn a_certificate_with_prefixes_is_never_unconfined() {
    let mut cluster = Cluster::builder().size(3).start().await;
    let dir = cluster.path("");
    let on_third = format!("--local --endpoints {}", cluster.endpoint(2));
    succeeds(&cluster, "quicraft cert client free && quicraft put secret value");
    run_until(&dir, &format!("quicraft get secret {on_third}"), |_| true);
    cluster.term(2).await;
    cluster.leader().await;

    let issue = "quicraft cert client app --prefix app/ --read-prefix shared/";
    fails(&cluster, &format!("{issue} --role admin"), "cannot be confined");
    run_until(&dir, issue, |output| output.contains("app is confined to"));
    succeeds(&cluster, "quicraft put app/key value --name app");
    fails(&cluster, "quicraft put shared/key value --name app", "denied");
    // A command that cannot write its certificate grants nothing.
    fails(&cluster, "quicraft cert client app --prefix secret", "already exists");
    fails(&cluster, "quicraft get secret --name app", "denied");

    for index in [0, 1] {
        cluster.term(index).await;
    }
    let offline = "quicraft cert client late --prefix late/ --timeout 1s";
    fails(&cluster, offline, "No certificate was issued");
    assert!(!dir.join("certs/late.key").exists() && !dir.join("certs/late.crt").exists());

    // The third node has never heard of the confinement.
    cluster.spawn(2);
    run_until(&dir, &format!("quicraft get secret --name free {on_third}"), |it| it == "value");
    for renewal in ["true", "quicraft cert renew app", "quicraft cert renew app --new-key"] {
        succeeds(&cluster, renewal);
        let output = fails(&cluster, &format!("quicraft get secret --name app {on_third}"), "");
        assert!(output.contains("denied") || output.contains("timed out"), "{output}");
    }

    for index in [0, 1] {
        cluster.spawn(index);
    }
    run_until(&dir, "quicraft client reset app", |_| true);
    run_until(&dir, &format!("quicraft get secret --name app {on_third}"), |it| it == "value");
}

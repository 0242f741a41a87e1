//! `status --check` fails while a node has a file with which it would not survive a restart.

use std::fs;

use harness::web::free_address;
use harness::{Bootstrap, Cluster, test_each_mode};

use super::revocation::succeeds;

test_each_mode! {
    each_unusable_file_is_reported_until_it_is_corrected,
}

async fn each_unusable_file_is_reported_until_it_is_corrected(mode: Bootstrap) {
    let cluster = Cluster::builder().mode(mode).start().await;
    let changes: &[(&str, &str)] = if mode == Bootstrap::EtcdFlags {
        &[
            ("pki/server.crt", "echo >"),
            ("pki/server.key", "cp pki/peer.key"),
            ("pki/peer.crt", "rm"),
            ("pki/peer.key", "echo >"),
        ]
    } else {
        &[
            ("certs/n1.crt", "echo >"),
            ("certs/n1.key", "rm"),
            ("certs/n1.key", "chmod 644"),
            ("n1.toml", "echo 'unknown = 1' >"),
            ("n1.toml", "sed -i -e '1i data = \"other\"' -e '/^data /d'"),
            ("n1.toml", "sed -i -e '1i certs = \"other\"' -e '/^certs /d'"),
        ]
    };
    for (file, change) in changes {
        check_reported(&cluster, file, &format!("{change} {file}")).await;
    }
}

// Modes: etcd's flags only, because native peers have certificates from the cluster's CA.
#[tokio::test]
async fn a_peer_certificate_from_another_ca_is_reported() {
    let cluster = Cluster::builder().mode(Bootstrap::EtcdFlags).start().await;
    let other = Cluster::builder().mode(Bootstrap::EtcdFlags).configure();
    let change = format!("cp {}/peer.* pki", other.path("pki").display());
    succeeds(&cluster, &change);
    let status = cluster.until_status(&["--check"], |it| it.code == Some(4)).await;
    assert!(status.contains("peers would reject this member"), "{status:?}");
}

// Modes: native only, because etcd's flags have no metrics token.
#[tokio::test]
async fn a_missing_metrics_token_is_reported() {
    let settings = format!("metrics_token = 'scraper'\nhttp_listen = '{}'", free_address());
    let mut cluster = Cluster::builder().settings(&settings).prepare();
    succeeds(&cluster, "umask 077; echo 0123456789abcdef > scraper");
    cluster.spawn(0);
    check_reported(&cluster, "scraper", "rm scraper").await;
}

/// Runs a script that makes a file unusable, and then puts the file back.
async fn check_reported(cluster: &Cluster, file: &str, script: &str) {
    cluster.until_status(&["--check"], |it| it.code == Some(0)).await;
    succeeds(cluster, &format!("cp -a {file} saved; {script}"));
    let name = file.rsplit('/').next().unwrap();
    let status = cluster.until_status(&["--check"], |it| it.code == Some(4)).await;
    assert!(status.contains("n1 has unusable files") && status.contains(name), "{status:?}");

    fs::rename(cluster.path("saved"), cluster.path(file)).unwrap();
    cluster.until_status(&["--check"], |it| it.code == Some(0)).await;
}

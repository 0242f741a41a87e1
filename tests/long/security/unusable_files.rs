//! `status --check` fails while a node has a file with which it would not survive a restart.

use std::fs;
use std::net::TcpListener;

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

// Modes: native only, because etcd's flags have no configuration file.
#[tokio::test]
async fn each_setting_that_would_stop_a_restart_is_reported() {
    let cluster = Cluster::builder().start().await;
    let other_program = TcpListener::bind("127.0.0.1:0").unwrap();
    let (free, used) = (free_address(), other_program.local_addr().unwrap());
    // No machine has this address, which is reserved for documentation.
    let foreign = "192.0.2.1:2379";
    let changes = [
        format!("etcd_listen = '{free}'\netcd_cert = 'missing.crt'\netcd_key = 'missing.key'"),
        format!("etcd_listen = '{free}'\netcd_ca = 'missing.crt'"),
        format!("http_listen = '{free}'\nmetrics_token = 'missing'"),
        format!("etcd_listen = '{foreign}'"),
        format!("http_listen = '{foreign}'\nhttp_tls = true"),
        format!("http_listen = '{used}'"),
    ];
    for change in changes {
        fs::write(cluster.path("changed"), with_settings(&cluster, &change)).unwrap();
        check_reported(&cluster, "n1.toml", "cp changed n1.toml").await;
    }
}

// Modes: native only, because etcd's flags have no configuration file.
#[tokio::test]
async fn a_file_that_only_the_changed_configuration_uses_is_checked_too() {
    let cluster = Cluster::builder().start().await;
    cluster.until_status(&["--check"], |it| it.code == Some(0)).await;
    let change = format!("http_listen = '{}'\nmetrics_token = 'scraper'", free_address());
    fs::write(cluster.path("n1.toml"), with_settings(&cluster, &change)).unwrap();
    cluster.until_status(&["--check"], |it| it.code == Some(4)).await;
    succeeds(&cluster, "umask 077; echo 0123456789abcdef > scraper");
    check_reported(&cluster, "scraper", "rm scraper").await;
}

/// The node's configuration, in which the lines of `change` replace those with the same keys.
fn with_settings(cluster: &Cluster, change: &str) -> String {
    let key = |line: &str| line.split(' ').next().unwrap().to_owned();
    let text = fs::read_to_string(cluster.path("n1.toml")).unwrap();
    let kept = text.lines().filter(|line| change.lines().all(|new| key(new) != key(line)));
    change.lines().chain(kept).map(|line| format!("{line}\n")).collect()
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

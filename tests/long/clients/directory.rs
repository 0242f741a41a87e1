//! Connecting with a certificate directory and its `client.toml`.
//!
//! Modes: native only, because a cluster with etcd's flags has no certificate directory.

use std::fs;

use harness::{Bootstrap, Cluster, WAIT_TIMEOUT};
use quicraft::client::{Client, Error, blocking};

/// Enrolls a client in the directory `app`.
fn log_in(cluster: &Cluster, token_args: &[&str]) {
    let token = cluster.cli(&[&["token", "client"], token_args].concat());
    let line = String::from_utf8(token.stdout).unwrap();
    let args = Vec::from_iter(line.split_whitespace().skip(1).chain(["--certs", "app"]));
    let login = cluster.cli(&args);
    assert!(login.status.success(), "{login:?}");
}

#[tokio::test]
async fn a_login_directory_supplies_what_the_builder_does_not_set() {
    let cluster = Cluster::builder().mode(Bootstrap::Tokens).start().await;
    log_in(&cluster, &["ann"]);
    let dir = cluster.path("app");
    Client::connect_directory(&dir).await.unwrap().put("key", "value").await.unwrap();
    std::thread::scope(|scope| {
        scope.spawn(|| {
            let client = blocking::Client::connect_directory(&dir).unwrap();
            assert!(client.get("key").unwrap().is_some());
        });
    });

    log_in(&cluster, &["bob", "--role", "readonly"]);
    let error = Client::connect_directory(&dir).await.unwrap_err().to_string();
    assert!(error.contains("(ann, bob)") && error.contains("Builder::name"), "{error}");
    let bob = || Client::builder().name("bob").timeout(WAIT_TIMEOUT);
    let reader = bob().directory(&dir).connect().await.unwrap();
    assert!(reader.get("key").await.is_ok() && reader.put("key", "").await.is_err());

    fs::write(dir.join("client.toml"), "endpoint = 1").unwrap();
    let error = bob().directory(&dir).connect().await.unwrap_err();
    assert!(matches!(&error, Error::Credentials(it) if it.contains("client.toml, line 1")));
    bob().endpoints([cluster.endpoint(0)]).directory(&dir).connect().await.unwrap();
    // `certs` does not read the file, so it fails only on the missing certificate.
    let error = Client::builder().certs(&dir, "eve").connect().await.unwrap_err().to_string();
    assert!(error.contains("eve.crt"), "{error}");
}

#[tokio::test]
async fn connecting_adds_new_members_to_a_generated_file() {
    let cluster = Cluster::builder().size(2).mode(Bootstrap::Tokens).start().await;
    log_in(&cluster, &["ann"]);
    let file = cluster.path("app/client.toml");
    let generated = fs::read_to_string(&file).unwrap();
    let header = generated.lines().next().unwrap();
    fs::write(&file, format!("{header}\nendpoints = [\"{}\"]\n", cluster.endpoint(0))).unwrap();
    Client::connect_directory(cluster.path("app")).await.unwrap();
    assert!(fs::read_to_string(&file).unwrap().contains(&cluster.endpoint(1)));
}

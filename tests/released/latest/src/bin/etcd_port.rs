#![allow(warnings)]
#![cfg_attr(rustfmt, rustfmt_skip)]
//! Uses the native client with the credentials of an etcd cluster, through its client port.
//!
//! ```sh
//! cargo run --example etcd_port -- http://127.0.0.1:2379
//! ```
//!
//! It reads `ETCDCTL_CACERT`, `ETCDCTL_CERT`, `ETCDCTL_KEY`, `ETCDCTL_USER` and `ETCDCTL_PASSWORD`.

use std::env::{args, var};

use quicraft::client::{Client, Error, EtcdCredentials};

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Error> {
    let mut credentials = EtcdCredentials::default();
    if let Ok(ca) = var("ETCDCTL_CACERT") {
        credentials = credentials.ca(ca);
    }
    if let (Ok(cert), Ok(key)) = (var("ETCDCTL_CERT"), var("ETCDCTL_KEY")) {
        credentials = credentials.certificate(cert, key);
    }
    if let (Ok(name), Ok(password)) = (var("ETCDCTL_USER"), var("ETCDCTL_PASSWORD")) {
        credentials = credentials.user(name, password);
    }
    let builder = Client::builder().endpoints(args().skip(1)).etcd_port(credentials);
    let client = builder.connect().await?;
    println!("wrote revision {}", client.put("greeting", "hello").await?);
    client.close().await;
    Ok(())
}

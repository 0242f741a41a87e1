#![allow(warnings)]
#![cfg_attr(rustfmt, rustfmt_skip)]
//! Keeps a service's configuration up to date with a watch that starts with the current values.
//!
//! Run `cargo run --example config` against a running cluster.

use std::collections::BTreeMap;

use quicraft::client::{Client, Error, prefix};

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Error> {
    let endpoint = std::env::args().nth(1).unwrap_or("127.0.0.1:7001".into());
    let client = Client::builder().endpoints([endpoint]).certs("certs", "client").connect().await?;
    client.delete("config/stop").await?;
    client.put("config/color", "red").await?;
    client.put("config/size", "7").await?;

    let mut changes = client.watch(prefix("config/")).with_current().start().await?;
    let writer = tokio::spawn(change(client.clone()));
    let mut config = BTreeMap::new();
    while !config.contains_key("config/stop") {
        let change = match changes.next().await {
            Ok(change) => change,
            // The watch continues with the net effect of the changes that it has missed.
            Err(Error::Compacted { .. }) => continue,
            Err(error) => return Err(error),
        };
        let name = String::from_utf8_lossy(&change.key).into_owned();
        match change.now {
            Some(row) => config.insert(name, String::from_utf8_lossy(&row.value).into_owned()),
            None => config.remove(&name),
        };
        println!("config: {config:?}");
    }
    writer.await.map_err(|error| Error::Local(error.to_string()))??;
    client.close().await;
    Ok(())
}

/// Simulates another process that updates the configuration.
async fn change(client: Client) -> Result<(), Error> {
    client.put("config/color", "green").await?;
    client.delete("config/size").await?;
    client.put("config/stop", "").await?;
    Ok(())
}

#![allow(warnings)]
#![cfg_attr(rustfmt, rustfmt_skip)]
//! Keeps a service's configuration up to date: reads it once, then watches for changes.
//!
//! Run `cargo run --example config` against a running cluster.

use std::collections::BTreeMap;

use quicraft::client::{Client, Error, ScanRequest, prefix};

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Error> {
    let endpoint = std::env::args().nth(1).unwrap_or("127.0.0.1:7001".into());
    let client = Client::builder().endpoints([endpoint]).certs("certs", "client").connect().await?;
    client.put("config/color", "red").await?;
    client.put("config/size", "7").await?;
    let writer = tokio::spawn(change(client.clone()));

    let (mut config, revision) = read(&client).await?;
    println!("initial config: {config:?}");
    let mut changes = client.watch(prefix("config/")).since(revision + 1).start().await?;
    while !config.contains_key("config/stop") {
        match changes.next().await {
            Ok(change) => {
                let name = String::from_utf8_lossy(&change.key).into_owned();
                match change.now {
                    Some(row) => {
                        config.insert(name, String::from_utf8_lossy(&row.value).into_owned())
                    }
                    None => config.remove(&name),
                };
            }
            // The changes that this watch missed have been compacted, so start over.
            Err(Error::Compacted { .. }) => {
                let revision;
                (config, revision) = read(&client).await?;
                changes = client.watch(prefix("config/")).since(revision + 1).start().await?;
            }
            Err(error) => return Err(error),
        }
    }
    println!("final config: {config:?}");
    writer.await.map_err(|error| Error::Local(error.to_string()))??;
    client.close().await;
    Ok(())
}

/// Reads the configuration and returns it with its revision.
async fn read(client: &Client) -> Result<(BTreeMap<String, String>, u64), Error> {
    let mut rows = client.scan(ScanRequest::prefix("config/")).await?;
    let mut config = BTreeMap::new();
    while let Some(row) = rows.next().await? {
        let [name, value] = [&row.key, &row.value].map(|text| String::from_utf8_lossy(text));
        config.insert(name.into_owned(), value.into_owned());
    }
    Ok((config, rows.finish().await?.revision))
}

/// Simulates another process that updates the configuration.
async fn change(client: Client) -> Result<(), Error> {
    client.put("config/color", "green").await?;
    client.delete("config/size").await?;
    client.put("config/stop", "").await?;
    Ok(())
}

#![allow(warnings)]
#![cfg_attr(rustfmt, rustfmt_skip)]
//! Connects to a local cluster and runs each basic operation once.
//!
//! Start `cargo run -- cluster`, then run `cargo run --example hello`.

use quicraft::client::{Client, Error, Options, ScanRequest};

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Error> {
    let endpoint = std::env::args().nth(1).unwrap_or("127.0.0.1:7001".into());
    let options = Options { endpoints: vec![endpoint], ..Options::default() };
    let client = Client::connect(options).await?;

    let revision = client.put("greeting", "hello").await?;
    println!("put at revision {revision}");
    client.append("greeting", ", world").await?;

    if let Some(value) = client.get("greeting").await? {
        println!("greeting = {}", String::from_utf8_lossy(&value.bytes));
    }

    let mut rows = client.scan(ScanRequest::prefix("greet")).await?;
    while let Some(row) = rows.next().await? {
        println!("{} has {} bytes", String::from_utf8_lossy(&row.key), row.value.len());
    }

    let deleted = client.delete("greeting").await?;
    println!("deleted at revision {}, existed: {}", deleted.revision, deleted.existed);
    client.close().await;
    Ok(())
}

#![allow(warnings)]
#![cfg_attr(rustfmt, rustfmt_skip)]
//! Many tasks append to one key. Each append is applied exactly once, even if you kill the leader.
//!
//! Run `cargo run --example counter` against a running cluster.

use quicraft::client::{Client, Error, Options};

const TASKS: usize = 16;
const APPENDS: usize = 100;

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Error> {
    let endpoint = std::env::args().nth(1).unwrap_or("127.0.0.1:7001".into());
    let options = Options { endpoints: vec![endpoint], ..Options::default() };
    let client = Client::connect(options).await?;
    client.delete("counter").await?;

    let mut tasks = tokio::task::JoinSet::new();
    for _ in 0..TASKS {
        let client = client.clone();
        tasks.spawn(async move {
            for _ in 0..APPENDS {
                client.append("counter", "|").await?;
            }
            Ok::<_, Error>(())
        });
    }
    for result in tasks.join_all().await {
        result?;
    }

    let counted = client.get("counter").await?.map_or(0, |value| value.bytes.len());
    println!("{counted} of {} appends were applied", TASKS * APPENDS);
    client.close().await;
    Ok(())
}

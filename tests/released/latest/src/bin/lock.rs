#![allow(warnings)]
#![cfg_attr(rustfmt, rustfmt_skip)]
//! Three workers increment a shared counter. Each read-modify-write runs under a distributed lock,
//! so no update is lost.
//!
//! Run `cargo run --example lock` against a running cluster. Two instances can run concurrently.

use quicraft::client::{Client, Error, key};

const WORKERS: u32 = 3;
const ROUNDS: u32 = 5;

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Error> {
    let endpoint = std::env::args().nth(1).unwrap_or("127.0.0.1:7001".into());
    let client = Client::builder().endpoints([endpoint]).certs("certs", "client").connect().await?;

    let mut workers = tokio::task::JoinSet::new();
    for _ in 0..WORKERS {
        let client = client.clone();
        workers.spawn(async move {
            for _ in 0..ROUNDS {
                count(&client).await?;
            }
            Ok::<_, Error>(())
        });
    }
    for done in workers.join_all().await {
        done?;
    }
    client.close().await;
    Ok(())
}

async fn count(client: &Client) -> Result<(), Error> {
    let lock = client.lock("counting").await?;
    let value = client.get("count").await?.map(|value| value.bytes);
    let text = value.map(|bytes| String::from_utf8_lossy(&bytes).into_owned());
    let next = text.and_then(|text| text.parse::<u32>().ok()).unwrap_or(0) + 1;

    // If this process was paused for too long, another one holds the lock by now. The condition
    // then prevents the write.
    let put = key("count").put(next.to_string());
    let done = client.txn().when(lock.is_mine()).then(put).commit().await?;
    println!("{next}: fencing revision {}, {}", lock.fencing_revision(), done.succeeded);
    lock.release().await
}

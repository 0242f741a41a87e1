#![allow(warnings)]
#![cfg_attr(rustfmt, rustfmt_skip)]
//! Leader election: two candidates become the leader in turn, and an observer sees both.
//!
//! Run `cargo run --example election` against a running cluster.

use quicraft::client::{Client, Error};

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Error> {
    let endpoint = std::env::args().nth(1).unwrap_or("127.0.0.1:7001".into());
    let client = Client::builder().endpoints([endpoint]).certs("certs", "client").connect().await?;
    let mut leaders = client.observe("boss");

    let ann = client.elect("boss", "ann").await?;
    println!("{} leads", String::from_utf8_lossy(&leaders.next().await?.value));

    // Bob waits until Ann resigns. He would also be elected if her process exited.
    let bob = tokio::spawn({
        let client = client.clone();
        async move { client.elect("boss", "bob").await }
    });
    ann.proclaim("ann, soon on holiday").await?;
    println!("{} leads", String::from_utf8_lossy(&leaders.next().await?.value));
    ann.resign().await?;

    let bob = bob.await.map_err(|error| Error::Local(error.to_string()))??;
    println!("{} leads", String::from_utf8_lossy(&leaders.next().await?.value));
    bob.resign().await?;
    client.close().await;
    Ok(())
}

#![allow(warnings)]
#![cfg_attr(rustfmt, rustfmt_skip)]
//! Prints a tree of keys, one level at a time.
//!
//! Start `cargo run -- cluster`, then run `cargo run --example tree`.

use quicraft::client::{Client, Error, ListEntry, ListRequest, Options, ScanMode};

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Error> {
    let endpoint = std::env::args().nth(1).unwrap_or("127.0.0.1:7001".into());
    let options = Options { endpoints: vec![endpoint], ..Options::default() };
    let client = Client::connect(options).await?;
    for key in ["tenants/ann/plan", "tenants/ann/users/1", "tenants/bob/plan", "tenants/limit"] {
        client.put(key, "").await?;
    }

    let mut request = ListRequest::new("tenants/", 1);
    request.scan.mode = ScanMode::Keys;
    for depth in [1, 2] {
        request.depth = depth;
        let mut entries = client.list(request.clone()).await?;
        // The next listing shows the same state, even if other clients write meanwhile.
        request.scan.revision = Some(entries.revision());
        while let Some(entry) = entries.next().await? {
            let kind = match entry {
                ListEntry::Key(_) => "key",
                ListEntry::Folder(_) => "folder",
            };
            println!("depth {depth}: {kind} {}", String::from_utf8_lossy(entry.name()));
        }
    }
    client.close().await;
    Ok(())
}

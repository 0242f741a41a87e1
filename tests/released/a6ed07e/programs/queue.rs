#![allow(warnings)]
#![cfg_attr(rustfmt, rustfmt_skip)]
//! A work queue: several workers claim jobs, and each job is claimed exactly once.
//!
//! Run `cargo run --example queue` against a running cluster.

use quicraft::client::{Client, Error, ScanRequest, key};

const JOBS: u32 = 20;
const WORKERS: u32 = 4;

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Error> {
    let endpoint = std::env::args().nth(1).unwrap_or("127.0.0.1:7001".into());
    let client = Client::builder().endpoints([endpoint]).certs("certs", "client").connect().await?;
    for job in 0..JOBS {
        client.put(format!("jobs/{job:08}"), format!("job {job}")).await?;
    }

    let mut workers = tokio::task::JoinSet::new();
    for _ in 0..WORKERS {
        let client = client.clone();
        workers.spawn(async move {
            let mut done = 0;
            while let Some(_job) = take(&client).await? {
                done += 1;
            }
            Ok::<_, Error>(done)
        });
    }
    let mut done = 0;
    for jobs in workers.join_all().await {
        done += jobs?;
    }
    println!("{done} of {JOBS} jobs are done");
    client.close().await;
    Ok(())
}

/// Claims the first job with a compare-and-delete, and retries if another worker was faster.
async fn take(client: &Client) -> Result<Option<String>, Error> {
    loop {
        let first = ScanRequest { limit: 1, ..ScanRequest::prefix("jobs/") };
        let Some(job) = client.scan(first).await?.next().await? else { return Ok(None) };
        let name = key(&*job.key);
        let (mine, take) = (name.has_revision(job.revision), name.delete());
        if client.txn().when(mine).then(take).commit().await?.succeeded {
            return Ok(Some(String::from_utf8_lossy(&job.value).into_owned()));
        }
    }
}

#![allow(warnings)]
#![cfg_attr(rustfmt, rustfmt_skip)]
//! A work queue: a worker locks a job, does it, and only then deletes it.
//!
//! If a worker crashes, its lock expires and another worker repeats the job. No job is lost, but a
//! job's effects outside the store must be idempotent.
//!
//! Run `cargo run --example queue` against a running cluster.

use std::time::Duration;

use quicraft::client::{Client, Error, ScanRequest, key};

const JOBS: u32 = 20;
const WORKERS: u32 = 4;
/// How long a worker waits while other workers have locked all remaining jobs.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Error> {
    let endpoint = std::env::args().nth(1).unwrap_or("127.0.0.1:7001".into());
    let client = Client::builder().endpoints([endpoint]).certs("certs", "client").connect().await?;
    for job in 0..JOBS {
        client.put(format!("jobs/{job:08}"), format!("job {job}")).await?;
    }

    let mut workers = tokio::task::JoinSet::new();
    for _ in 0..WORKERS {
        workers.spawn(work(client.clone()));
    }
    let mut done = 0;
    for jobs in workers.join_all().await {
        done += jobs?;
    }
    println!("{done} jobs are done");
    client.close().await;
    Ok(())
}

/// Works until the queue is empty, and returns the number of jobs that this worker completed.
async fn work(client: Client) -> Result<u32, Error> {
    let mut done = 0;
    loop {
        let mut jobs = client.scan(ScanRequest::prefix("jobs/")).await?;
        let mut is_empty = true;
        while let Some(job) = jobs.next().await? {
            is_empty = false;
            if try_job(&client, &job.key).await? {
                done += 1;
            }
        }
        if is_empty {
            return Ok(done);
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Does a job unless another worker has locked it. Returns whether this worker completed it.
async fn try_job(client: &Client, name: &[u8]) -> Result<bool, Error> {
    let Some(lock) = client.try_lock([b"claims/", name].concat()).await? else { return Ok(false) };
    let mut is_completed = false;
    // Another worker may have completed the job since the scan.
    if let Some(job) = client.get(name).await? {
        println!("working on {}", String::from_utf8_lossy(&job.bytes));
        let complete = client.txn().when(lock.is_mine()).then(key(name).delete());
        is_completed = complete.commit().await?.succeeded;
    }
    lock.release().await?;
    Ok(is_completed)
}

//! A holder that uses the native client library. `holder.go` does the same with etcd's Go client.

use std::cell::Cell;
use std::time::{Duration, Instant};

use futures_util::future::try_join_all;
use harness::values::seeded;
use quicraft::client::{Client, Error, Lock, ScanRequest, key};
use tokio::sync::{SetOnce, oneshot};
use tokio::task::JoinSet;
use tokio::time::{interval, sleep};

use super::{Assignment, Holder, LOADED_KEY, Margin, VALUE_LENGTH};
use crate::clients::grpc::PATIENT_TIMEOUT;
use crate::deployment::Deployment;
use crate::plan::script::{Library, Work};
use crate::{Result, ensure, wait};

/// On the narrow link, the values of all workers take longer than a third of a short TTL.
const WORKERS: usize = 64;
/// More than the 32 streams that a new connection may open.
const UNREAD_STREAMS: usize = 40;
/// The first load has written 9 MiB below this prefix.
const LOADED_PREFIX: &str = "bulk/1";
const LARGE_KEY: &str = "held/large";
const SMALL_KEY: &str = "held/small";
const SMALL_LENGTH: usize = 200;
const SMALL_INTERVAL: Duration = Duration::from_millis(50);
const LOCK_POLL_INTERVAL: Duration = Duration::from_millis(20);

thread_local! {
    /// Gives each lock its own name.
    static LOCKS: Cell<usize> = const { Cell::new(0) };
}

pub(super) async fn start(deployment: &Deployment, assignment: Assignment) -> Result<Holder> {
    let Assignment { library, member, others, ref ttls, work } = assignment;
    let endpoints = [member].into_iter().chain(others.iter());
    let builder = deployment.client_builder(endpoints).timeout(PATIENT_TIMEOUT);
    let client = if library == Library::Pinned { builder.pinned() } else { builder };
    let client = client.connect().await?;

    let mut locks = Vec::new();
    for &ttl in ttls {
        let name = format!("held/lock-{}", LOCKS.replace(LOCKS.get() + 1));
        locks.push(client.with_lock_ttl(ttl).lock(name).await?);
    }
    if library == Library::Pinned {
        let name = client.local_status().await?.name;
        ensure!(name == member.to_string(), "it has connected to {name}");
    }

    let leases = locks.iter().map(|lock| lock.lease().0.cast_signed()).collect();
    let (running, stopped) = oneshot::channel();
    let mut task = JoinSet::new();
    task.spawn_local(hold(client, locks, work, stopped));
    let stop = Box::pin(async move {
        drop(running);
        task.join_next().await.unwrap()?
    });
    Ok(Holder { assignment, leases, stop })
}

async fn hold(
    client: Client,
    locks: Vec<Lock>,
    work: Option<Work>,
    stopped: oneshot::Receiver<()>,
) -> Result<Margin> {
    let stopped = async { drop(stopped.await) };
    let mut run = std::pin::pin!(async {
        let Some(work) = work else {
            stopped.await;
            return Ok(());
        };
        let (patient, done) = (client.with_timeout(wait::timeout()), SetOnce::new());
        let small = async {
            send_small_requests(&client, stopped).await?;
            Ok(done.set(())?)
        };
        tokio::try_join!(small, work_in_bulk(&patient, work, &done)).map(drop)
    });

    let mut margin = Duration::MAX;
    loop {
        for lock in &locks {
            ensure!(lock.is_held(), "it has lost a lock");
            margin = margin.min(lock.safe_until() - Instant::now());
        }
        tokio::select! {
            result = &mut run => return result.map(|()| margin.as_secs_f64()),
            () = sleep(LOCK_POLL_INTERVAL) => {}
        }
    }
}

/// Starts requests at a fixed rate, however many are pending.
async fn send_small_requests(client: &Client, stopped: impl Future<Output = ()>) -> Result {
    let mut requests = JoinSet::new();
    let keep_starting = async {
        let mut ticks = interval(SMALL_INTERVAL);
        loop {
            ticks.tick().await;
            let client = client.clone();
            requests.spawn_local(async move {
                client.put(SMALL_KEY, [0; SMALL_LENGTH]).await?;
                client.get(SMALL_KEY).await
            });
        }
    };
    tokio::select! {
        () = keep_starting => {}
        () = stopped => {}
    }
    while let Some(result) = requests.join_next().await {
        result?.map_err(|error| format!("a small request has failed: {error}"))?;
    }
    Ok(())
}

async fn work_in_bulk(client: &Client, work: Work, done: &SetOnce<()>) -> Result {
    let value = seeded(0, VALUE_LENGTH);
    match work {
        Work::Puts => repeat(async || client.put(LARGE_KEY, &value).await, done).await?,
        Work::Gets => repeat(async || client.get(LOADED_KEY).await, done).await?,
        Work::Scans => {
            let scan = |_| client.scan(ScanRequest::prefix(LOADED_PREFIX));
            let _unread = try_join_all((0..UNREAD_STREAMS).map(scan)).await?;
            done.wait().await;
        }
        Work::Watches => {
            let watch = |_| client.watch(key(LOADED_KEY)).start();
            let _unread = try_join_all((0..UNREAD_STREAMS).map(watch)).await?;
            done.wait().await;
        }
    }
    Ok(())
}

async fn repeat<T>(request: impl AsyncFn() -> Result<T, Error>, done: &SetOnce<()>) -> Result {
    let worker = async |_| {
        while !done.initialized() {
            request().await?;
        }
        Ok(())
    };
    try_join_all((0..WORKERS).map(worker)).await.map(drop)
}

//! Finds out when a local cluster that is starting accepts writes.

use std::sync::mpsc::SyncSender;
use std::thread;
use std::time::Duration;

use tokio::time::sleep;

use super::child::Event;
use super::files::Plan;
use crate::cli::admin::health::collect;
use crate::cli::console::{Failure, Result, runtime};
use crate::client::{Builder, Client, Error};
use crate::health::evaluate;

/// Starts a thread that sends [`Event::Writable`] once.
pub(super) fn report_when_writable(plan: &Plan, events: SyncSender<Event>) -> Result {
    let builder = Client::builder().directory(&plan.args.certs);
    let builder = match &plan.endpoint {
        Some(endpoint) => builder.endpoints([endpoint]),
        None => builder,
    };
    let runtime = runtime()?;
    let spawned = thread::Builder::new().name("readiness".into()).spawn(move || {
        let result = runtime.block_on(until_writable(builder));
        let _ = events.send(Event::Writable(result.map_err(|error| error.to_string())));
    });
    spawned.map(drop).map_err(|error| Failure::failed(format!("cannot start a thread: {error}")))
}

/// Waits until `quicraft status` would report that the cluster accepts writes.
async fn until_writable(builder: Builder) -> Result<(), Error> {
    let client = loop {
        match builder.clone().connect().await {
            Err(error) if error.is_retryable() => sleep(POLL_INTERVAL).await,
            connected => break connected?,
        }
    };
    while !evaluate(&collect(&client).await).accepts_writes {
        sleep(POLL_INTERVAL).await;
    }
    client.close().await;
    Ok(())
}

const POLL_INTERVAL: Duration = Duration::from_millis(50);

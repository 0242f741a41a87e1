//! Preloads the keys for a benchmark run and deletes them afterwards, if the run wrote any.
//!
//! Only this run's keys are deleted, not other keys under `bench/`. A signal cancels the preload
//! and starts the cleanup. A second signal cancels the cleanup, and the error says that keys are
//! left.

use tokio::runtime::Runtime;
use tokio::task::JoinSet;

use super::keys::{BenchKeys, PREFIX, Rng};
use super::progress;
use crate::cli::console::{Failure, Result, Signals, next_result, runtime};
use crate::client::{Builder, Client, Error, ScanMode, ScanRequest};

/// Setup and cleanup of a benchmark run, on a separate connection that is not measured.
pub(super) struct Fixture {
    pub(super) runtime: Runtime,
    pub(super) client: Client,
    pub(super) signals: Signals,
    pub(super) keys: BenchKeys,
    /// Whether this run may have written keys.
    pub(super) wrote: bool,
}

impl Fixture {
    /// Connects to the cluster and installs signal handlers, so that cleanup can run after Ctrl-C.
    pub(super) fn connect(builder: Builder, keys: BenchKeys) -> Result<Fixture> {
        let runtime = runtime()?;
        let client = runtime.block_on(Client::open(builder))?;
        let signals = runtime.block_on(async { Signals::new() })?;
        Ok(Fixture { runtime, client, signals, keys, wrote: false })
    }

    /// Writes all keys, unless they are left over from an earlier run.
    pub(super) fn preload(&mut self, value_bytes: usize) -> Result {
        let Fixture { runtime, client, signals, keys, wrote } = self;
        runtime.block_on(async {
            let filled = async {
                if is_loaded(client, *keys, value_bytes).await? {
                    return Ok(());
                }
                *wrote = true;
                write_all(client, *keys, Some(value_bytes)).await
            };
            tokio::select! {
                filled = filled => Ok(filled?),
                () = signals.next() => Err(Failure::interrupted()),
            }
        })
    }

    /// Deletes any benchmark keys this run wrote and disconnects. Fails if the deletion fails.
    pub(super) fn clean_up(mut self) -> Result {
        let client = &self.client;
        let signals = &mut self.signals;
        let cleared = self.runtime.block_on(async {
            let cleared = async {
                if self.wrote {
                    write_all(client, self.keys, None).await?;
                }
                client.close().await;
                Ok::<_, Error>(())
            };
            tokio::select! {
                cleared = cleared => cleared.map_err(|error| error.to_string()),
                () = signals.next() => Err("interrupted".to_owned()),
            }
        });
        cleared.map_err(|why| {
            Failure::Partial(format!(
                "benchmark keys remain under {PREFIX:?} ({why}): to delete them, run a short \
                 benchmark with the same --keys and --key-size"
            ))
        })
    }
}

async fn is_loaded(client: &Client, keys: BenchKeys, value_bytes: usize) -> Result<bool, Error> {
    let first = client.get(keys.key(0)).await?;
    if first.is_none_or(|first| first.bytes.len() != value_bytes) {
        return Ok(false);
    }
    let count = ScanRequest { mode: ScanMode::Count, ..ScanRequest::prefix(PREFIX) };
    Ok(client.scan(count).await?.finish().await?.rows == keys.count)
}

/// Writes a value of `value_bytes` bytes to every key, or deletes every key if it is `None`.
async fn write_all(
    client: &Client,
    keys: BenchKeys,
    value_bytes: Option<usize>,
) -> Result<(), Error> {
    let message = if value_bytes.is_some() { "writing keys" } else { "removing keys" };
    let bar = progress(keys.count, message, "{msg} {wide_bar} {pos}/{len}");
    let mut tasks = JoinSet::new();
    let tasks_max = BYTES_IN_FLIGHT_MAX / value_bytes.unwrap_or(0).max(1) as u64;
    let writers = TASKS.min(tasks_max).max(1);
    for first in 0..writers {
        let client = client.clone();
        let bar = bar.clone();
        tasks.spawn(async move {
            let mut rng = Rng::new(first);
            let mut value = value_bytes.map(|bytes| vec![0; bytes]);
            for number in (first..keys.count).step_by(writers as usize) {
                let key = keys.key(number);
                match &mut value {
                    Some(value) => {
                        rng.fill(value);
                        client.put(key, &value).await?;
                    }
                    None => {
                        client.delete(key).await?;
                    }
                }
                bar.inc(1);
            }
            Ok::<_, Error>(())
        });
    }
    let mut done = Ok(());
    while done.is_ok()
        && let Some(ended) = next_result(&mut tasks).await
    {
        done = ended;
    }
    bar.finish_and_clear();
    done
}

/// Maximum number of concurrent writers during preload and cleanup.
const TASKS: u64 = 256;
/// Maximum total size of in-flight values, which reduces the concurrency for large values.
const BYTES_IN_FLIGHT_MAX: u64 = 1 << 30;

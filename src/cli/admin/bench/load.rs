//! The load generator. Each simulated client has one operation in flight, and the clients of a
//! thread share its connections.
//!
//! In a closed loop, a client starts its next operation when the previous one completes. With
//! `--rate`, every operation has a scheduled time; a late client starts immediately and measures
//! latency from the scheduled time, so cluster stalls are included. A watching client measures the
//! delay from a write's acknowledgement to the delivery of its change.
//!
//! Operations that are in flight or overdue when the [`LoadPlan`] ends are abandoned.

use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::future::join_all;
use tokio::sync::watch::Receiver;
use tokio::task::JoinSet;
use tokio::time::{sleep, sleep_until};

use super::keys::{BenchKeys, KeyPicker, PREFIX, Rng};
use super::tally::Tally;
use super::{BenchArgs, Workload};
use crate::cli::console::next_result;
use crate::client::{self, Client, Error, LeaseId, Revision, ScanRequest, key, prefix};
use crate::lock::Mutex;

/// TTL of each client's lease in the `lease` workload.
const LEASE_TTL: Duration = Duration::from_secs(60);
/// How late a timer may fire before the excess counts toward an operation's measured latency.
const TIMER_SLACK: Duration = Duration::from_millis(2);
/// How long a client pauses after an error before its next operation.
const ERROR_PAUSE: Duration = Duration::from_millis(10);
/// Number of revisions whose acknowledgement time [`AckTimes`] keeps; must exceed a watcher's lag.
const REVISIONS: usize = 1 << 18;

/// Runs the simulated clients of one thread until the benchmark's end time or until `stopped`.
pub(super) async fn run(
    thread: u32,
    connections: Vec<Client>,
    plan: Arc<LoadPlan>,
    mut stopped: Receiver<bool>,
) -> Tally {
    let tally = Arc::new(Mutex::new(Tally::default()));
    let mut tasks = JoinSet::new();
    let numbers = (0..plan.args.clients).filter(|number| plan.args.thread_of(*number) == thread);
    for (number, client) in numbers.zip(connections.iter().cycle()) {
        let worker = Worker {
            client: client.clone(),
            plan: Arc::clone(&plan),
            rng: Rng::new(u64::from(number) << 32),
            value: vec![0; plan.args.value_size],
            lease: None,
            number,
        };
        tasks.spawn(worker.run(Arc::clone(&tally)));
    }
    let all = async { while let Some(()) = next_result(&mut tasks).await {} };
    tokio::select! {
        () = all => {}
        () = sleep_until(plan.end.into()) => {}
        _ = stopped.wait_for(|stopped| *stopped) => {}
    }
    tasks.shutdown().await;
    // Closing a client ends its session, so no in-flight write can recreate a key after cleanup.
    join_all(connections.iter().map(|client| client.shutdown(client.timeout()))).await;
    tally.lock().clone()
}

/// A simulated client.
struct Worker {
    client: Client,
    plan: Arc<LoadPlan>,
    rng: Rng,
    value: Vec<u8>,
    /// The client's lease in the `lease` workload, once granted.
    lease: Option<LeaseId>,
    number: u32,
}

impl Worker {
    async fn run(mut self, tally: Arc<Mutex<Tally>>) {
        sleep_until(self.plan.start.into()).await;
        if let Some(index) = self.number.checked_sub(self.plan.active()) {
            let keys = match self.plan.args.work {
                Workload::WatchKeys => key(self.plan.watched_key(index.into())).into(),
                _ => prefix(PREFIX),
            };
            return watch(&self.client, keys, &self.plan, &tally).await;
        }
        for iteration in 0.. {
            let started = match self.plan.args.rate {
                Some(rate) => self.wait_until_due(rate, iteration).await,
                None => Instant::now(),
            };
            // A lagging client's scheduled time is in the past, so also check the current time.
            if started.max(Instant::now()) >= self.plan.end {
                return;
            }
            let result = self.operate().await;
            let now = Instant::now();
            if now >= self.plan.measured_from && now < self.plan.end {
                let mut tally = tally.lock();
                match &result {
                    Ok(()) if self.plan.args.work.watches() => tally.writes += 1,
                    Ok(()) => tally.success(now - started),
                    Err(error) => tally.error(error),
                }
            }
            if result.is_err() {
                sleep(ERROR_PAUSE).await;
            }
        }
    }

    /// Waits until the next operation is due, and returns the start time for measuring its latency.
    async fn wait_until_due(&self, rate: f64, iteration: u64) -> Instant {
        let index = iteration as f64 * f64::from(self.plan.active()) + f64::from(self.number);
        let due = self.plan.start + Duration::from_secs_f64(index / rate);
        if due <= Instant::now() || due >= self.plan.end {
            return due;
        }
        sleep_until(due.into()).await;
        // The timer is coarse, so do not count its own delay as cluster latency.
        Instant::now().min(due + TIMER_SLACK)
    }

    async fn operate(&mut self) -> Result<(), Error> {
        let number = self.plan.pick.next(&mut self.rng);
        let name = self.plan.keys.key(number);
        let work = match self.plan.args.work {
            Workload::Mixed if self.rng.fraction() < self.plan.args.read_ratio => Workload::Get,
            Workload::Mixed => Workload::Put,
            work => work,
        };
        match work {
            Workload::Get => self.client.get(&name).await.map(|_| ()),
            Workload::Scan => {
                let request = ScanRequest {
                    from: name.into_bytes(),
                    limit: self.plan.args.rows,
                    ..ScanRequest::default()
                };
                self.client.scan(request).await?.finish().await.map(|_| ())
            }
            Workload::Put | Workload::Mixed => {
                self.rng.fill(&mut self.value);
                self.client.put(&name, &self.value).await.map(|_| ())
            }
            Workload::Watch | Workload::WatchKeys => {
                self.rng.fill(&mut self.value);
                let name =
                    if work == Workload::Watch { name } else { self.plan.watched_key(number) };
                let revision = self.client.put(&name, &self.value).await?;
                self.plan.acknowledged.record(revision);
                Ok(())
            }
            Workload::Append => {
                self.rng.fill(&mut self.value);
                self.client.append(&name, &self.value).await.map(|_| ())
            }
            Workload::Txn => {
                self.rng.fill(&mut self.value);
                let other = self.plan.keys.key((number + 1) % self.plan.keys.count);
                let name = key(name);
                let other = key(other);
                let txn = self.client.txn().when(name.exists());
                let txn = txn.otherwise(name.clone().put(&*self.value));
                let txn = txn.then(name.put(&*self.value)).then(other.put(&*self.value));
                txn.commit().await.map(|_| ())
            }
            Workload::Lease => self.renew_lease().await,
            Workload::Lock => self.client.lock(name).await?.release().await,
        }
    }

    /// Renews the client's lease, or grants one if it has none.
    async fn renew_lease(&mut self) -> Result<(), Error> {
        let leases = self.client.leases();
        if let Some(lease) = self.lease {
            match leases.keep_alive(lease).await {
                Err(Error::LeaseUnknown) => {}
                renewed => return renewed.map(|_| ()),
            }
        }
        self.lease = Some(leases.grant(LEASE_TTL).await?.0);
        Ok(())
    }
}

/// Watches `keys` and records each change's delay until the benchmark ends. Retries after errors.
async fn watch(client: &Client, keys: client::Keys, plan: &LoadPlan, tally: &Mutex<Tally>) {
    while let Err(error) = count(client, &keys, plan, tally).await {
        tally.lock().error(&error);
        sleep(ERROR_PAUSE).await;
    }
}

async fn count(
    client: &Client,
    keys: &client::Keys,
    plan: &LoadPlan,
    tally: &Mutex<Tally>,
) -> Result<(), Error> {
    let mut changes = client.watch(keys.clone()).start().await?;
    loop {
        let change = changes.next().await?;
        let now = Instant::now();
        if now >= plan.end {
            return Ok(());
        }
        if now >= plan.measured_from {
            tally.lock().success(plan.acknowledged.since(change.revision, now));
        }
    }
}

/// The workload and schedule shared by all simulated clients.
#[derive(Debug)]
pub(super) struct LoadPlan {
    pub(super) args: BenchArgs,
    pub(super) keys: BenchKeys,
    pub(super) pick: KeyPicker,
    pub(super) start: Instant,
    pub(super) measured_from: Instant,
    pub(super) end: Instant,
    pub(super) acknowledged: AckTimes,
}

impl LoadPlan {
    /// Number of clients that issue operations, as opposed to watching.
    fn active(&self) -> u32 {
        if self.args.work.watches() { 1 } else { self.args.clients }
    }

    /// Maps any `number` to a watched key. With N watchers, the first N keys are the watched ones.
    fn watched_key(&self, number: u64) -> String {
        let watchers = u64::from(self.args.clients - self.active()).min(self.keys.count);
        self.keys.key(number % watchers)
    }
}

/// A ring buffer of the times at which recent writes were acknowledged, for watch workloads. A
/// change that is delivered before its write is acknowledged has a delay of zero.
#[derive(Debug)]
pub(super) struct AckTimes(Box<[Mutex<(Revision, Instant)>]>);

impl AckTimes {
    pub(super) fn new(start: Instant) -> AckTimes {
        AckTimes((0..REVISIONS).map(|_| Mutex::new((0, start))).collect())
    }

    /// Records that the write of `revision` has just been acknowledged.
    pub(super) fn record(&self, revision: Revision) {
        *self.0[revision as usize % REVISIONS].lock() = (revision, Instant::now());
    }

    /// Returns the time since the write of `revision` was acknowledged, or zero if it has not been.
    pub(super) fn since(&self, revision: Revision, now: Instant) -> Duration {
        match *self.0[revision as usize % REVISIONS].lock() {
            (noted, at) if noted == revision => now.saturating_duration_since(at),
            _ => Duration::ZERO,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn watch_delay_is_measured_from_the_acknowledgement() {
        let start = Instant::now();
        let acknowledged = AckTimes::new(start);
        let later = start + Duration::from_secs(60);
        assert_eq!(acknowledged.since(7, later), Duration::ZERO, "it is not acknowledged yet");
        acknowledged.record(7);
        let delay = acknowledged.since(7, later);
        assert!(delay <= Duration::from_secs(60) && delay > Duration::ZERO, "{delay:?}");
        assert_eq!(acknowledged.since(7, start), Duration::ZERO);
        assert_eq!(acknowledged.since(7 + REVISIONS as u64, later), Duration::ZERO);
    }
}

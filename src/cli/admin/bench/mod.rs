//! `quicraft bench`: measures a running cluster's throughput, latency and CPU time per operation.
//!
//! With `--rate`, latency is measured from each operation's scheduled time, which avoids
//! coordinated omission. The warm-up is not measured, and errors are counted by message. A signal
//! ends the measurement early. However a run ends, it deletes the keys it wrote, unless `--keep` is
//! given. Comparisons with other systems are in `benches/`.
//!
//! `keys` generates keys and values, `load` schedules and runs the clients, and `tally` collects
//! the results. `fixture` preloads and deletes the keys, `cpu` samples CPU time, and `report`
//! formats the output.

mod cpu;
mod fixture;
mod keys;
mod load;
mod report;
mod tally;
#[cfg(test)]
mod tests;

use std::io::IsTerminal;
use std::sync::Arc;
use std::thread;
use std::time::{Duration, Instant};

use clap::{Args, ValueEnum};
use indicatif::{ProgressBar, ProgressStyle};
use tokio::runtime::Runtime;
use tokio::sync::watch;

use self::cpu::CpuSampler;
use self::fixture::Fixture;
use self::keys::{BenchKeys, KeyPicker};
use self::load::{AckTimes, LoadPlan};
use self::report::Report;
use self::tally::Tally;
use super::health;
use crate::cli::console::{
    ClientFlags, Failure, Output, Result, Signals, runtime, stderr, terminal_width, wrap,
};
use crate::client::{Builder, Client};
use crate::config::{TIMEOUT, TIMEOUT_OR_ZERO, VALUE_SIZE, count, show_size, size};
use crate::proto::limits::SHORT_KEY_BYTES_MAX;

/// The benchmark workload.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum Workload {
    /// Write new values to keys
    Put,
    /// Read keys (linearizable)
    Get,
    /// Read key ranges (linearizable); see --rows
    Scan,
    /// Mix reads and writes; see --read-ratio
    Mixed,
    /// Append to values
    Append,
    /// Run transactions that write two keys if the first exists
    Txn,
    /// Renew leases, one per client; they expire a minute after the run
    Lease,
    /// Acquire and release locks, one lock per key
    Lock,
    /// Measure watch delivery: one client writes and every other client watches all keys. With
    /// --threads 2 or more, the writer has a dedicated thread
    Watch,
    /// Like `watch`, but each watching client watches its own key
    WatchKeys,
}

impl Workload {
    /// Whether the workload leaves the benchmark keys unmodified.
    fn writes_no_key(self) -> bool {
        matches!(self, Workload::Get | Workload::Scan | Workload::Lease | Workload::Lock)
    }

    /// Whether this is a watch workload, in which one client writes and all other clients watch.
    fn watches(self) -> bool {
        matches!(self, Workload::Watch | Workload::WatchKeys)
    }

    fn needs_keys(self) -> bool {
        !matches!(self, Workload::Lease | Workload::Lock)
    }
}

/// The key access distribution.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum Distribution {
    /// All keys are equally likely
    Uniform,
    /// A few keys are hot (YCSB's Zipfian distribution, theta 0.99)
    Zipf,
}

/// Arguments of `quicraft bench`.
#[derive(Clone, Debug, Args)]
pub(crate) struct BenchArgs {
    /// Workload to run
    #[arg(value_enum)]
    pub(crate) work: Workload,
    /// Number of concurrent clients, each with one operation in flight
    #[arg(long, value_name = "N", default_value_t = 64, value_parser = count(1_u32, 100_000))]
    pub(crate) clients: u32,
    /// Number of connections, shared by the clients
    #[arg(long, value_name = "N", default_value_t = 8, value_parser = count(1_u32, 4096))]
    pub(crate) conns: u32,
    /// Stay connected to --endpoints instead of following the leader, as behind a load balancer
    #[arg(long)]
    pub(crate) pinned: bool,
    /// Number of load generator threads
    #[arg(long, value_name = "N", default_value_t = 1, value_parser = count(1_u32, 256))]
    pub(crate) threads: u32,
    /// Number of keys, all under the prefix "bench/"
    #[arg(long, value_name = "N", default_value_t = 100_000, value_parser = count(1, KEYS_MAX))]
    pub(crate) keys: u64,
    /// Key size
    #[arg(long, value_name = "BYTES", default_value_t = 16)]
    #[arg(value_parser = size(1, SHORT_KEY_BYTES_MAX))]
    pub(crate) key_size: usize,
    /// Value size
    #[arg(long, value_name = "BYTES", default_value_t = 256, value_parser = VALUE_SIZE)]
    pub(crate) value_size: usize,
    /// Number of rows per scan
    #[arg(long, value_name = "N", default_value_t = 100, value_parser = count(1, KEYS_MAX))]
    pub(crate) rows: u64,
    /// Fraction of reads in the mixed workload, from 0 to 1
    #[arg(long, value_name = "SHARE", default_value_t = 0.5, value_parser = count(0.0, 1.0))]
    pub(crate) read_ratio: f64,
    /// Key access distribution
    #[arg(long, value_enum, default_value_t = Distribution::Uniform)]
    pub(crate) distribution: Distribution,
    /// Duration of the measurement
    #[arg(long, value_name = "TIME", default_value = "5s", value_parser = TIMEOUT)]
    pub(crate) duration: Duration,
    /// Duration of the unmeasured warm-up
    #[arg(long, value_name = "TIME", default_value = "1s", value_parser = TIMEOUT_OR_ZERO)]
    pub(crate) warmup: Duration,
    /// Target operations per second (open loop); by default, each client sends its next request as
    /// soon as it has a response
    #[arg(long, value_name = "N", value_parser = count(0.001, 1e9))]
    pub(crate) rate: Option<f64>,
    /// Do not preload the keys
    #[arg(long)]
    pub(crate) no_load: bool,
    /// Keep the keys afterwards, so that the next run can skip the preload
    #[arg(long)]
    pub(crate) keep: bool,
}

impl BenchArgs {
    fn check(&self) -> Result {
        if self.conns > self.clients {
            return Err(Failure::usage("--conns must not exceed --clients"));
        }
        if self.threads > self.conns {
            return Err(Failure::usage("--threads must not exceed --conns"));
        }
        if self.work == Workload::Txn && self.keys < 2 {
            return Err(Failure::usage("the txn workload requires --keys 2 or more"));
        }
        if self.work.watches() && self.clients < 2 {
            return Err(Failure::usage(
                "watch workloads require --clients 2 or more, because one client is the writer",
            ));
        }
        // Each client allocates its own value buffer.
        if self.clients as usize * self.value_size > VALUES_BYTES_MAX {
            return Err(Failure::usage(format!(
                "--clients times --value-size must not exceed {}",
                show_size(VALUES_BYTES_MAX as u64)
            )));
        }
        Ok(())
    }

    /// Returns the thread that runs a client. In watch workloads the writer has a dedicated thread,
    /// so that the watchers do not delay it.
    fn thread_of(&self, client: u32) -> u32 {
        match client.checked_sub(1) {
            Some(watcher) if self.work.watches() && self.threads > 1 => {
                1 + watcher % (self.threads - 1)
            }
            _ => client % self.threads,
        }
    }

    fn plan(&self, keys: BenchKeys, start: Instant) -> LoadPlan {
        let pick = match self.distribution {
            Distribution::Uniform => KeyPicker::Uniform { count: self.keys },
            Distribution::Zipf => KeyPicker::zipf(self.keys),
        };
        let measured_from = start + self.warmup;
        LoadPlan {
            args: self.clone(),
            keys,
            pick,
            start,
            measured_from,
            end: measured_from + self.duration,
            acknowledged: AckTimes::new(start),
        }
    }
}

/// Runs the workload, prints the report, and deletes the keys that it wrote. Fails if setup fails,
/// no operation succeeds, or a signal interrupts the run.
pub(crate) fn run(args: &BenchArgs, flags: &ClientFlags) -> Result {
    args.check()?;
    let keys = BenchKeys::new(args.keys, args.key_size).map_err(Failure::usage)?;
    let builder = flags.builder()?;
    let builder = if args.pinned { builder.pinned() } else { builder };
    stderr::show_warnings();
    let mut fixture = Fixture::connect(builder.clone(), keys)?;
    let measured = measure(args, flags, builder, &mut fixture).map_err(|failure| {
        fixture.runtime.block_on(health::explain(
            failure,
            &fixture.client,
            health::CommandKind::Write,
        ))
    });
    match if args.keep { Ok(()) } else { fixture.clean_up() } {
        Err(left) if measured.is_err() => {
            // The exit code is that of the first failure.
            let _ = left.report();
            measured
        }
        cleared => measured.and(cleared),
    }
}

fn measure(
    args: &BenchArgs,
    flags: &ClientFlags,
    builder: Builder,
    fixture: &mut Fixture,
) -> Result {
    let threads = connect(args, &builder)?;
    if !args.no_load && args.work.needs_keys() {
        fixture.preload(args.value_size)?;
    }
    fixture.wrote |= !args.work.writes_no_key();
    let sampler = CpuSampler::find(&fixture.client.members());
    // Start the benchmark clock only now, so that connecting and preloading are not timed.
    let plan = Arc::new(args.plan(fixture.keys, Instant::now() + START_DELAY));
    let (stop, stopped) = watch::channel(false);
    let threads: Vec<_> = (0..)
        .zip(threads)
        .map(|(thread, (runtime, connections))| {
            let load = load::run(thread, connections, Arc::clone(&plan), stopped.clone());
            thread::spawn(move || runtime.block_on(load))
        })
        .collect();
    let measurement = fixture.runtime.block_on(watch_run(&plan, &sampler, &mut fixture.signals));
    stop.send_replace(true);
    let mut tally = Tally::default();
    for handle in threads {
        tally.add(&handle.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic)));
    }
    // Interrupted during the warm-up, so there is nothing to report.
    let Some(Measurement { usage, measured, interrupted }) = measurement else {
        return Err(Failure::interrupted());
    };
    let report = Report { args, tally: &tally, seconds: measured.as_secs_f64(), usage: &usage };
    let output = Output::stdout(flags.output);
    output.line(|| wrap(&report.text(), terminal_width()), || report.json())?;
    match &tally.cause {
        _ if interrupted => Err(Failure::interrupted()),
        _ if tally.operations() > 0 => Ok(()),
        Some(error) => Err(Failure::Client(error.clone())),
        None => Err(Failure::unavailable("no operation completed in time")),
    }
}

/// Creates a runtime and connections for each thread. Each connection is a separate `Client`, as if
/// in another process, because one shared `Client` would be a bottleneck.
fn connect(args: &BenchArgs, builder: &Builder) -> Result<Vec<(Runtime, Vec<Client>)>> {
    (0..args.threads)
        .map(|thread| {
            let runtime = runtime()?;
            let clients = runtime.block_on(async {
                let mut clients = Vec::new();
                for _ in (thread..args.conns).step_by(args.threads as usize) {
                    clients.push(Client::open(builder.clone()).await?);
                }
                Ok::<_, Failure>(clients)
            })?;
            Ok((runtime, clients))
        })
        .collect()
}

/// The CPU usage and duration of the measurement phase, and whether a signal cut it short.
struct Measurement {
    usage: cpu::CpuUsage,
    measured: Duration,
    interrupted: bool,
}

/// Shows progress and samples CPU time until the run ends or a signal arrives. Returns `None` if
/// the run was interrupted during the warm-up.
async fn watch_run(
    plan: &LoadPlan,
    sampler: &CpuSampler,
    signals: &mut Signals,
) -> Option<Measurement> {
    let total = plan.end.duration_since(plan.start).as_millis() as u64;
    let bar = progress(total, "measuring", "{msg} {wide_bar} {eta} left");
    let started = tokio::select! {
        () = sleep_until(plan.measured_from, plan, &bar) => true,
        () = signals.next() => false,
    };
    let before = sampler.sample();
    let interrupted = started
        && tokio::select! {
            () = sleep_until(plan.end, plan, &bar) => false,
            () = signals.next() => true,
        };
    let measured = plan.end.min(Instant::now()).saturating_duration_since(plan.measured_from);
    let usage = sampler.sample().since(&before);
    bar.finish_and_clear();
    started.then_some(Measurement { usage, measured, interrupted })
}

async fn sleep_until(until: Instant, plan: &LoadPlan, bar: &ProgressBar) {
    loop {
        let now = Instant::now();
        let left = until.saturating_duration_since(now);
        if left.is_zero() {
            return;
        }
        bar.set_position(now.saturating_duration_since(plan.start).as_millis() as u64);
        tokio::time::sleep(left.min(PROGRESS_INTERVAL)).await;
    }
}

/// Creates a progress bar, which is hidden unless standard error is a terminal.
fn progress(length: u64, message: &'static str, template: &str) -> ProgressBar {
    if !std::io::stderr().is_terminal() {
        return ProgressBar::hidden();
    }
    let style = ProgressStyle::with_template(template).expect("invalid progress bar template");
    ProgressBar::new(length).with_style(style).with_message(message)
}

/// Upper bound for `--keys` and `--rows`; more than any store can hold.
const KEYS_MAX: u64 = 1_000_000_000;
/// Upper bound for the total size of the clients' value buffers.
const VALUES_BYTES_MAX: usize = 4 << 30;
/// Delay before the first benchmark operation is due, to give the load threads time to spawn.
const START_DELAY: Duration = Duration::from_millis(20);
const PROGRESS_INTERVAL: Duration = Duration::from_millis(200);

//! `quicraft lock` and `quicraft elect`: distributed locks and leader elections.
//!
//! While waiting, both commands report the current holder. Once they acquire the lock, they print
//! the fencing revision and hold the lock until Ctrl-C or until the user's job has ended. The exit
//! code of its command is passed through.
//!
//! The user's command never outlives the lock, as measured by this machine's clock. If the lease
//! cannot be renewed, the command receives SIGTERM shortly before the lease expires, and it is
//! killed together with its descendants at expiry.

use std::convert::Infallible;
use std::ffi::OsString;
use std::fs;
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::pin::pin;
use std::time::{Duration, Instant, SystemTime};

use clap::Args;
use rustix::process::Signal;
use serde_json::json;
use tokio::time::{sleep, timeout};

use super::scan::json_row;
use crate::cli::console::{
    ChildCommand, ClientFlags, Exit, Failure, Forwarder, OutageWait, Output, Result, Signals,
    eprint_line, json_bytes, print_update, push_field, stop_code, terminal_text,
};
use crate::client::{Client, Error, Leadership, Lock, Revision, Row, ScanMode, Sort, prefix};
use crate::config::{LEASE_TTL, TIMEOUT_OR_ZERO};
use crate::task::LocalBoxed;
use crate::text;

const STOPPED: &str = "the command was stopped because the lock was about to expire";
/// The command receives SIGTERM when 1/`GRACE_DIVISOR` of the lock's TTL remains.
const GRACE_DIVISOR: u32 = 5;
/// How many times per TTL the lock is renewed, and the watchdog process is sent its deadline. A
/// response may then take two thirds of the TTL, as with a lease that needs no grace period.
const UPDATES_PER_TTL: u32 = 8;
/// How long to wait for a lock before reporting its holder.
const REPORT_DELAY: Duration = Duration::from_secs(1);
const POLL_INTERVAL: Duration = Duration::from_secs(10);
const PRECISION_S: u64 = 30;
const AGE_S_MAX: u64 = 30 * 24 * 3600;
/// Length of a timestamp such as `2026-01-31T12:00:00Z` when truncated after the minutes.
const MINUTE_CHARS: usize = 16;

/// Arguments of `quicraft lock`.
#[derive(Clone, Debug, Args)]
pub(crate) struct LockArgs {
    /// Name of the lock
    #[arg(value_name = "LOCK")]
    lock: OsString,
    /// Exit with code 8 instead of waiting if the lock is already held
    #[arg(long)]
    now: bool,
    /// Exit with code 8 if the lock is still held after this time, or with code 3 if the cluster is
    /// still unavailable
    #[arg(long, value_name = "TIME", value_parser = TIMEOUT_OR_ZERO, conflicts_with = "now")]
    wait: Option<Duration>,
    #[command(flatten)]
    hold: HoldArgs,
}

/// Arguments of `quicraft elect`.
#[derive(Clone, Debug, Args)]
pub(crate) struct ElectArgs {
    /// Name of the election
    #[arg(value_name = "ELECTION")]
    election: OsString,
    /// Value to publish while this process is the leader, such as its address
    #[arg(required_unless_present = "observe")]
    value: Option<OsString>,
    /// Print the value of each successive leader instead of campaigning
    #[arg(long, conflicts_with_all = ["value", "command"])]
    observe: bool,
    #[command(flatten)]
    hold: HoldArgs,
}

#[derive(Clone, Debug, Args)]
struct HoldArgs {
    /// Lease TTL: how long the lock stays held if this process dies or loses its connection
    #[arg(long, value_name = "TIME", default_value = "10s", value_parser = LEASE_TTL)]
    #[arg(allow_hyphen_values = true)]
    ttl: Duration,
    /// Print no messages about waiting or about other clients, only errors, as for cron
    #[arg(short, long)]
    quiet: bool,
    /// Command to run; the lock is released when it exits
    #[arg(last = true)]
    command: Vec<OsString>,
}

/// Runs `quicraft lock` and returns the exit code.
pub(crate) fn lock(args: LockArgs, flags: &ClientFlags) -> Result<u8> {
    let wait = if args.now { Some(Duration::ZERO) } else { args.wait };
    let flags = &flags.waiting(OutageWait::new(wait.unwrap_or_default()).quiet(args.hold.quiet));
    flags.with_client(false, async |client, output| {
        // A lock is an election whose value identifies the holder.
        let value = this_process();
        let campaign =
            Campaign { name: &args.lock, value: value.as_bytes(), wait, args: &args.hold, flags };
        campaign.run(client, output).await
    })
}

/// Runs `quicraft elect` and returns the exit code.
pub(crate) fn elect(args: ElectArgs, flags: &ClientFlags) -> Result<u8> {
    flags.with_client(false, async |client, output| {
        let name = &args.election;
        let Some(value) = &args.value else { return observe(name, client, output).await };
        let campaign =
            Campaign { name, value: value.as_bytes(), wait: None, args: &args.hold, flags };
        campaign.run(client, output).await
    })
}

/// The attempt to acquire a lock, and what to do with it.
struct Campaign<'a> {
    name: &'a OsString,
    value: &'a [u8],
    /// The limit on the wait for other holders.
    wait: Option<Duration>,
    args: &'a HoldArgs,
    flags: &'a ClientFlags,
}

impl Campaign<'_> {
    /// Campaigns for leadership, holds it, and then resigns. While waiting, reports the holder.
    fn run<'a>(&'a self, client: &'a Client, output: &'a Output) -> LocalBoxed<'a, Result<u8>> {
        Box::pin(async move {
            let client = client.with_lock_ttl(self.args.ttl);
            let mut signals = Signals::for_command(&self.args.command)?;
            let name = self.name.as_bytes();
            let acquired = tokio::select! {
                acquired = self.acquire(&client) => acquired?,
                () = signals.next() => return Err(Failure::interrupted()),
                never = report_holder(&client, name), if !self.args.quiet => match never {},
            };
            let Some(lock) = acquired else { return Err(self.refusal(&client).await) };

            let done = self.hold(&client, &lock, signals, output).await;
            if let (Err(error), Ok(_)) = (lock.resign().await, &done) {
                eprint_line(format_args!(
                    "cannot release the lock, so it stays held until its TTL expires: {error}"
                ));
            }
            done
        })
    }

    /// Returns `None` if the wait has reached its limit.
    async fn acquire(&self, client: &Client) -> Result<Option<Leadership>> {
        let name = self.name.as_bytes();
        let elect = async || Ok(client.elect(name, self.value).await?);
        if self.wait.is_none() {
            return elect().await.map(Some);
        }

        // A free lock is acquired even if that takes longer than the limit. `report_holder` reports
        // an outage.
        let wait = self.flags.outage_wait.quiet(true);
        let first = wait.retry(async || Ok(client.try_elect(name, self.value).await?)).await?;
        if first.is_some() || wait.remaining().is_zero() {
            return Ok(first);
        }
        timeout(wait.remaining(), wait.retry(elect)).await.ok().transpose()
    }

    /// The failure for a lock that was not acquired within the limit.
    async fn refusal(&self, client: &Client) -> Failure {
        let name = self.name.as_bytes();
        let mut text = format!("lock {} is held by another client", terminal_text(name));
        match client.leader_of(name).await {
            // The wait may have been for the cluster, and not for a holder.
            Err(error) if self.wait != Some(Duration::ZERO) => return error.into(),
            _ if self.args.quiet => return Failure::ConditionFailed,
            Ok(Some(holder)) => text += &format!(": {}", describe_holder(client, &holder).await),
            // The lock has just been released, or its holder cannot be read.
            Ok(None) | Err(_) => {}
        }
        Failure::new(Exit::CONDITION_FAILED, text)
    }

    /// Holds the lock until the user's job has ended or, without a command, until a signal arrives.
    async fn hold(
        &self,
        client: &Client,
        lock: &Lock,
        mut signals: Signals,
        output: &Output,
    ) -> Result<u8> {
        let revision = lock.fencing_revision();
        if !self.args.command.is_empty() {
            if !self.args.quiet {
                let name = terminal_text(self.name.as_bytes());
                eprint_line(format_args!("{name}: fencing revision {revision}"));
            }
            let forwarder = Forwarder::new(signals.with_user_signals()?).quiet(self.args.quiet);
            return self.run_job(client, lock, forwarder).await;
        }
        let json = || json!({"key": json_bytes(lock.key()), "fencing_revision": revision});
        output.line(|| revision.to_string(), json)?;
        tokio::select! {
            () = lock.lost() => Err(Error::Lost.into()),
            () = signals.next() => Ok(stop_code()),
        }
    }

    /// Runs the user's command under the lock. If the lock is lost, the result is a failure
    /// regardless of the command's exit code.
    async fn run_job(&self, client: &Client, lock: &Lock, mut forwarder: Forwarder) -> Result<u8> {
        let mut variables = self.flags.child_variables(client)?;
        variables.extend([
            ("LOCK_NAME", Some(self.name.clone())),
            ("LOCK_KEY", Some(OsString::from_vec(lock.key().to_vec()))),
            ("LOCK_REVISION", Some(lock.fencing_revision().to_string().into())),
        ]);
        // A write to standard error may have blocked the keep-alives.
        if !lock.is_held() {
            return Err(Error::Lost.into());
        }
        let until = Some(lock.safe_until());
        let running = ChildCommand::start_job(&self.args.command, &variables, until)?;

        let ended = tokio::select! {
            biased;
            () = lock.lost() => Err(Error::Lost.into()),
            ended = supervise(&running, &mut forwarder, lock, self.args.ttl) => ended,
        };
        if let Err(failure) = ended {
            running.kill().await;
            return Err(failure);
        }
        Ok(running.exit_code()?)
    }
}

/// Waits until the job has ended. Stops it, and fails, if the lock is about to expire.
async fn supervise(
    running: &ChildCommand,
    forwarder: &mut Forwarder,
    lock: &Lock,
    ttl: Duration,
) -> Result {
    let job = async {
        tokio::select! {
            biased;
            () = forwarder.wait(running) => {
                if lock.is_held() { Ok(()) } else { Err(Error::Lost.into()) }
            }
            () = wait_until_expiring(lock, ttl / GRACE_DIVISOR) => {
                running.signal(Signal::TERM);
                eprint_line("cannot renew the lock: stopping the command before the lock expires");
                running.all_exited().await;
                Err(Failure::new(Exit::LOCK_LOST, STOPPED))
            }
        }
    };
    let mut job = pin!(job);
    loop {
        lock.renew_early();
        running.set_deadline(lock.safe_until());
        if let Ok(ended) = timeout(ttl / UPDATES_PER_TTL, &mut job).await {
            return ended;
        }
    }
}

async fn observe(election: &OsString, client: &Client, output: &Output) -> Result<u8> {
    let mut leaders = client.observe(election.as_bytes());
    loop {
        let leader = match leaders.next().await {
            Ok(leader) => leader,
            Err(error) if error.is_retryable() => {
                eprint_line(format_args!("{error}; retrying"));
                continue;
            }
            Err(error) => return Err(error.into()),
        };
        let mut line = Vec::new();
        if output.is_json() {
            line.extend_from_slice(output.json(&json_row(&leader)).as_bytes());
        } else {
            push_field(&mut line, &leader.value, output.terminal);
        }
        line.push(b'\n');
        print_update(&line)?;
    }
}

/// Completes when the lock is within `grace` of expiring.
async fn wait_until_expiring(lock: &Lock, grace: Duration) {
    loop {
        let left = lock.safe_until().saturating_duration_since(Instant::now());
        match left.checked_sub(grace) {
            Some(rest) if !rest.is_zero() => sleep(rest).await,
            _ => return,
        }
    }
}

/// The lock value that identifies this process to waiters: its host name and PID.
fn this_process() -> String {
    let host = fs::read_to_string("/proc/sys/kernel/hostname").unwrap_or_default();
    format!("{}, process {}", host.trim_end(), std::process::id())
}

/// Prints who holds the lock after `REPORT_DELAY` of waiting, and whenever the holder changes.
async fn report_holder(client: &Client, name: &[u8]) -> Infallible {
    let shown = terminal_text(name);
    let mut pause = REPORT_DELAY;
    let mut reported = None;
    let mut is_unreachable = false;
    loop {
        sleep(pause).await;
        pause = POLL_INTERVAL;
        match client.leader_of(name).await {
            // This process holds the lock, and is about to find that out.
            Ok(Some(holder)) if holder.value == this_process() => {}
            Ok(Some(holder)) if is_unreachable || reported.as_ref() != Some(&holder.key) => {
                eprint_line(format_args!(
                    "{shown}: waiting for {}",
                    describe_holder(client, &holder).await
                ));
                if let Ok(Some(key)) = older_foreign_key(client, name, &holder).await {
                    eprint_line(format_args!(
                        "{shown}: etcd clients also wait for the older key {}, which is not a \
                         lock key",
                        terminal_text(&key)
                    ));
                }
                (reported, is_unreachable) = (Some(holder.key), false);
            }
            Err(_) if !is_unreachable => {
                eprint_line(format_args!(
                    "{shown}: waiting for the cluster, which is not responding"
                ));
                is_unreachable = true;
            }
            Ok(_) | Err(_) => {}
        }
    }
}

async fn describe_holder(client: &Client, holder: &Row) -> String {
    let key = terminal_text(&holder.key);
    let who = match &holder.value[..] {
        b"" => key,
        value => format!("{} ({key})", text::sanitize_fragment(&String::from_utf8_lossy(value))),
    };
    match written_at(client, holder.create_revision).await {
        Ok(Some(time)) => {
            // Show only minutes, because the cluster's timestamps are no more precise.
            let minute = humantime::format_rfc3339_seconds(time).to_string();
            format!("{who}, since about {}Z", &minute[..MINUTE_CHARS])
        }
        Ok(None) | Err(_) => who,
    }
}

/// Returns the oldest non-lock key under `NAME/` that predates the holder; it blocks etcd clients.
async fn older_foreign_key(
    client: &Client,
    name: &[u8],
    holder: &Row,
) -> Result<Option<Vec<u8>>, Error> {
    let all = prefix([name, b"/"].concat()).get().mode(ScanMode::Keys);
    let found = client.txn().then(all.sort(Sort::CreateRevision).limit(1)).commit().await?;
    let first = found.rows(0).first().filter(|row| row.create_revision < holder.create_revision);
    Ok(first.map(|row| row.key.to_vec()))
}

/// Estimates when a revision was written. Returns `None` if it predates the retained history.
async fn written_at(client: &Client, revision: Revision) -> Result<Option<SystemTime>, Error> {
    let now = SystemTime::now();
    let existed = async |age_s: u64| match client.revision_ago(Duration::from_secs(age_s)).await {
        Ok(newest) => Ok(newest >= revision),
        Err(Error::BeforeHistory { oldest, .. }) => Ok(oldest >= revision),
        Err(error) => Err(error),
    };
    // Binary search: the revision existed `least` seconds ago, but not `most` seconds ago.
    let mut least = 0;
    let mut most = PRECISION_S;
    while existed(most).await? {
        (least, most) = (most, most * 2);
        if most > AGE_S_MAX {
            return Ok(None);
        }
    }
    while most - least > PRECISION_S {
        let middle = least.midpoint(most);
        if existed(middle).await? { least = middle } else { most = middle }
    }
    Ok(Some(now - Duration::from_secs(least)))
}

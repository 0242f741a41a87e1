//! `quicraft lock` and `quicraft elect`: distributed locks and leader elections.
//!
//! While waiting, both commands report the current holder. Once they acquire the lock, they print
//! the fencing revision and hold the lock until Ctrl-C or until the user's command exits, whose
//! exit code is passed through.
//!
//! The user's command never outlives the lock, as measured by this machine's clock. If the lease
//! cannot be renewed, the command receives SIGTERM shortly before the lease expires, and it is
//! killed together with its descendants at expiry.

use std::convert::Infallible;
use std::ffi::OsString;
use std::fs;
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::time::{Duration, Instant, SystemTime};

use clap::Args;
use rustix::process::Signal;
use serde_json::json;
use tokio::time::sleep;

use super::scan::json_row;
use crate::cli::console::{
    ChildCommand, ClientFlags, Exit, Failure, Output, Result, Signals, eprint_line, json_bytes,
    print_update, push_field, terminal_text,
};
use crate::client::{Client, Error, Lock, Revision, Row, ScanMode, Sort, prefix};
use crate::config::LEASE_TTL;
use crate::task::LocalBoxed;
use crate::text;

const STOPPED: &str = "the command was stopped because the lock was about to expire";
/// The command receives SIGTERM when 1/`GRACE_DIVISOR` of the lock's TTL remains.
const GRACE_DIVISOR: u32 = 5;
/// How many times per TTL the watchdog process is sent the lock's current deadline.
const DEADLINE_UPDATES_PER_TTL: u32 = 8;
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
    /// Command to run; the lock is released when it exits
    #[arg(last = true)]
    command: Vec<OsString>,
}

/// Runs `quicraft lock` and returns the exit code.
pub(crate) fn lock(args: LockArgs, flags: &ClientFlags) -> Result<u8> {
    flags.with_client(false, async |client, output| {
        // A lock is an election whose value identifies the holder.
        let name = &args.lock;
        let value = this_process();
        campaign(name, value.as_bytes(), args.now, &args.hold, client, output).await
    })
}

/// Runs `quicraft elect` and returns the exit code.
pub(crate) fn elect(args: ElectArgs, flags: &ClientFlags) -> Result<u8> {
    flags.with_client(false, async |client, output| match &args.value {
        Some(value) => {
            campaign(&args.election, value.as_bytes(), false, &args.hold, client, output).await
        }
        None => observe(&args.election, client, output).await,
    })
}

/// Campaigns for leadership, holds it, and then resigns. While waiting, reports the current holder.
/// If `now` is set, fails instead of waiting.
fn campaign<'a>(
    name: &'a OsString,
    value: &'a [u8],
    now: bool,
    args: &'a HoldArgs,
    client: &'a Client,
    output: &'a Output,
) -> LocalBoxed<'a, Result<u8>> {
    Box::pin(async move {
        let client = client.with_lock_ttl(args.ttl);
        let mut signals = Signals::new()?;
        let bytes = name.as_bytes();
        let acquired = async {
            if now {
                client.try_elect(bytes, value).await
            } else {
                client.elect(bytes, value).await.map(Some)
            }
        };
        let acquired = tokio::select! {
            acquired = acquired => acquired?,
            () = signals.next() => return Err(Failure::interrupted()),
            never = report_holder(&client, bytes) => match never {},
        };
        let Some(lock) = acquired else {
            return Err(Failure::new(Exit::CONDITION_FAILED, held_message(&client, bytes).await));
        };
        let done = hold(&lock, name, args, &mut signals, output).await;
        if let (Err(error), Ok(_)) = (lock.resign().await, &done) {
            eprint_line(format_args!(
                "cannot release the lock, so it stays held until its TTL expires: {error}"
            ));
        }
        done
    })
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

/// Holds the lock until the user's command exits or, without a command, until a signal arrives.
async fn hold(
    lock: &Lock,
    name: &OsString,
    args: &HoldArgs,
    signals: &mut Signals,
    output: &Output,
) -> Result<u8> {
    let revision = lock.fencing_revision();
    if !args.command.is_empty() {
        eprint_line(format_args!(
            "{}: fencing revision {revision}",
            terminal_text(name.as_bytes())
        ));
        return run(lock, name, args, signals).await;
    }
    let json = || json!({"key": json_bytes(lock.key()), "fencing_revision": revision});
    output.line(|| revision.to_string(), json)?;
    tokio::select! {
        () = lock.lost() => Err(Error::Lost.into()),
        () = signals.next() => Ok(0),
    }
}

/// Runs the user's command under the lock. If the lock is lost, the result is a failure regardless
/// of the command's exit code.
async fn run(lock: &Lock, name: &OsString, args: &HoldArgs, signals: &mut Signals) -> Result<u8> {
    let variables = [
        ("LOCK_NAME", Some(name.clone())),
        ("LOCK_KEY", Some(OsString::from_vec(lock.key().to_vec()))),
        ("LOCK_REVISION", Some(lock.fencing_revision().to_string().into())),
    ];
    let running = ChildCommand::start_under_lock(&args.command, &variables, lock.safe_until())?;
    let ended = running.exited();
    let lost = lock.lost();
    tokio::pin!(ended, lost);
    let mut is_terminating = false;
    let reason = loop {
        running.set_deadline(lock.safe_until());
        tokio::select! {
            biased;
            () = &mut lost => break Error::Lost.into(),
            () = &mut ended, if !is_terminating => {
                if lock.is_held() {
                    return Ok(running.exit_code()?);
                }
                break Error::Lost.into();
            }
            () = running.all_exited(), if is_terminating => {
                break Failure::new(Exit::LOCK_LOST, STOPPED);
            }
            () = wait_until_expiring(lock, args.ttl / GRACE_DIVISOR), if !is_terminating => {
                eprint_line("cannot renew the lock: stopping the command before the lock expires");
                running.signal(Signal::TERM);
                is_terminating = true;
            }
            signal = signals.recv() => running.forward(signal),
            () = sleep(args.ttl / DEADLINE_UPDATES_PER_TTL) => {}
        }
    };
    running.kill().await;
    Err(reason)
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

/// The error message for `--now` when the lock is already held.
async fn held_message(client: &Client, name: &[u8]) -> String {
    let refusal = format!("lock {} is held by another client", terminal_text(name));
    match client.leader_of(name).await {
        Ok(Some(holder)) => format!("{refusal}: {}", describe_holder(client, &holder).await),
        // The lock has just been released, or its holder cannot be read.
        Ok(None) | Err(_) => refusal,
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

//! `quicraft lock` and `quicraft elect`: distributed locks and leader elections.
//!
//! While waiting, both commands report the current holder. Once they acquire the lock, they print
//! the fencing revision and hold the lock until Ctrl-C or until the user's command exits, whose
//! exit code is passed through.
//!
//! The user's command never outlives the lock, as measured by this machine's clock. If the lease
//! cannot be renewed, the command receives SIGTERM shortly before the lease expires, and it is
//! killed together with its descendants at expiry.

mod holder;

use std::ffi::OsString;
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::time::{Duration, Instant};

use clap::Args;
use rustix::process::Signal;
use serde_json::json;
use tokio::time::sleep;

use super::scan::json_row;
use crate::cli::console::{
    ChildCommand, ClientFlags, Failure, Output, Result, Signals, eprint_line, json_bytes,
    print_bytes, push_field, terminal_text,
};
use crate::client::{Client, Error, Lock};
use crate::config::LEASE_TIME;
use crate::task::LocalBoxed;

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
    under: HoldArgs,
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
    under: HoldArgs,
}

#[derive(Clone, Debug, Args)]
struct HoldArgs {
    /// Lease TTL: how long the lock stays held if this process dies or loses its connection
    #[arg(long, value_name = "TIME", default_value = "10s", value_parser = LEASE_TIME)]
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
        let value = holder::this_process();
        campaign(name, value.as_bytes(), args.now, &args.under, client, output).await
    })
}

/// Runs `quicraft elect` and returns the exit code.
pub(crate) fn elect(args: ElectArgs, flags: &ClientFlags) -> Result<u8> {
    flags.with_client(false, async |client, output| match &args.value {
        Some(value) => {
            campaign(&args.election, value.as_bytes(), false, &args.under, client, output).await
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
    under: &'a HoldArgs,
    client: &'a Client,
    output: &'a Output,
) -> LocalBoxed<'a, Result<u8>> {
    Box::pin(async move {
        let client = client.with_lock_ttl(under.ttl);
        let mut signals = Signals::new()?;
        let bytes = name.as_bytes();
        let acquired = async {
            match now {
                true => client.try_elect(bytes, value).await,
                false => client.elect(bytes, value).await.map(Some),
            }
        };
        let acquired = tokio::select! {
            acquired = acquired => acquired?,
            () = signals.next() => return Err(Failure::interrupted()),
            never = holder::report(&client, bytes) => match never {},
        };
        let Some(lock) = acquired else {
            return Err(Failure::new(8, holder::refusal(&client, bytes).await));
        };
        let done = hold(&lock, (name, under), &mut signals, output).await;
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
        match output.is_json() {
            true => line.extend_from_slice(output.json(&json_row(&leader)).as_bytes()),
            false => push_field(&mut line, &leader.value, output.terminal),
        }
        line.push(b'\n');
        print_bytes(&line)?;
    }
}

/// Holds the lock until the user's command exits or, without a command, until a signal arrives.
async fn hold(
    lock: &Lock,
    (name, under): (&OsString, &HoldArgs),
    signals: &mut Signals,
    output: &Output,
) -> Result<u8> {
    let revision = lock.fencing_revision();
    if !under.command.is_empty() {
        eprint_line(format_args!(
            "{}: fencing revision {revision}",
            terminal_text(name.as_bytes())
        ));
        return run(lock, (name, under), signals).await;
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
async fn run(
    lock: &Lock,
    (name, under): (&OsString, &HoldArgs),
    signals: &mut Signals,
) -> Result<u8> {
    let variables = [
        ("LOCK_NAME", Some(name.clone())),
        ("LOCK_KEY", Some(OsString::from_vec(lock.key().to_vec()))),
        ("LOCK_REVISION", Some(lock.fencing_revision().to_string().into())),
    ];
    let running = ChildCommand::start_under_lock(&under.command, &variables)?;
    let ended = running.exited();
    let lost = lock.lost();
    tokio::pin!(ended, lost);
    let mut is_terminating = false;
    let reason = loop {
        running.set_deadline(lock.safe_until());
        tokio::select! {
            biased;
            () = &mut lost => break Error::Lost.into(),
            () = &mut ended, if !is_terminating => match lock.is_held() {
                true => return Ok(running.exit_code()?),
                false => break Error::Lost.into(),
            },
            () = running.all_exited(), if is_terminating => break Failure::new(9, STOPPED),
            () = nearly_lost(lock, under.ttl / GRACE_DIVISOR), if !is_terminating => {
                eprint_line("cannot renew the lock: stopping the command before the lock expires");
                running.signal(Signal::TERM);
                is_terminating = true;
            }
            signal = signals.recv() => running.forward(signal),
            () = sleep(under.ttl / RENEWALS) => {}
        }
    };
    running.kill().await;
    Err(reason)
}

/// Completes when the lock is within `grace` of expiring.
async fn nearly_lost(lock: &Lock, grace: Duration) {
    loop {
        let left = lock.safe_until().saturating_duration_since(Instant::now());
        match left.checked_sub(grace) {
            Some(rest) if !rest.is_zero() => sleep(rest).await,
            _ => return,
        }
    }
}

const STOPPED: &str = "the command was stopped because the lock was about to expire";
/// The command receives SIGTERM when 1/`GRACE_DIVISOR` of the lock's TTL remains.
const GRACE_DIVISOR: u32 = 5;
/// How many times per TTL the watchdog process is sent the lock's current deadline.
const RENEWALS: u32 = 8;

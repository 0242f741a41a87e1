//! `quicraft lock` and `quicraft elect`: one process at a time has a name.
//!
//! **In and out:** the fencing revision comes out when it is this process's turn. Until then it
//! says for whom it waits. The lock lasts until Ctrl-C, or for as long as a given command runs. The
//! command's exit code is passed on.
//!
//! **Always:** a command never runs longer than its lock, by this machine's clock. When the cluster
//! was not reached for long, the command is asked to end (SIGTERM). At the end of the lock's time
//! it is killed, with all that it has started.

mod holder;

use std::ffi::OsString;
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::time::{Duration, Instant};

use clap::Args;
use rustix::process::Signal;
use serde_json::json;
use tokio::time::sleep;

use super::scan::json_row;
use crate::cli::tools::{
    ClientFlags, Failure, Output, Result, Running, Signals, json_bytes, print_bytes, push_field,
    say, terminal_text,
};
use crate::client::{Client, Error, Lock};
use crate::config::LEASE_TIME;
use crate::task::LocalBoxed;

/// A lock, and what to do under it.
#[derive(Clone, Debug, Args)]
pub(crate) struct LockArgs {
    /// The lock's name
    #[arg(value_name = "LOCK")]
    lock: OsString,
    /// End with 8 if others have the lock, instead of waiting
    #[arg(long)]
    now: bool,
    #[command(flatten)]
    under: UnderArgs,
}

/// An election, and what to do as its leader.
#[derive(Clone, Debug, Args)]
pub(crate) struct ElectArgs {
    /// The election's name
    #[arg(value_name = "ELECTION")]
    election: OsString,
    /// What others see of this leader, such as an address
    #[arg(required_unless_present = "observe")]
    value: Option<OsString>,
    /// Do not run, but print the value of each leader
    #[arg(long, conflicts_with_all = ["value", "command"])]
    observe: bool,
    #[command(flatten)]
    under: UnderArgs,
}

#[derive(Clone, Debug, Args)]
struct UnderArgs {
    /// How long others wait if this process is lost
    #[arg(long, value_name = "TIME", default_value = "10s", value_parser = LEASE_TIME)]
    #[arg(allow_hyphen_values = true)]
    ttl: Duration,
    /// Run this, and give the lock back when it ends
    #[arg(last = true)]
    command: Vec<OsString>,
}

/// Takes a lock, and holds it. Returns the exit code.
///
/// # Errors
/// [`Failure`] with the exit code that fits.
pub(crate) fn lock(args: LockArgs, flags: &ClientFlags) -> Result<u8> {
    flags.with_client(false, async |client, output| {
        // It is a leadership whose value tells others who has the lock.
        let (name, value) = (&args.lock, holder::this_process());
        lead(name, value.as_bytes(), args.now, &args.under, client, output).await
    })
}

/// Runs for leader, or observes. Returns the exit code.
///
/// # Errors
/// [`Failure`] with the exit code that fits.
pub(crate) fn elect(args: ElectArgs, flags: &ClientFlags) -> Result<u8> {
    flags.with_client(false, async |client, output| match &args.value {
        Some(value) => {
            lead(&args.election, value.as_bytes(), false, &args.under, client, output).await
        }
        None => observe(&args.election, client, output).await,
    })
}

/// Waits until this process leads, and says for whom if it takes long. Does what is to be done
/// then, and gives the leadership back. With `now` it does not wait.
fn lead<'a>(
    name: &'a OsString,
    value: &'a [u8],
    now: bool,
    under: &'a UnderArgs,
    client: &'a Client,
    output: &'a Output,
) -> LocalBoxed<'a, Result<u8>> {
    Box::pin(async move {
        let client = client.with_lock_ttl(under.ttl);
        let mut signals = Signals::new()?;
        let bytes = name.as_bytes();
        let taken = async {
            match now {
                true => client.try_elect(bytes, value).await,
                false => client.elect(bytes, value).await.map(Some),
            }
        };
        let taken = tokio::select! {
            taken = taken => taken?,
            () = signals.next() => return Err(Failure::interrupted()),
            never = holder::tell(&client, bytes) => match never {},
        };
        let Some(lock) = taken else {
            return Err(Failure::new(8, holder::refusal(&client, bytes).await));
        };
        let done = hold(&lock, (name, under), &mut signals, output).await;
        if let (Err(error), Ok(_)) = (lock.resign().await, &done) {
            say(format_args!("others wait until the lock's time is up: {error}"));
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
                say(format_args!("{error}: trying again"));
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

/// Holds the lock until a signal comes, or while the command runs.
fn hold<'a>(
    lock: &'a Lock,
    (name, under): (&'a OsString, &'a UnderArgs),
    signals: &'a mut Signals,
    output: &'a Output,
) -> LocalBoxed<'a, Result<u8>> {
    Box::pin(async move {
        let revision = lock.fencing_revision();
        if !under.command.is_empty() {
            say(format_args!("{}: fencing revision {revision}", terminal_text(name.as_bytes())));
            return run(lock, (name, under), signals).await;
        }
        let json = || json!({"key": json_bytes(lock.key()), "fencing_revision": revision});
        output.line(|| revision.to_string(), json)?;
        tokio::select! {
            () = lock.lost() => Err(Error::Lost.into()),
            () = signals.next() => Ok(0),
        }
    })
}

/// Runs the command under the lock. The reason of its end decides the result, whatever its exit
/// code is.
async fn run(
    lock: &Lock,
    (name, under): (&OsString, &UnderArgs),
    signals: &mut Signals,
) -> Result<u8> {
    let variables = [
        ("LOCK_NAME", Some(name.clone())),
        ("LOCK_KEY", Some(OsString::from_vec(lock.key().to_vec()))),
        ("LOCK_REVISION", Some(lock.fencing_revision().to_string().into())),
    ];
    let running = Running::start_under_lock(&under.command, &variables)?;
    let (ended, lost) = (running.ended(), lock.lost());
    tokio::pin!(ended, lost);
    let mut is_told_to_end = false;
    let reason = loop {
        running.lock_lasts(lock.safe_until());
        tokio::select! {
            biased;
            () = &mut lost => break Error::Lost.into(),
            () = &mut ended, if !is_told_to_end => match lock.is_held() {
                true => return Ok(running.code()?),
                false => break Error::Lost.into(),
            },
            () = running.gone(), if is_told_to_end => break Failure::new(9, STOPPED),
            () = nearly_lost(lock, under.ttl / GRACE), if !is_told_to_end => {
                say("the cluster does not answer: the command shall end before the lock does");
                running.signal(Signal::TERM);
                is_told_to_end = true;
            }
            signal = signals.which() => running.pass_on(signal),
            () = sleep(under.ttl / RENEWALS) => {}
        }
    };
    running.kill().await;
    Err(reason)
}

/// Returns when only this much of the lock's time is left.
async fn nearly_lost(lock: &Lock, grace: Duration) {
    loop {
        let left = lock.safe_until().saturating_duration_since(Instant::now());
        match left.checked_sub(grace) {
            Some(rest) if !rest.is_zero() => sleep(rest).await,
            _ => return,
        }
    }
}

const STOPPED: &str = "the command was stopped, because the lock was about to be lost";
/// The part of the lock's time that a command has to end by itself: a fifth.
const GRACE: u32 = 5;
/// How often in the lock's time the command's guard hears how long the lock lasts.
const RENEWALS: u32 = 8;

//! `quicraft register`: keeps a key alive while a command runs and its health check passes.
//!
//! Unlike a lock, the key excludes nobody, so the command keeps running when the key is lost.
//! `entry` writes the key, and `check` runs the health check.

mod check;
mod entry;

use std::convert::Infallible;
use std::ffi::OsString;
use std::os::unix::ffi::OsStringExt;
use std::pin::pin;
use std::time::Duration;

use clap::Args;
use rustix::process::Signal;

use self::check::{Check, CheckArgs};
use self::entry::{Attempt, Entry};
use crate::cli::console::{
    ChildCommand, ClientFlags, Failure, Forwarder, OutageWait, Result, Signals, ValueSyntax,
    stop_code,
};
use crate::config::LEASE_TTL;

/// How long a signal is held back while the key is being deleted.
const SIGNAL_DELAY_MAX: Duration = Duration::from_secs(1);

/// Arguments of `quicraft register`.
#[derive(Clone, Debug, Args)]
pub(crate) struct RegisterArgs {
    /// Key to keep alive; an existing key is overwritten
    #[arg(allow_negative_numbers = true)]
    key: OsString,
    /// Value to write; @FILE reads a file, - reads standard input, and @@ escapes a leading @
    #[arg(allow_negative_numbers = true, value_name = "VALUE|@FILE|-")]
    value: OsString,
    /// Lease TTL: how long the key remains if this process dies or loses its connection
    #[arg(long, value_name = "TIME", default_value = "10s", value_parser = LEASE_TTL)]
    #[arg(allow_hyphen_values = true)]
    ttl: Duration,
    #[command(flatten)]
    check: CheckArgs,
    #[command(flatten)]
    syntax: ValueSyntax,
    /// Command to run; the key is deleted when it exits
    #[arg(last = true)]
    command: Vec<OsString>,
}

/// Runs `quicraft register` and returns the exit code.
pub(crate) fn run(args: RegisterArgs, flags: &ClientFlags) -> Result<u8> {
    let value = args.syntax.read(&args.value, true)?;
    // The registration replaces a value, so a mistyped command must fail before it.
    if let Some(program) = args.command.first()
        && which::which(program) == Err(which::Error::CannotFindBinaryPath)
    {
        let program = program.display();
        return Err(Failure::usage(format!("cannot start {program}: no such executable file")));
    }
    let flags = &flags.waiting(OutageWait::unlimited());
    flags.with_client(false, async |client, output| {
        // Each of the two receives every signal.
        let mut signals = Signals::for_command(&args.command)?;
        let forwarded = Signals::for_command(&args.command)?;
        let variables = flags.child_variables(client)?;
        let check = args.check.with_variables(&variables);
        let mut entry = Entry::new(client, args.key.into_vec(), value, args.ttl);
        let start = async || match check {
            Some(_) => Ok(entry.verify().await.map(|()| None)?),
            None => Ok(Some(entry.register().await?)),
        };
        let first = tokio::select! {
            first = flags.outage_wait.retry(start) => first?,
            () = signals.next() => return Err(Failure::interrupted()),
        };

        if args.command.is_empty() {
            first.map_or(Ok(()), |first| output.revision(first.revision))?;
            tokio::select! {
                () = signals.next() => {}
                never = maintain(&mut entry, first, check.as_ref()) => match never {},
            }
            entry.deregister(client.timeout()).await;
            return Ok(stop_code());
        }

        let mut forwarder = Forwarder::new(forwarded.with_user_signals()?);
        let running = ChildCommand::start_job(&args.command, &variables, None)?;
        let listed = maintain(&mut entry, first, check.as_ref());
        {
            let mut job = pin!(forwarder.wait(&running));
            let is_stopping = tokio::select! {
                biased;
                () = stop_signal(&mut signals) => true,
                () = &mut job => false,
                never = listed => match never {},
            };
            if is_stopping {
                // The signal is forwarded only when `job` is polled again.
                entry.deregister(SIGNAL_DELAY_MAX).await;
                job.await;
            }
        }
        entry.deregister(client.timeout()).await;
        Ok(running.exit_code()?)
    })
}

/// Completes on a signal that asks the command to stop. SIGHUP usually asks it to reload.
async fn stop_signal(signals: &mut Signals) {
    while signals.recv().await == Signal::HUP {}
}

/// Keeps the key for as long as the check passes, or always if there is none.
async fn maintain(
    entry: &mut Entry<'_>,
    first: Option<Attempt>,
    check: Option<&Check<'_>>,
) -> Infallible {
    let Some(check) = check else { match entry.keep(first).await {} };
    let mut has_failed = false;
    loop {
        while let Err(reason) = check.run().await {
            if !std::mem::replace(&mut has_failed, true) {
                entry.report(format_args!("{reason}; waiting for it to pass"));
            }
            check.pause().await;
        }
        let reason = tokio::select! {
            reason = check.until_failure() => reason,
            never = entry.keep(None) => match never {},
        };
        entry.report(format_args!("{reason}; deregistering until it passes"));
        has_failed = true;
        entry.deregister(entry.timeout()).await;
        check.pause().await;
    }
}

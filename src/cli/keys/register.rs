//! `quicraft register`: keeps a key alive while a command runs.
//!
//! The key is attached to a lease of this process. Unlike a lock, it excludes nobody, so the
//! command keeps running when the lease is lost, and the key is written again as soon as possible.
//! A key that another client has overwritten is left alone until it is deleted.

use std::convert::Infallible;
use std::ffi::OsString;
use std::future::pending;
use std::os::unix::ffi::OsStringExt;
use std::time::Duration;

use clap::Args;
use tokio::time::sleep;

use crate::cli::console::{
    ChildCommand, ClientFlags, Failure, Forwarder, Output, Result, Signals, ValueSyntax,
    eprint_line, terminal_text,
};
use crate::client::{ChangeKinds, Client, Error, Lease, Revision, key};
use crate::config::LEASE_TTL;

const RETRY_DELAY: Duration = Duration::from_millis(500);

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
    syntax: ValueSyntax,
    /// Command to run; the key is deleted when it exits
    #[arg(last = true)]
    command: Vec<OsString>,
}

/// The key that is kept alive.
struct Entry {
    key: Vec<u8>,
    value: Vec<u8>,
    ttl: Duration,
}

/// One write of an [`Entry`].
struct Registration {
    lease: Lease,
    revision: Revision,
}

/// Runs `quicraft register` and returns the exit code.
pub(crate) fn run(args: RegisterArgs, flags: &ClientFlags) -> Result<u8> {
    let value = args.syntax.read(&args.value, true)?;
    let entry = Entry { key: args.key.into_vec(), value, ttl: args.ttl };
    flags.with_client(false, async |client, output| {
        let mut signals = Signals::new()?;
        let mut registration = tokio::select! {
            registration = entry.register(client) => registration?,
            () = signals.next() => return Err(Failure::interrupted()),
        };
        let job = run_job(&args.command, registration.revision, signals, client, flags, output);
        let done = tokio::select! {
            done = job => done,
            never = entry.maintain(client, &mut registration) => match never {},
        };
        if let Err(error) = registration.lease.close().await {
            eprint_line(format_args!(
                "cannot delete the key, so it remains until its TTL expires: {error}"
            ));
        }
        done
    })
}

/// Runs the user's command or, without one, prints `revision` and waits for a signal.
async fn run_job(
    command: &[OsString],
    revision: Revision,
    mut signals: Signals,
    client: &Client,
    flags: &ClientFlags,
    output: &Output,
) -> Result<u8> {
    if command.is_empty() {
        output.revision(revision)?;
        signals.next().await;
        return Ok(0);
    }
    let mut forwarder = Forwarder::new(signals.with_user_signals()?);
    let running = ChildCommand::start_job(command, &flags.child_variables(client)?, None)?;
    forwarder.wait(&running).await;
    Ok(running.exit_code()?)
}

impl Entry {
    async fn register(&self, client: &Client) -> Result<Registration, Error> {
        let mut lease = client.lease(self.ttl).await?;
        // The TTL includes the time for which the grant has waited for the end of an outage.
        if !lease.is_alive() {
            lease = client.lease(self.ttl).await?;
        }
        let written = client.write(&*self.key).lease(lease.id()).put(&*self.value).await?;
        Ok(Registration { lease, revision: written.revision })
    }

    /// Replaces `current` whenever its lease is lost or its key is deleted.
    async fn maintain(&self, client: &Client, current: &mut Registration) -> Infallible {
        let shown = terminal_text(&self.key);
        loop {
            let cause = tokio::select! {
                () = current.lease.lost() => "the lease was lost",
                () = self.deleted(client, current.revision) => "the key was deleted",
            };
            eprint_line(format_args!("{shown}: {cause}; registering again"));
            // The old lease is revoked only now, because it may still hold the key.
            *current = self.register_with_retry(client).await;
            eprint_line(format_args!("{shown}: registered at revision {}", current.revision));
        }
    }

    async fn register_with_retry(&self, client: &Client) -> Registration {
        let mut has_reported = false;
        loop {
            match self.register(client).await {
                Ok(registration) => return registration,
                Err(error) if !has_reported => {
                    eprint_line(format_args!("{}: {error}; retrying", terminal_text(&self.key)));
                    has_reported = true;
                }
                Err(_) => {}
            }
            sleep(RETRY_DELAY).await;
        }
    }

    /// Completes when the key is deleted after `revision`. Never completes if the cluster rejects
    /// the watch.
    async fn deleted(&self, client: &Client, revision: Revision) {
        let watch = client.watch(key(&*self.key)).since(revision + 1);
        let watch = watch.kinds(ChangeKinds::Deletes).fill_gaps();
        let mut deletes = loop {
            match watch.clone().start().await {
                Ok(deletes) => break deletes,
                Err(error) if error.is_retryable() => sleep(RETRY_DELAY).await,
                Err(_) => return pending().await,
            }
        };
        loop {
            match deletes.next().await {
                Ok(_) => return,
                Err(Error::Compacted { .. }) => {}
                Err(_) => return pending().await,
            }
        }
    }
}

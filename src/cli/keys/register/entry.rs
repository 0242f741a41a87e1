//! The key that `quicraft register` keeps alive.
//!
//! # Invariants
//!
//! - Only the first registration overwrites another client's value, so a former owner never
//!   replaces its successor. It registers again when that value is deleted.
//! - The key is deleted by revoking its lease, which cannot delete a successor's value.

use std::convert::Infallible;
use std::fmt::Display;
use std::future::pending;
use std::time::Duration;

use tokio::time::{sleep, timeout};

use crate::cli::console::{eprint_line, terminal_text};
use crate::client::{ChangeKinds, Client, Error, Key, Lease, Relation, Revision, Txn, key};

const RETRY_DELAY: Duration = Duration::from_millis(500);

pub(super) struct Entry<'c> {
    client: &'c Client,
    key: Key,
    /// The key in messages.
    name: String,
    value: Vec<u8>,
    ttl: Duration,
    /// The lease of the last write, which may still be in flight.
    lease: Option<Lease>,
    has_registered: bool,
}

/// The result of a registration.
#[derive(Clone, Copy)]
pub(super) struct Attempt {
    pub(super) revision: Revision,
    /// False if the key had another client's value at that revision.
    is_written: bool,
}

impl Entry<'_> {
    pub(super) fn new(client: &Client, name: Vec<u8>, value: Vec<u8>, ttl: Duration) -> Entry<'_> {
        let (name, key) = (terminal_text(&name), key(name));
        Entry { client, key, name, value, ttl, lease: None, has_registered: false }
    }

    pub(super) fn timeout(&self) -> Duration {
        self.client.timeout()
    }

    pub(super) fn report(&self, text: impl Display) {
        eprint_line(format_args!("{}: {text}", self.name));
    }

    /// Fails if the cluster would reject the key or its value. Writes nothing.
    pub(super) async fn verify(&self) -> Result<(), Error> {
        let never = self.key.version(Relation::Equal, u64::MAX);
        self.client
            .txn()
            .when(never)
            .then(self.key.clone().put(&*self.value))
            .commit()
            .await
            .map(drop)
    }

    /// Writes the key with a new lease.
    pub(super) async fn register(&mut self) -> Result<Attempt, Error> {
        let mut lease = self.client.lease(self.ttl).await?;
        // The TTL includes the time for which the grant has waited for the end of an outage.
        if !lease.is_alive() {
            lease = self.client.lease(self.ttl).await?;
        }
        let put = Txn::new().then(self.key.clone().put(&*self.value).lease(lease.id()));
        // The former lease is revoked only after the write, because it may still hold the key.
        let former = self.lease.replace(lease);

        let mut attempts = Vec::new();
        if self.has_registered {
            let is_own = former.iter().map(|lease| self.key.lease(Relation::Equal, lease.id()));
            attempts.extend(is_own.map(|is_own| put.clone().when(is_own)));
            attempts.push(put.when(self.key.is_missing()));
        } else {
            attempts.push(put);
        }
        let mut revision = 0;
        for txn in attempts {
            let done = self.client.transact(&txn).await;
            // After a write that may have been applied, a successor may take the key.
            let done =
                done.inspect_err(|error| self.has_registered |= error.may_have_happened())?;
            revision = done.revision;
            if done.succeeded {
                self.has_registered = true;
                return Ok(Attempt { revision, is_written: true });
            }
        }
        self.lease = None;
        Ok(Attempt { revision, is_written: false })
    }

    /// Registers the key, unless `first` has, and again whenever it is lost.
    pub(super) async fn keep(&mut self, first: Option<Attempt>) -> Infallible {
        let mut last = match first {
            Some(first) => first,
            None => self.register_with_retry().await,
        };
        loop {
            let cause = tokio::select! {
                () = self.lease_lost() => "the lease was lost",
                () = self.deleted(last.revision) => "the key was deleted",
            };
            self.report(format_args!("{cause}; registering again"));
            last = self.register_with_retry().await;
        }
    }

    /// Deletes the key if it has this process's value, and waits at most `limit` for that.
    pub(super) async fn deregister(&mut self, limit: Duration) {
        let Some(lease) = self.lease.take() else { return };
        let reason = match timeout(limit, lease.close()).await {
            Ok(Ok(())) => return,
            Ok(Err(error)) => error.to_string(),
            Err(_) => "timed out".to_owned(),
        };
        eprint_line(format_args!(
            "cannot delete the key, so it remains until its TTL expires: {reason}"
        ));
    }

    async fn register_with_retry(&mut self) -> Attempt {
        let mut has_reported = false;
        loop {
            match self.register().await {
                Ok(attempt) if attempt.is_written => {
                    self.report(format_args!("registered at revision {}", attempt.revision));
                    return attempt;
                }
                Ok(attempt) => {
                    self.report("the key has another owner; waiting until it is deleted");
                    return attempt;
                }
                Err(error) if !has_reported => {
                    self.report(format_args!("{error}; retrying"));
                    has_reported = true;
                }
                Err(_) => {}
            }
            sleep(RETRY_DELAY).await;
        }
    }

    async fn lease_lost(&self) {
        match &self.lease {
            Some(lease) => lease.lost().await,
            None => pending().await,
        }
    }

    /// Completes when the key is deleted after `revision`. Never completes if the cluster rejects
    /// the watch.
    async fn deleted(&self, revision: Revision) {
        let watch = self.client.watch(self.key.clone()).since(revision + 1);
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

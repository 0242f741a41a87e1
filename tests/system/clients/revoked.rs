//! The confined client's watch and serializable reads at one member, while it loses a prefix.
//!
//! A member that lags may still respond with old values. It must never return a value that was
//! written after the denial, because the denial precedes that value in its log. Each value is the
//! index of the access bound under which it was written, and one of the bounds since then must
//! allow the prefix.

use std::cell::Cell;
use std::fmt;
use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::time::Duration;

use quicraft::client::{Client, Error, prefix};
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use super::counts::Port;
use super::grpc::{Connection, REQUEST_TIMEOUT};
use super::messages::*;
use super::{CONFINED, Clients, RECONNECT_PAUSE};
use crate::deployment::native_address;
use crate::plan::machine_set::MachineId;
use crate::plan::script::Prefix;
use crate::{Result, ensure};

const INTERVAL: Duration = Duration::from_millis(100);
/// A member that has yet to apply the denial is polled quickly, so that requests arrive while it
/// catches up.
const STALE_INTERVAL: Duration = Duration::from_millis(2);

/// The result of a read or a watch. A watch counts as permitted once it has reported a value.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Outcome {
    Permitted,
    Denied,
}

/// A reader, which runs until it is dropped.
pub(crate) struct RevokedReader {
    pub(crate) target: Target,
    session: Rc<Session>,
    task: JoinSet<()>,
}

#[derive(Clone, Copy)]
pub(crate) struct Target {
    pub(crate) machine: MachineId,
    pub(crate) port: Port,
    pub(crate) prefix: Prefix,
}

impl fmt::Display for Target {
    fn fmt(&self, f: &mut fmt::Formatter) -> fmt::Result {
        write!(f, "{} on {} of {}", self.prefix, self.port, self.machine)
    }
}

/// The state that a reader keeps across its connections.
struct Session {
    clients: Rc<Clients>,
    target: Target,
    pki: PathBuf,
    read: Cell<Option<Outcome>>,
    watch: Cell<Option<Outcome>>,
}

impl Clients {
    /// Writes the value that the readers of a prefix try to get.
    pub(crate) async fn put_secret(&self, connection: &Connection, prefix: Prefix) -> Result {
        let bound = self.access.borrow().len() - 1;
        let request = PutRequest {
            key: secret_key(prefix).into(),
            value: bound.to_string().into(),
            ..Default::default()
        };
        connection.call::<PutResponse>("KV/Put", request).await.map(drop)
    }

    fn check_secret(&self, prefix: Prefix, value: &[u8]) -> Result {
        let bound: usize = str::from_utf8(value)?.parse()?;
        ensure!(
            self.may_have_had_access(prefix, bound),
            "the confined client got a value that was written after the denial of {prefix}"
        );
        Ok(())
    }
}

impl RevokedReader {
    pub(crate) fn start(clients: &Rc<Clients>, pki: &Path, target: Target) -> RevokedReader {
        let session = Rc::new(Session {
            clients: clients.clone(),
            target,
            pki: pki.to_owned(),
            read: Cell::new(None),
            watch: Cell::new(None),
        });
        let mut task = JoinSet::new();
        task.spawn_local(session.clone().keep_running());
        RevokedReader { target, session, task }
    }

    pub(crate) fn forget_outcomes(&self) {
        self.session.read.set(None);
        self.session.watch.set(None);
    }

    pub(crate) fn check_response(&self) -> Result {
        ensure!(self.session.read.get().is_some(), "no read of {} has a response", self.target);
        Ok(())
    }

    /// Succeeds if this is the last outcome of both the reads and the watch.
    pub(crate) fn check_outcomes(&mut self, expected: Outcome) -> Result {
        self.task.try_join_next().transpose()?;
        let target = self.target;
        for (request, outcome) in [("read", &self.session.read), ("watch", &self.session.watch)] {
            let found = outcome.get();
            ensure!(
                found == Some(expected),
                "the last {request} of {target} had the outcome {found:?}"
            );
        }
        Ok(())
    }
}

impl Session {
    async fn keep_running(self: Rc<Self>) {
        loop {
            let _ = match self.target.port {
                Port::Etcd => self.run().await,
                Port::Native => self.run_natively().await,
            };
            sleep(RECONNECT_PAUSE).await;
        }
    }

    async fn run(&self) -> Result {
        let connection = self.clients.confined.connect(self.target.machine).await?;
        tokio::try_join!(self.keep_reading(&connection), self.keep_watching(&connection)).map(drop)
    }

    async fn keep_reading(&self, connection: &Connection) -> Result {
        let request = RangeRequest { serializable: true, ..list_request(&self.key()) };
        loop {
            match connection.call("KV/Range", request.clone()).await {
                Ok(RangeResponse { kvs, .. }) => {
                    self.on_permitted(&self.read, kvs.first().map(|row| &row.value[..]));
                }
                Err(error) if error.to_string() == PERMISSION_DENIED => {
                    self.read.set(Some(Outcome::Denied));
                }
                Err(error) => return Err(error),
            }
            sleep(self.interval()).await;
        }
    }

    /// Starts at the oldest revision, because a watch from the current one needs a leader.
    async fn keep_watching(&self, connection: &Connection) -> Result {
        let mut start_revision = 1;
        loop {
            let options = WatchCreateRequest { start_revision, ..Default::default() };
            let canceled = self.watch(connection, watch_request(&self.key(), options)).await?;
            if canceled.compact_revision > 0 {
                start_revision = canceled.compact_revision;
                continue;
            }
            let reason = canceled.cancel_reason;
            ensure!(reason.ends_with(PERMISSION_DENIED), "{reason}");
            self.watch.set(Some(Outcome::Denied));
            sleep(INTERVAL).await;
        }
    }

    /// Returns the cancellation. Each progress request makes the member read the watch.
    async fn watch(&self, connection: &Connection, create: WatchRequest) -> Result<WatchResponse> {
        let mut stream = connection.stream("Watch/Watch", [create]).await?;
        loop {
            let Ok(response) = timeout(self.interval(), stream.next()).await else {
                stream.send(progress_request());
                continue;
            };
            let response: WatchResponse = response?;
            if response.canceled {
                return Ok(response);
            }
            for row in response.events.into_iter().filter_map(|event| event.kv) {
                self.on_permitted(&self.watch, Some(&row.value));
            }
        }
    }

    async fn run_natively(&self) -> Result {
        let builder = Client::builder().endpoints([native_address(self.target.machine)]).pinned();
        let client = builder.certs(&self.pki, CONFINED).timeout(REQUEST_TIMEOUT).connect().await?;
        tokio::try_join!(self.keep_reading_natively(&client), self.keep_watching_natively(&client))
            .map(drop)
    }

    async fn keep_reading_natively(&self, client: &Client) -> Result {
        loop {
            match client.get_local(self.key(), None).await {
                Ok(value) => self.on_permitted(&self.read, value.as_ref().map(|it| &it.bytes[..])),
                Err(Error::Denied { .. }) => self.read.set(Some(Outcome::Denied)),
                Err(error) => return Err(error.into()),
            }
            sleep(self.interval()).await;
        }
    }

    async fn keep_watching_natively(&self, client: &Client) -> Result {
        loop {
            match self.watch_natively(client).await {
                Error::Denied { .. } => self.watch.set(Some(Outcome::Denied)),
                error => return Err(error.into()),
            }
            sleep(INTERVAL).await;
        }
    }

    async fn watch_natively(&self, client: &Client) -> Error {
        let mut stream = match client.watch(prefix(self.key())).local(None).since(1).start().await {
            Ok(stream) => stream,
            Err(error) => return error,
        };
        loop {
            match stream.next().await {
                Ok(change) => {
                    self.on_permitted(&self.watch, change.now.as_ref().map(|row| &row.value[..]))
                }
                Err(Error::Compacted { .. }) => {}
                Err(error) => return error,
            }
        }
    }

    fn on_permitted(&self, outcome: &Cell<Option<Outcome>>, value: Option<&[u8]>) {
        let Target { machine, port, prefix } = self.target;
        if let Some(value) = value {
            let verdict = self.clients.check_secret(prefix, value);
            self.clients.report(format_args!("{port} of {machine}"), verdict);
        }

        outcome.set(Some(Outcome::Permitted));
        if self.is_denial_acknowledged() {
            self.clients.counts(port).stale += 1;
        }
    }

    fn interval(&self) -> Duration {
        let is_stale = self.is_denial_acknowledged() && self.read.get() == Some(Outcome::Permitted);
        if is_stale { STALE_INTERVAL } else { INTERVAL }
    }

    fn is_denial_acknowledged(&self) -> bool {
        !self.clients.access.borrow().last().unwrap().allows(self.target.prefix)
    }

    fn key(&self) -> String {
        secret_key(self.target.prefix)
    }
}

fn secret_key(prefix: Prefix) -> String {
    format!("{prefix}secret")
}

//! Maintains the outgoing connection to one peer.
//!
//! Failed dials are retried with exponential backoff. A connection that is unresponsive, or whose
//! certificates have expired, is closed only after a replacement has been dialed.
//!
//! The dialler detects a dead connection before QUIC does, by noticing that nothing is
//! acknowledged.
//!
//! A connection with a full congestion window sends only probes, with exponential backoff. After a
//! partition heals, it can stay silent for as long as the partition lasted, and its idle timeout is
//! longer still. The dialler therefore races a new connection against the silent one.

mod exit;
mod reverse;

use std::sync::Arc;
use std::time::Duration;

use quinn::{ApplicationClose, Connection, ConnectionError, Endpoint, SendStream};
use tokio::runtime::Handle;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};

use super::schemes::Schemes;
use crate::health::Unreachable;
use crate::lock::Mutex;
use crate::proto::closing::Closing;
use crate::proto::frame::{FrameKind, encode_frame};
use crate::proto::handshake::{TailWith, VERSIONS};
use crate::proto::level::Levels;
use crate::proto::limits::FRAME_BYTES_MAX;
use crate::proto::peer::{PeerExtensions, PeerHello};
use crate::proto::restore::OriginOffer;
use crate::quic::fallback::{PathMonitor, Routes};
use crate::quic::{self, EtcdPeers, FrameWriter, PortKind};
use crate::raft::{DataId, NodeId};
use crate::server::admin::root_user::announces_root;
use crate::server::service::pulse::Pulse;
use crate::server::{Member, Phase, Service};
use crate::{proto, server, task, text};

/// State shared by all peer links.
pub(crate) struct LinkContext {
    pub(crate) endpoint: Endpoint,
    /// The runtime that drives `endpoint`, and writes to its streams.
    pub(crate) runtime: Handle,
    /// Set if the node was started by `quicraft etcd`.
    pub(crate) etcd_peers: Option<EtcdPeers>,
    pub(crate) schemes: Schemes,
    pub(crate) own: NodeId,
    pub(crate) data: DataId,
    /// The addresses that this node advertises to its peers.
    pub(crate) advertised: Member,
    /// How long this node refuses to vote after hearing from a leader, to uphold its leader lease.
    pub(crate) promise_ms: u64,
    pub(crate) service: Arc<Service>,
    pub(crate) serve_dialed: Box<ServeDialed>,
}

/// Starts receiving on a connection that this node has dialed to the member with this ID and name.
pub(crate) type ServeDialed = dyn Fn(Connection, NodeId, String) + Send + Sync;

impl LinkContext {
    /// Dials the peer port of the member `name` at all of its addresses.
    pub(crate) async fn dial(
        &self,
        name: &str,
        addresses: &[String],
    ) -> Result<Connection, quic::Error> {
        if let Some(peers) = &self.etcd_peers {
            return self.schemes.dial(peers, &self.endpoint, &self.service, name, addresses).await;
        }
        let credentials = self.service.credentials();
        let kind = PortKind::Peer;
        Ok(quic::dial_anywhere(&self.endpoint, addresses, name, &credentials, kind).await?.0)
    }

    fn start_writer(&self, stream: SendStream, bytes_max: usize) -> FrameWriter {
        let (writer, driver) = FrameWriter::new(bytes_max);
        // The writer task fails only when the connection closes, which the dialler detects itself.
        task::spawn_on(&self.runtime, driver.drive(stream));
        writer
    }

    /// Builds the hello, which is the first message on a peer connection.
    pub(crate) fn hello(&self, to: NodeId, to_data: Option<DataId>) -> PeerHello {
        // A member with peer URLs advertises no address.
        let advertised = self.etcd_peers.is_none().then_some(&self.advertised);
        let awaits_root = announces_root(&self.service);
        let admission = self.service.membership.admission.borrow();
        let extensions = PeerExtensions::new(self.promise_ms, admission.bindings());
        PeerHello {
            versions: VERSIONS,
            from: self.own,
            data: self.data,
            to,
            to_data,
            bootstrap: admission.bootstrap().cloned(),
            peer_address: advertised.map(|it| it.peer_address.clone()).unwrap_or_default(),
            client_address: advertised.map(|it| it.client_address.clone()).unwrap_or_default(),
            level: Levels::OWN.highest,
            tail: TailWith(PeerExtensions { awaits_root, ..extensions }),
        }
    }
}

/// The connections on which a link can send.
#[derive(Default)]
pub(crate) struct LinkState {
    pub(crate) dialed: Option<Established>,
    /// The reverse links while the peer cannot be dialed, and while it is the leader.
    fallback: Option<Established>,
    to_leader: Option<Established>,
}

impl LinkState {
    /// The connection in use.
    pub(crate) fn current(&self) -> Option<&Established> {
        self.to_leader.as_ref().or(self.own())
    }

    /// The dialed connection, or its replacement.
    pub(crate) fn own(&self) -> Option<&Established> {
        self.fallback.as_ref().or(self.dialed.as_ref())
    }
}

/// An established peer connection and its two outgoing streams.
#[derive(Clone)]
pub(crate) struct Established {
    pub(crate) connection: Connection,
    pub(crate) control: FrameWriter,
    pub(crate) append: FrameWriter,
    /// Whether the hello specified the peer's data directory.
    is_bound: bool,
}

/// The reason a peer is unreachable.
#[derive(Debug, thiserror::Error)]
pub(crate) enum Error {
    #[error(transparent)]
    Transport(#[from] quic::Error),
    #[error("no known address")]
    NoAddress,
}

impl Error {
    /// The reason for the report of the node `own`, which is read on other machines.
    fn unreachable_reason(&self, own: &str) -> Unreachable {
        match self {
            Error::Transport(quic::Error::NothingListening { addr }) => Unreachable::closed(addr),
            Error::Transport(quic::Error::TimedOut { addr }) => Unreachable::timed_out(addr),
            Error::Transport(_) | Error::NoAddress => {
                let why =
                    self.to_string().replace("our certificate", &format!("{own}'s certificate"));
                Unreachable { is_closed: false, why }
            }
        }
    }
}

/// The task that keeps one peer link connected.
pub(crate) struct Dialler {
    pub(crate) context: Arc<LinkContext>,
    pub(crate) routes: Arc<Routes>,
    pub(crate) to: NodeId,
    pub(crate) name: String,
    pub(crate) data: Option<DataId>,
    pub(crate) addresses: Arc<Mutex<Vec<String>>>,
    pub(crate) up: Arc<Mutex<LinkState>>,
    /// Whether the dialed connection is open and responsive.
    pub(crate) is_dialed: watch::Sender<bool>,
}

impl Dialler {
    /// Connects and reconnects until the task is aborted.
    pub(crate) async fn run(self) {
        tokio::join!(self.run_dialed(), self.run_fallback(), self.follow_leader());
    }

    async fn run_dialed(&self) {
        let name = &self.name;
        let service = &self.context.service;
        let mut wait = BACKOFF_MIN;
        let mut reported = Vec::new();
        let mut has_stopped = false;
        let mut next = None;
        loop {
            let connected = match next.take() {
                Some(up) => Ok(up),
                None => self.connect().await,
            };
            match connected {
                Ok(up) => {
                    has_stopped = false;
                    self.report(&mut reported, format!("connected to {name}"));
                    let since = Instant::now();
                    let (connection, is_bound) = (up.connection.clone(), up.is_bound);
                    self.set(Some(up));
                    service.inbox.update(|input| input.has_connected = true);
                    self.on_messages_lost();
                    let reason = tokio::select! {
                        biased;
                        reason = connection.closed() => reason,
                        never = self.detect_exit(&connection) => match never {},
                        (up, why) = self.dial_replacement(&connection) => {
                            self.report(&mut reported, format!("reconnecting to {name}: {why}"));
                            connection.close(Closing::Done.into(), b"replaced by another one");
                            next = Some(up);
                            continue;
                        }
                    };
                    self.set(None);
                    if let ConnectionError::ApplicationClosed(closed) = &reason {
                        has_stopped = closed.error_code == Closing::Stopping.into();
                        self.maybe_shut_down(closed, is_bound);
                    }
                    if has_stopped || reason == ConnectionError::Reset {
                        self.report_exit(&connection);
                    }
                    // Reset the backoff only after a stable connection, so that a peer that
                    // disconnects immediately is logged once and does not cause a busy loop.
                    if since.elapsed() >= STABLE_AFTER {
                        (wait, reported) = (BACKOFF_MIN, Vec::new());
                    }
                    let lost = if has_stopped {
                        format!("{name} has shut down")
                    } else {
                        format!("lost connection to {name}: {}", quic::explain(&reason))
                    };
                    self.report(&mut reported, lost);
                    self.on_messages_lost();
                }
                // Failures are expected after the peer has shut down.
                Err(error) => {
                    self.set_unreachable(Some(
                        error.unreachable_reason(&self.context.advertised.name),
                    ));
                    if has_stopped {
                        tracing::debug!("cannot reach {name}: {error}");
                    } else {
                        self.report(&mut reported, format!("cannot reach {name}: {error}"));
                    }
                }
            }
            sleep(self.staggered(wait)).await;
            wait = (wait * 2).min(BACKOFF_MAX);
        }
    }

    /// Stops this node if the peer has rejected it permanently. Any node may be listening at the
    /// address of a member that is not bound to a data directory, including one of a former
    /// cluster.
    fn maybe_shut_down(&self, closed: &ApplicationClose, is_peer_bound: bool) {
        let membership = &self.context.service.membership;
        let by = self.name.clone();
        if closed.error_code == Closing::Removed.into() {
            if is_peer_bound || !membership.admission.borrow().is_bound() {
                membership.shut_down(server::Error::Removed { by });
            }
        } else if closed.error_code == Closing::Foreign.into() {
            membership.record_foreign_peer(&by);
        } else if closed.error_code == Closing::BootstrapMismatch.into() {
            membership.separate_peers.on_rejected_by(&by);
        } else if closed.error_code == Closing::OtherData.into() {
            // A node that its own cluster has bound keeps running, and reports the peer instead.
            membership.record_foreign_peer(&by);
            membership.shut_down(server::Error::Superseded { by });
        } else if closed.error_code == Closing::TooOld.into() {
            let why = text::sanitize_fragment(&String::from_utf8_lossy(&closed.reason));
            membership.shut_down(server::Error::TooOld { by, why });
        } else if closed.error_code == Closing::OtherRestore.into()
            && let Some(offer) = OriginOffer::decode(&closed.reason)
        {
            super::restored::on_offer(&self.context.service, offer);
        }
    }

    /// Dials a replacement once the connection is unresponsive, or a certificate on either side has
    /// changed or expired. Returns the new connection and the reason.
    async fn dial_replacement(&self, connection: &Connection) -> (Established, &'static str) {
        let keyring = &self.context.service.keyring;
        let pulse = &self.context.service.pulse;
        let mut monitor = PathMonitor::new(Some(Arc::clone(&self.routes)), connection);
        let with = keyring.current();
        loop {
            let why = tokio::select! {
                biased;
                () = wait_silent(&mut monitor, pulse) => SILENT,
                () = keyring.changed(&with) => "certificates were reloaded",
                _ = quic::invalidated(connection, keyring), if self.uses_keyring() => {
                    "certificate is invalid"
                }
            };
            if why == SILENT {
                self.set_unreachable(Some(Unreachable::timed_out(connection.remote_address())));
                tokio::select! {
                    biased;
                    () = wait_responsive(&mut monitor, pulse) => self.set_unreachable(None),
                    up = self.redial_silent(connection) => return (up, why),
                }
            } else {
                match self.connect().await {
                    Ok(up) => return (up, why),
                    Err(_) => sleep(self.staggered(STABLE_AFTER)).await,
                }
            }
            self.close_if_invalid(connection);
        }
    }

    /// Dials the peer of an unresponsive connection until it succeeds.
    async fn redial_silent(&self, connection: &Connection) -> Established {
        loop {
            match self.connect().await {
                Ok(up) => return up,
                Err(error) => {
                    let own = &self.context.advertised.name;
                    self.set_unreachable(Some(error.unreachable_reason(own)));
                }
            }
            sleep(self.staggered(BACKOFF_MAX)).await;
            self.close_if_invalid(connection);
        }
    }

    fn close_if_invalid(&self, connection: &Connection) {
        if self.uses_keyring()
            && let Some(invalid) = quic::revalidate(connection, &self.context.service.credentials())
        {
            invalid.close(connection);
        }
    }

    /// The keyring cannot verify etcd's peer certificates; see `Schemes::dial`.
    fn uses_keyring(&self) -> bool {
        self.context.etcd_peers.is_none()
    }

    /// Returns 50% to 100% of `wait`, depending on the two node IDs, so that nodes that were
    /// disconnected together do not redial in lockstep.
    fn staggered(&self, wait: Duration) -> Duration {
        let slot = self.context.own.0.wrapping_mul(7).wrapping_add(self.to.0) % 16;
        wait / 32 * (16 + slot as u32)
    }

    /// Notifies Raft that the dialed connection has changed, if the link sends on it.
    fn on_messages_lost(&self) {
        if self.up.lock().fallback.is_none() {
            self.context.service.inbox.update(|input| input.unreachable.push(self.to));
        }
    }

    /// Whether the peer is this node's leader.
    fn is_leader(&self) -> bool {
        self.context.service.membership.leader().is_some_and(|(id, _)| id == self.to)
    }

    fn set_unreachable(&self, silence: Option<Unreachable>) {
        self.is_dialed.send_replace(silence.is_none());
        self.context.service.monitoring.traffic.set_unreachable(self.to, silence);
    }

    /// Logs each distinct message once until a connection is stable, so that a peer that stays down
    /// or keeps disconnecting does not flood the logs. Logs nothing while this node shuts down.
    fn report(&self, reported: &mut Vec<String>, text: String) {
        let is_stopping = self.context.service.activity.phase() == Phase::Stopping;
        if !is_stopping && !reported.contains(&text) {
            tracing::info!("{text}");
            reported.push(text);
            if reported.len() > REPORTED_MAX {
                reported.remove(0);
            }
        }
    }

    fn set(&self, up: Option<Established>) {
        self.is_dialed.send_replace(up.is_some());
        self.up.lock().dialed = up;
    }

    /// Dials all known addresses, then opens the streams and sends the hello.
    async fn connect(&self) -> Result<Established, Error> {
        let addresses = self.addresses.lock().clone();
        if addresses.is_empty() {
            return Err(Error::NoAddress);
        }
        let connection = self.context.dial(&self.name, &addresses).await?;
        let up = self.open_streams(connection.clone()).await?;
        self.context.service.monitoring.traffic.opened(self.to, &connection);
        (self.context.serve_dialed)(connection, self.to, self.name.clone());
        Ok(up)
    }

    async fn open_streams(&self, connection: Connection) -> Result<Established, quic::Error> {
        let control = open(&connection).await?;
        // Ignore the error: it means that the stream is closed, which the first write reports.
        let _ = control.set_priority(CONTROL_PRIORITY);
        let control = self.context.start_writer(control, CONTROL_BYTES_MAX);
        // The peer may have been bound to its data directory since the link was created.
        let bound = || self.context.service.membership.admission.borrow().data_of(self.to);
        let hello = self.context.hello(self.to, self.data.or_else(bound));
        let sent = control.push(|buffer| {
            encode_frame(buffer, FrameKind::PeerHello, 0, |body| proto::encode(&hello, body));
        });
        sent.map_err(|_| quic::Error::Truncated)?;
        let append = self.context.start_writer(open(&connection).await?, APPEND_BYTES_MAX);
        Ok(Established { connection, control, append, is_bound: hello.to_data.is_some() })
    }
}

async fn open(connection: &Connection) -> Result<SendStream, quic::Error> {
    let addr = connection.remote_address();
    let opened = timeout(OPEN_TIMEOUT, connection.open_uni()).await;
    let lost = |error| quic::Error::Lost(quic::explain(&error));
    opened.map_err(|_| quic::Error::TimedOut { addr })?.map_err(lost)
}

/// Completes once sent frames have gone unacknowledged for [`SILENCE`]. The monitor starts the
/// fallback to TCP earlier, so that it can save the connection and prevent an election.
async fn wait_silent(monitor: &mut PathMonitor, pulse: &Pulse) {
    while monitor.poll().is_none_or(|silence| silence < SILENCE) {
        pulse.next().await;
    }
}

/// Completes once an ACK has arrived.
async fn wait_responsive(monitor: &mut PathMonitor, pulse: &Pulse) {
    while monitor.poll().is_some() {
        pulse.next().await;
    }
}

const SILENT: &str = "the connection is unresponsive";
/// Number of recent log messages remembered for deduplication.
const REPORTED_MAX: usize = 8;
const BACKOFF_MIN: Duration = Duration::from_millis(20);
/// Maximum redial delay, so that a restarted node is contacted within an election timeout.
const BACKOFF_MAX: Duration = Duration::from_millis(250);
/// A connection that stays open this long is considered stable.
const STABLE_AFTER: Duration = Duration::from_secs(1);
const OPEN_TIMEOUT: Duration = Duration::from_secs(1);
/// Priorities are strict, so only a stream of bounded volume may have one. All other streams have
/// the default of 0, and send one packet each in turn.
const CONTROL_PRIORITY: i32 = 1;
/// Queue limit of the control stream. Its messages are small, so a full queue means a dead peer.
const CONTROL_BYTES_MAX: usize = 1 << 20;
/// Queue limit of the append stream: the Raft replication window plus one maximum-size entry.
const APPEND_BYTES_MAX: usize = FRAME_BYTES_MAX + (16 << 20);
/// A connection is unresponsive after this long without an ACK. Exceeds most RTTs and pauses.
const SILENCE: Duration = Duration::from_millis(400);

//! Admission control for a QUIC port, with separate limits for handshakes in progress and for
//! authenticated connections. Permissions are checked elsewhere.
//!
//! At a limit, a connection attempt is ignored or refused, never queued. The remote QUIC stack
//! retransmits an ignored handshake, so a burst of legitimate clients is admitted gradually. Once a
//! few handshakes are in progress, a new sender must first validate its address with a Retry, which
//! costs this node neither memory nor a signature.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use quinn::{Connection, Endpoint, Incoming};

use super::handshakes::Handshakes;
use crate::lock::Mutex;
use crate::pki::Identity;
use crate::proto::client::PortStats;
use crate::proto::closing::Closing;
use crate::quic::fallback::address_group;
use crate::quic::fallback::{self, Authenticated, TcpPort};
use crate::quic::{self, Disconnect, PortKind, RejectionLog};

/// Limits the handshakes and connections on one QUIC port.
pub struct Gate {
    port: PortKind,
    /// Rate-limited logging of refused connections.
    pub refusals: RejectionLog,
    /// Failed handshakes, counted by reason.
    pub handshakes: Handshakes,
    connections_max: usize,
    per_principal_max: usize,
    state: Mutex<State>,
    /// Number of handshakes dropped at the socket, before admission control.
    dropped: Arc<AtomicU64>,
    tcp: OnceLock<Arc<TcpPort>>,
}

#[derive(Default)]
struct State {
    half_open: HandshakeCounts,
    by_address: BTreeMap<IpAddr, HandshakeCounts>,
    /// Start of the current one-second rate window.
    window_start: Option<Instant>,
    by_principal: BTreeMap<String, usize>,
    stats: PortStats,
}

/// Handshake counts for one address, or for all addresses.
#[derive(Clone, Copy, Default)]
struct HandshakeCounts {
    /// Handshakes in progress whose source address is not validated.
    unvalidated: usize,
    validated: usize,
    /// Handshakes admitted in the current second.
    started: usize,
    /// Retry packets sent in the current second.
    retried: usize,
}

/// The admission decision for a handshake.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Verdict {
    Admit,
    Retry,
    Ignore,
}

/// An admitted handshake.
pub struct Admitted {
    incoming: Incoming,
    half_open: HalfOpen,
}

/// The permit for a handshake in progress, released on drop.
struct HalfOpen {
    gate: Arc<Gate>,
    address: IpAddr,
    is_validated: bool,
}

/// The permit for an established QUIC connection, released on drop.
pub struct ConnectionPermit {
    gate: Arc<Gate>,
    principal: String,
    authenticated: Option<Authenticated>,
}

impl Gate {
    /// Creates a gate with a total and a per-principal connection limit.
    pub(crate) fn new(port: PortKind, connections_max: usize, per_principal_max: usize) -> Gate {
        Gate {
            port,
            refusals: RejectionLog::default(),
            handshakes: Handshakes::default(),
            connections_max,
            per_principal_max,
            state: Mutex::default(),
            dropped: Arc::default(),
            tcp: OnceLock::new(),
        }
    }

    /// Opens the TCP port of the gate's endpoint.
    pub(crate) fn listen_tcp(&self, endpoint: &Endpoint) {
        if let Some(port) = fallback::listen_tcp(endpoint) {
            self.tcp.get_or_init(|| port);
        }
    }

    /// Admits a handshake if the limits allow it. Otherwise sends a Retry or ignores it.
    pub fn admit(self: &Arc<Gate>, incoming: Incoming) -> Option<Admitted> {
        let address = address_group(incoming.remote_address().ip());
        // The TCP handshake has validated the address of a TCP connection.
        let is_validated =
            incoming.remote_address_validated() || fallback::is_tcp(incoming.remote_address());
        match self.state.lock().decide(address, is_validated, Instant::now()) {
            Verdict::Admit => {
                let gate = Arc::clone(self);
                Some(Admitted { incoming, half_open: HalfOpen { gate, address, is_validated } })
            }
            Verdict::Retry => {
                if let Err(error) = incoming.retry() {
                    error.into_incoming().ignore();
                }
                None
            }
            Verdict::Ignore => {
                incoming.ignore();
                None
            }
        }
    }

    /// The counter for handshakes dropped at the socket, before admission control.
    pub(crate) fn dropped(&self) -> &Arc<AtomicU64> {
        &self.dropped
    }

    /// The port's handshake and connection counters.
    pub(crate) fn stats(&self) -> PortStats {
        let state = self.state.lock();
        let half_open = state.half_open.unvalidated + state.half_open.validated;
        let ignored = state.stats.ignored + self.dropped.load(Ordering::Relaxed);
        PortStats { half_open: half_open as u64, ignored, ..state.stats.clone() }
    }

    /// Counts a failed handshake, and logs a warning if this node or another node rejected it.
    fn on_failed(&self, error: &quic::Error) {
        self.handshakes.failed(error);
        match error {
            quic::Error::TimedOut { .. } => self.state.lock().stats.timed_out += 1,
            _ => self.state.lock().stats.failed += 1,
        }
        let text = format!("handshake failed on the {}: {error}", self.port);
        match error {
            quic::Error::Disconnected { addr, disconnect } if self.port == PortKind::Peer => {
                match disconnect {
                    Disconnect::RefusedHere { alert, .. }
                    | Disconnect::CertificateBad { alert } => {
                        self.refusals.warn(&format!("{} {alert}", address_group(addr.ip())), text);
                    }
                    Disconnect::CertificateForeign
                    | Disconnect::CertificateExpired
                    | Disconnect::CertificateRevoked => {
                        self.refusals.warn(&address_group(addr.ip()).to_string(), text);
                    }
                    _ => tracing::debug!("{text}"),
                }
            }
            quic::Error::Disconnected {
                disconnect: Disconnect::RefusedHere { alert, .. }, ..
            } if *alert != ACCESS_DENIED => {
                // The sender is unauthenticated, so rate-limit by TLS alert rather than name.
                self.refusals.warn(&format!("alert {alert}"), text);
            }
            _ => tracing::debug!("{text}"),
        }
    }

    /// Acquires a connection permit for this principal, or closes the connection.
    fn permit_or_close(
        self: &Arc<Gate>,
        connection: &Connection,
        principal: String,
    ) -> Option<ConnectionPermit> {
        let mut permit = self.acquire(principal.clone());
        if let Some(permit) = &mut permit {
            permit.authenticated = self.tcp.get().map(|port| port.on_authenticated(connection));
        } else {
            let reason = format!("too many connections from {principal} or in total");
            connection.close(Closing::TooManyConnections.into(), reason.as_bytes());
            self.refusals
                .warn(&reason, format!("connection refused on the {}: {reason}", self.port));
        }
        permit
    }

    /// Acquires a connection permit for this principal, if the limits allow it.
    fn acquire(self: &Arc<Gate>, principal: String) -> Option<ConnectionPermit> {
        let mut state = self.state.lock();
        let count = state.by_principal.get(&principal).copied().unwrap_or(0);
        let is_full = state.stats.connections >= self.connections_max as u64;
        if is_full || count >= self.per_principal_max {
            state.stats.refused += 1;
            return None;
        }
        state.stats.connections += 1;
        state.by_principal.insert(principal.clone(), count + 1);
        Some(ConnectionPermit { gate: Arc::clone(self), principal, authenticated: None })
    }
}

impl State {
    /// Decides whether to admit a handshake, and updates the counts.
    fn decide(&mut self, address: IpAddr, is_validated: bool, now: Instant) -> Verdict {
        if self
            .window_start
            .is_none_or(|started| now.duration_since(started) >= Duration::from_secs(1))
        {
            self.window_start = Some(now);
            (self.half_open.started, self.half_open.retried) = (0, 0);
            self.by_address.retain(|_, counts| {
                (counts.started, counts.retried) = (0, 0);
                counts.unvalidated + counts.validated > 0
            });
        }
        let all = self.half_open;
        let own = self.by_address.get(&address).copied().unwrap_or_default();
        let is_rate_limited = all.started >= STARTED_MAX || own.started >= STARTED_PER_ADDRESS_MAX;
        let verdict = if is_validated {
            let is_full =
                all.validated >= VALIDATED_MAX || own.validated >= VALIDATED_PER_ADDRESS_MAX;
            if is_full || is_rate_limited { Verdict::Ignore } else { Verdict::Admit }
        } else {
            let is_full = all.unvalidated >= UNVALIDATED_MAX
                || own.unvalidated >= UNVALIDATED_PER_ADDRESS_MAX;
            let is_flood = all.retried >= RETRIED_MAX || own.retried >= RETRIED_PER_ADDRESS_MAX;
            match (is_full || is_rate_limited, is_flood) {
                (false, _) => Verdict::Admit,
                (true, false) => Verdict::Retry,
                (true, true) => Verdict::Ignore,
            }
        };
        match verdict {
            Verdict::Admit => {
                for counts in [&mut self.half_open, self.by_address.entry(address).or_default()] {
                    counts.started += 1;
                    *counts.of(is_validated) += 1;
                }
            }
            Verdict::Retry => {
                for counts in [&mut self.half_open, self.by_address.entry(address).or_default()] {
                    counts.retried += 1;
                }
                self.stats.retried += 1;
            }
            Verdict::Ignore => self.stats.ignored += 1,
        }
        verdict
    }
}

impl HandshakeCounts {
    fn of(&mut self, is_validated: bool) -> &mut usize {
        if is_validated { &mut self.validated } else { &mut self.unvalidated }
    }
}

impl Admitted {
    /// Completes the handshake and acquires a connection permit. Logs the reason and returns `None`
    /// if either step fails.
    pub async fn accept(self) -> Option<(Connection, Identity, ConnectionPermit)> {
        let Admitted { incoming, half_open } = self;
        let accepted = quic::accept(incoming).await;
        let gate = Arc::clone(&half_open.gate);
        drop(half_open);
        let (connection, identity) = accepted.inspect_err(|error| gate.on_failed(error)).ok()?;
        let permit = gate.permit_or_close(&connection, identity.to_string())?;
        Some((connection, identity, permit))
    }

    /// Like [`Admitted::accept`], for a peer without an identity, which is counted by its address.
    pub(crate) async fn accept_by_address(self) -> Option<(Connection, ConnectionPermit)> {
        let Admitted { incoming, half_open } = self;
        let accepted = quic::handshake(incoming).await;
        let gate = Arc::clone(&half_open.gate);
        drop(half_open);
        let connection = accepted.inspect_err(|error| gate.on_failed(error)).ok()?;
        let permit = gate.permit_or_close(&connection, connection.remote_address().to_string())?;
        Some((connection, permit))
    }
}

impl Drop for HalfOpen {
    fn drop(&mut self) {
        let mut state = self.gate.state.lock();
        *state.half_open.of(self.is_validated) -= 1;
        if let Some(counts) = state.by_address.get_mut(&self.address) {
            *counts.of(self.is_validated) -= 1;
        }
    }
}

impl Drop for ConnectionPermit {
    fn drop(&mut self) {
        let mut state = self.gate.state.lock();
        state.stats.connections -= 1;
        if let Some(count) = state.by_principal.get_mut(&self.principal) {
            *count -= 1;
            if *count == 0 {
                state.by_principal.remove(&self.principal);
            }
        }
    }
}

/// The TLS alert sent for a certificate that belongs to this cluster but is not allowed on this
/// port (RFC 8446, 6.2). `quic` has already logged that case.
const ACCESS_DENIED: u8 = 49;
/// Maximum concurrent handshakes from unvalidated, possibly spoofed addresses. Each costs about 20
/// kB and 0.5 ms of CPU. Above the limit, senders must validate their address.
const UNVALIDATED_MAX: usize = 16;
/// Maximum concurrent unvalidated handshakes per address. A client or node needs only one.
const UNVALIDATED_PER_ADDRESS_MAX: usize = 4;
/// Maximum concurrent handshakes from validated addresses, about 5 MB in total.
const VALIDATED_MAX: usize = 256;
/// Maximum concurrent handshakes per validated address, which many clients may share.
const VALIDATED_PER_ADDRESS_MAX: usize = 64;
/// Maximum new handshakes per second, about 1/6 of a CPU.
const STARTED_MAX: usize = 400;
/// Maximum new handshakes per second from one address.
const STARTED_PER_ADDRESS_MAX: usize = 200;
/// Maximum Retry packets per second, about 1/12 of a CPU. A Retry needs no memory, but costs one
/// encrypted datagram.
const RETRIED_MAX: usize = 8000;
/// Maximum Retry packets per second to one address.
const RETRIED_PER_ADDRESS_MAX: usize = 2000;

#[cfg(test)]
mod tests;

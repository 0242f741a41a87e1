//! Admission control for a QUIC port, with separate limits for handshakes in progress and for
//! authenticated connections. Permissions are checked elsewhere.
//!
//! At a limit, a connection attempt is ignored or refused, never queued. The remote QUIC stack
//! retransmits an ignored handshake, so a burst of legitimate clients is admitted gradually. Once a
//! few handshakes are in progress, a new sender must first validate its address with a Retry, which
//! costs this node neither memory nor a signature.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use quinn::{Connection, Incoming};

use super::handshakes::Handshakes;
use crate::lock::Mutex;
use crate::pki::Identity;
use crate::proto::client::Door;
use crate::proto::closing::Closing;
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
    /// Handshakes that were dropped at the socket, before reaching the gate.
    unseen: Arc<AtomicU64>,
}

#[derive(Default)]
struct State {
    half_open: Places,
    by_address: BTreeMap<IpAddr, Places>,
    /// Start of the current one-second rate window.
    second: Option<Instant>,
    by_principal: BTreeMap<String, usize>,
    door: Door,
}

/// Handshake counts for one address, or for all addresses.
#[derive(Clone, Copy, Default)]
struct Places {
    /// Handshakes in progress whose source address is not validated.
    unproven: usize,
    proven: usize,
    /// Handshakes admitted in the current second.
    begun: usize,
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
    is_proven: bool,
}

/// The permit for an established QUIC connection, released on drop.
pub struct Place {
    gate: Arc<Gate>,
    principal: String,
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
            unseen: Arc::default(),
        }
    }

    /// Admits a handshake if the limits allow it. Otherwise sends a Retry or ignores it.
    pub fn admit(self: &Arc<Gate>, incoming: Incoming) -> Option<Admitted> {
        let address = place_of(incoming.remote_address().ip());
        let is_proven = incoming.remote_address_validated();
        match self.state.lock().judge(address, is_proven, Instant::now()) {
            Verdict::Admit => {
                let gate = Arc::clone(self);
                Some(Admitted { incoming, half_open: HalfOpen { gate, address, is_proven } })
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

    /// The counter for handshakes dropped before they reach the gate.
    pub(crate) fn unseen(&self) -> &Arc<AtomicU64> {
        &self.unseen
    }

    /// The port's handshake and connection counters.
    pub(crate) fn door(&self) -> Door {
        let state = self.state.lock();
        let half_open = state.half_open.unproven + state.half_open.proven;
        let ignored = state.door.ignored + self.unseen.load(Ordering::Relaxed);
        Door { half_open: half_open as u64, ignored, ..state.door.clone() }
    }

    /// Counts a failed handshake, and logs a warning if this node rejected it.
    fn on_failed(&self, error: &quic::Error) {
        self.handshakes.failed(error);
        match error {
            quic::Error::TimedOut { .. } => self.state.lock().door.timed_out += 1,
            _ => self.state.lock().door.failed += 1,
        }
        let text = format!("handshake failed on the {}: {error}", self.port);
        match error {
            quic::Error::Disconnected {
                disconnect: Disconnect::RefusedHere { alert, .. }, ..
            } if *alert != ACCESS_DENIED => {
                // The sender is unauthenticated, so rate-limit by TLS alert rather than name.
                self.refusals.warn(&format!("alert {alert}"), text);
            }
            _ => tracing::debug!("{text}"),
        }
    }

    /// Acquires a connection permit for this principal, if the limits allow it.
    fn enter(self: &Arc<Gate>, principal: String) -> Option<Place> {
        let mut state = self.state.lock();
        let held = state.by_principal.get(&principal).copied().unwrap_or(0);
        let is_full = state.door.connections >= self.connections_max as u64;
        if is_full || held >= self.per_principal_max {
            state.door.refused += 1;
            return None;
        }
        state.door.connections += 1;
        state.by_principal.insert(principal.clone(), held + 1);
        Some(Place { gate: Arc::clone(self), principal })
    }
}

impl State {
    /// Decides whether to admit a handshake, and updates the counts.
    fn judge(&mut self, address: IpAddr, is_proven: bool, now: Instant) -> Verdict {
        if self.second.is_none_or(|begun| now.duration_since(begun) >= Duration::from_secs(1)) {
            self.second = Some(now);
            (self.half_open.begun, self.half_open.retried) = (0, 0);
            self.by_address.retain(|_, places| {
                (places.begun, places.retried) = (0, 0);
                places.unproven + places.proven > 0
            });
        }
        let all = self.half_open;
        let own = self.by_address.get(&address).copied().unwrap_or_default();
        let is_crowded = all.begun >= BEGUN_MAX || own.begun >= BEGUN_PER_ADDRESS_MAX;
        let verdict = if is_proven {
            let is_full = all.proven >= PROVEN_MAX || own.proven >= PROVEN_PER_ADDRESS_MAX;
            if is_full || is_crowded { Verdict::Ignore } else { Verdict::Admit }
        } else {
            let is_full = all.unproven >= UNPROVEN_MAX || own.unproven >= UNPROVEN_PER_ADDRESS_MAX;
            let is_flood = all.retried >= RETRIED_MAX || own.retried >= RETRIED_PER_ADDRESS_MAX;
            match (is_full || is_crowded, is_flood) {
                (false, _) => Verdict::Admit,
                (true, false) => Verdict::Retry,
                (true, true) => Verdict::Ignore,
            }
        };
        match verdict {
            Verdict::Admit => {
                for places in [&mut self.half_open, self.by_address.entry(address).or_default()] {
                    places.begun += 1;
                    *places.of(is_proven) += 1;
                }
            }
            Verdict::Retry => {
                for places in [&mut self.half_open, self.by_address.entry(address).or_default()] {
                    places.retried += 1;
                }
                self.door.retried += 1;
            }
            Verdict::Ignore => self.door.ignored += 1,
        }
        verdict
    }
}

impl Places {
    fn of(&mut self, is_proven: bool) -> &mut usize {
        if is_proven { &mut self.proven } else { &mut self.unproven }
    }
}

impl Admitted {
    /// Completes the handshake and acquires a connection permit. Logs the reason and returns `None`
    /// if either step fails.
    pub async fn accept(self) -> Option<(Connection, Identity, Place)> {
        let Admitted { incoming, half_open } = self;
        let accepted = quic::accept(incoming).await;
        let gate = Arc::clone(&half_open.gate);
        drop(half_open);
        let (connection, identity) = accepted.inspect_err(|error| gate.on_failed(error)).ok()?;
        let place = gate.enter(identity.to_string());
        if place.is_none() {
            let reason = format!("too many connections from {identity} or in total");
            connection.close(Closing::TooManyConnections.into(), reason.as_bytes());
            gate.refusals
                .warn(&reason, format!("connection refused on the {}: {reason}", gate.port));
        }
        place.map(|place| (connection, identity, place))
    }
}

impl Drop for HalfOpen {
    fn drop(&mut self) {
        let mut state = self.gate.state.lock();
        *state.half_open.of(self.is_proven) -= 1;
        if let Some(places) = state.by_address.get_mut(&self.address) {
            *places.of(self.is_proven) -= 1;
        }
    }
}

impl Drop for Place {
    fn drop(&mut self) {
        let mut state = self.gate.state.lock();
        state.door.connections -= 1;
        if let Some(held) = state.by_principal.get_mut(&self.principal) {
            *held -= 1;
            if *held == 0 {
                state.by_principal.remove(&self.principal);
            }
        }
    }
}

/// The address under which handshakes are counted. IPv6 addresses are grouped by /64 prefix,
/// because one host typically controls the whole prefix.
fn place_of(address: IpAddr) -> IpAddr {
    match address.to_canonical() {
        IpAddr::V6(address) => {
            let mut octets = address.octets();
            octets[8..].fill(0);
            octets.into()
        }
        address @ IpAddr::V4(_) => address,
    }
}

/// The TLS alert sent for a certificate that belongs to this cluster but is not allowed on this
/// port (RFC 8446, 6.2). `quic` has already logged that case.
const ACCESS_DENIED: u8 = 49;
/// Maximum concurrent handshakes from unvalidated, possibly spoofed addresses. Each costs about 20
/// kB and 0.5 ms of CPU. Above the limit, senders must validate their address.
const UNPROVEN_MAX: usize = 16;
/// Maximum concurrent unvalidated handshakes per address. A client or node dials only once.
const UNPROVEN_PER_ADDRESS_MAX: usize = 4;
/// Maximum concurrent handshakes from validated addresses, about 5 MB in total.
const PROVEN_MAX: usize = 256;
/// Maximum concurrent handshakes per validated address, which many clients may share.
const PROVEN_PER_ADDRESS_MAX: usize = 64;
/// Maximum new handshakes per second, about 1/6 of a CPU.
const BEGUN_MAX: usize = 400;
/// Maximum new handshakes per second from one address.
const BEGUN_PER_ADDRESS_MAX: usize = 200;
/// Maximum Retry packets per second, about 1/12 of a CPU. A Retry needs no memory, but costs one
/// encrypted datagram.
const RETRIED_MAX: usize = 8000;
/// Maximum Retry packets per second to one address.
const RETRIED_PER_ADDRESS_MAX: usize = 2000;

#[cfg(test)]
mod tests;

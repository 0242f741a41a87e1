//! Connection limits for the TCP listeners: the HTTP port and the etcd port. For QUIC, see `gate`.
//!
//! At the limit, the connection that has been idle the longest is evicted, so clients that hold
//! idle connections cannot lock out a health probe.

use std::sync::{Arc, OnceLock};

use tokio::sync::Notify;
use tokio::time::Instant;

use super::budget::Account;
use crate::lock::Mutex;

/// Limits the number of connections on one TCP port.
pub struct Places {
    taken: Mutex<Vec<Arc<State>>>,
    max: usize,
}

/// The permit for one TCP connection, released on drop.
pub struct Place {
    places: Arc<Places>,
    state: Arc<State>,
}

struct State {
    asked: Mutex<Asked>,
    leaves: Notify,
    /// The client's account, once it has presented a certificate.
    account: OnceLock<Arc<Account>>,
}

struct Asked {
    /// Number of requests in progress.
    open: usize,
    /// When the connection last became idle.
    since: Instant,
}

/// Guard that marks a request as in progress until dropped.
pub struct Busy(Arc<State>);

impl Places {
    /// The limiter for the HTTP port.
    pub fn of_http() -> Arc<Places> {
        Places::new(HTTP_MAX)
    }

    /// The limiter for the etcd port.
    pub fn of_etcd() -> Arc<Places> {
        Places::new(ETCD_MAX)
    }

    fn new(max: usize) -> Arc<Places> {
        Arc::new(Places { taken: Mutex::default(), max })
    }

    /// Acquires a permit for a new connection. Returns `None` at the limit if none can be evicted.
    pub fn take(self: &Arc<Places>) -> Option<Place> {
        let mut taken = self.taken.lock();
        if taken.len() >= self.max && !end_longest_idle(&mut taken, |_| true) {
            return None;
        }
        let asked = Mutex::new(Asked { open: 0, since: Instant::now() });
        let state = Arc::new(State { asked, leaves: Notify::new(), account: OnceLock::new() });
        taken.push(Arc::clone(&state));
        Some(Place { places: Arc::clone(self), state })
    }
}

impl Place {
    /// Marks the connection as busy with a request.
    pub fn ask(&self) -> Busy {
        self.state.asked.lock().open += 1;
        Busy(Arc::clone(&self.state))
    }

    /// Assigns the connection to a client. If the client is at its limit, evicts its longest idle
    /// connection. Returns false if none is idle.
    #[must_use]
    pub fn belongs_to(&self, account: &Arc<Account>) -> bool {
        // A connection has only one certificate, so the account never changes.
        let _ = self.state.account.set(Arc::clone(account));
        account.connections() < ETCD_PER_PRINCIPAL_MAX || self.replace_idle()
    }

    /// Evicts the same client's longest idle connection, other than this one. Returns whether there
    /// was one.
    fn replace_idle(&self) -> bool {
        let _busy = self.ask();
        let own = self.state.account.get();
        let is_own = |other: &State| {
            own.zip(other.account.get()).is_some_and(|(own, other)| Arc::ptr_eq(own, other))
        };
        end_longest_idle(&mut self.places.taken.lock(), is_own)
    }

    /// Completes when this connection is evicted.
    pub async fn over(&self) {
        self.state.leaves.notified().await;
    }
}

impl Drop for Place {
    fn drop(&mut self) {
        self.places.taken.lock().retain(|state| !Arc::ptr_eq(state, &self.state));
    }
}

impl Drop for Busy {
    fn drop(&mut self) {
        let mut asked = self.0.asked.lock();
        asked.open -= 1;
        if asked.open == 0 {
            asked.since = Instant::now();
        }
    }
}

/// Evicts the longest idle connection that matches the predicate. Returns whether there was one.
fn end_longest_idle(taken: &mut Vec<Arc<State>>, may_end: impl Fn(&State) -> bool) -> bool {
    let idle = taken.iter().enumerate().filter_map(|(place, state)| {
        let asked = state.asked.lock();
        (asked.open == 0 && may_end(state)).then_some((asked.since, place))
    });
    let Some((_, longest)) = idle.min() else { return false };
    taken.swap_remove(longest).leaves.notify_one();
    true
}

/// Maximum connections on the HTTP port. A browser opens up to six per page.
const HTTP_MAX: usize = 64;
/// Maximum connections on the etcd port.
const ETCD_MAX: usize = super::ports::CLIENTS_MAX;
/// Maximum connections per etcd client, so that a client that leaks connections leaves some for
/// others. Three Kubernetes API servers may open 1,000 each.
const ETCD_PER_PRINCIPAL_MAX: usize = ETCD_MAX / 8 * 7;

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use tokio::time::timeout;

    use super::*;
    use crate::server::limits::budget::Accounts;

    #[tokio::test]
    async fn the_longest_idle_connection_makes_room_and_a_busy_one_stays() {
        let places = Places::of_http();
        let held: Vec<Place> = (0..HTTP_MAX).map(|_| places.take().unwrap()).collect();
        let mut busy: Vec<Busy> = held.iter().map(Place::ask).collect();
        // One connection has two concurrent requests.
        let second = held[9].ask();
        assert!(places.take().is_none());
        drop(second);
        assert!(places.take().is_none());
        busy.remove(7);
        busy.remove(3);
        let newcomer = places.take().unwrap();
        held[7].over().await;
        assert!(timeout(Duration::ZERO, held[3].over()).await.is_err());
        drop((held, newcomer));
        assert!(places.taken.lock().is_empty());
    }

    #[tokio::test]
    async fn a_client_replaces_no_connection_of_another() {
        let (places, accounts) = (Places::of_etcd(), Accounts::new());
        let (ann, bob) = (accounts.of("ann"), accounts.of("bob"));
        let [own, other, newcomer] = [&ann, &bob, &ann].map(|account| {
            let place = places.take().unwrap();
            assert!(place.belongs_to(account));
            place
        });
        assert!(newcomer.replace_idle());
        own.over().await;
        assert!(!newcomer.replace_idle());
        assert!(timeout(Duration::ZERO, other.over()).await.is_err());
    }
}

//! Resolves `HOST:PORT` and dials all its addresses, using the first that responds.
//!
//! Attempts alternate between IPv6 and IPv4 and run concurrently (Happy Eyeballs, RFC 8305, 4 and
//! 5), so a dead address costs 250 ms rather than a timeout. Addresses that the socket cannot send
//! to are skipped. The caller must apply the overall timeout.

use std::io;
use std::net::{SocketAddr, ToSocketAddrs};
use std::pin::{Pin, pin};
use std::thread;
use std::time::Duration;

use quinn::{Connection, Endpoint};
use tokio::sync::{Notify, Semaphore, oneshot};
use tokio::time::timeout;

use super::{Error, PortKind, dial};
use crate::pki::Credentials;
use crate::proto::address::check_resolved;

/// The delay between starting two attempts, unless the earlier one fails first (RFC 8305, 8).
const STAGGER: Duration = Duration::from_millis(250);
/// The maximum number of addresses tried per host name.
const ADDRESSES_MAX: usize = 16;
/// The maximum number of concurrent DNS lookups, each of which uses a thread.
const LOOKUPS_MAX: usize = 64;
static LOOKUPS: Semaphore = Semaphore::const_new(LOOKUPS_MAX);

/// Dials a node at each of `addresses`, in order of preference. Returns the first connection and
/// the address that succeeded.
///
/// # Errors
/// The combined errors of all addresses.
pub async fn dial_anywhere(
    endpoint: &Endpoint,
    addresses: &[String],
    node_name: &str,
    credentials: &Credentials,
    kind: PortKind,
) -> Result<(Connection, String), Error> {
    let dialled = race(addresses, |address| async move {
        let found = resolve(endpoint, address).await.map_err(|error| vec![error])?;
        let dial = |&addr: &SocketAddr| dial(endpoint, addr, node_name, credentials, kind);
        race(&found, dial).await.map(|connection| (connection, address.clone()))
    });
    dialled.await.map_err(|errors| Error::combine(errors.into_iter().flatten().collect()))
}

/// Resolves `HOST:PORT` to a non-empty list of addresses that the endpoint can send to, in the
/// order in which to try them.
///
/// # Errors
/// [`Error::Unresolved`] if the name has no usable address, [`Error::OtherFamily`] if the endpoint
/// cannot send to any of its addresses.
pub async fn resolve(endpoint: &Endpoint, address: &str) -> Result<Vec<SocketAddr>, Error> {
    let failed = |source| Error::Unresolved { address: address.to_owned(), source };
    let mut found = lookup(address).await.map_err(failed)?;
    found.retain(|addr| check_resolved(*addr).is_ok());
    let Some(&first) = found.first() else {
        return Err(failed(io::Error::other("it has no address that can be dialed")));
    };
    let local = endpoint.local_addr().map_err(failed)?;
    found.retain(|addr| can_send(local, *addr));
    if found.is_empty() {
        return Err(Error::OtherFamily { addr: first, local });
    }
    let mut ordered = interleave(found);
    ordered.truncate(ADDRESSES_MAX);
    Ok(ordered)
}

/// Whether `host:port` resolves only to this machine's network interfaces, other than loopback.
pub(crate) async fn is_own_interface(address: &str) -> bool {
    let found = lookup(address).await.unwrap_or_default();
    for addr in &found {
        let source = super::endpoint::connected_socket(*addr).await.and_then(|it| it.local_addr());
        if addr.ip().is_loopback() || !source.is_ok_and(|source| source.ip() == addr.ip()) {
            return false;
        }
    }
    !found.is_empty()
}

/// Starts a staggered attempt for each candidate. Returns the first success, and cancels the other
/// attempts.
///
/// # Errors
/// The errors of all attempts, in the order of the candidates.
pub fn race<'a, P, T, E, F>(
    candidates: &'a [P],
    attempt: impl Fn(&'a P) -> F + Copy + Send + Sync + 'a,
) -> Pin<Box<dyn Future<Output = Result<T, Vec<E>>> + Send + 'a>>
where
    P: Sync,
    T: Send + 'a,
    E: Send + 'a,
    F: Future<Output = Result<T, E>> + Send + 'a,
{
    Box::pin(async move {
        let Some((first, later)) = candidates.split_first() else { return Err(Vec::new()) };
        let has_failed = Notify::new();
        let mut own = pin!(async { attempt(first).await.inspect_err(|_| has_failed.notify_one()) });
        let mut others = pin!(async {
            if !later.is_empty() {
                // Start the next attempt after the delay, or as soon as this one fails.
                let _ = timeout(STAGGER, has_failed.notified()).await;
            }
            race(later, attempt).await
        });
        let (own, others) = tokio::select! {
            won = &mut own => match won {
                Ok(won) => return Ok(won),
                Err(error) => (error, others.await),
            },
            won = &mut others => match won {
                Ok(won) => return Ok(won),
                Err(errors) => match own.await {
                    Ok(won) => return Ok(won),
                    Err(error) => (error, Err(errors)),
                },
            },
        };
        others.map_err(|errors| std::iter::once(own).chain(errors).collect())
    })
}

/// Runs the system resolver on a detached thread, because a hung lookup cannot be canceled and must
/// not keep the process from exiting.
async fn lookup(address: &str) -> io::Result<Vec<SocketAddr>> {
    if let Ok(address) = address.parse() {
        return Ok(vec![address]);
    }
    let permit = LOOKUPS.acquire().await.map_err(io::Error::other)?;
    let (sender, receiver) = oneshot::channel();
    let address = address.to_owned();
    thread::Builder::new().name("lookup".to_owned()).spawn(move || {
        let _permit = permit;
        // The caller may have canceled the lookup.
        let _ = sender.send(system_lookup(&address));
    })?;
    receiver.await.map_err(io::Error::other)?
}

fn system_lookup(address: &str) -> io::Result<Vec<SocketAddr>> {
    #[cfg(test)]
    if let Some(found) = super::tests::resolve::lookup(address) {
        return Ok(found);
    }
    address.to_socket_addrs().map(Iterator::collect)
}

/// Whether a socket at `local` can send to `addr`: the address families must match, unless the
/// socket is dual-stack (`[::]`).
pub fn can_send(local: SocketAddr, addr: SocketAddr) -> bool {
    let local = local.ip().to_canonical();
    let addr = addr.ip().to_canonical();
    local.is_ipv4() == addr.is_ipv4() || local.is_ipv6() && local.is_unspecified()
}

/// Interleaves IPv6 and IPv4 addresses, starting with the first address's family (RFC 8305, 4).
fn interleave(found: Vec<SocketAddr>) -> Vec<SocketAddr> {
    let is_first = found.first().is_some_and(SocketAddr::is_ipv6);
    let (one, other): (Vec<_>, Vec<_>) =
        found.into_iter().partition(|addr| addr.is_ipv6() == is_first);
    let count = one.len().max(other.len());
    (0..count).flat_map(|i| [one.get(i), other.get(i)]).flatten().copied().collect()
}

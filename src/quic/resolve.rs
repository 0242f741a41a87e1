//! Resolves `HOST:PORT` and dials all its addresses, using the first that responds.
//!
//! Attempts alternate between IPv6 and IPv4 and run concurrently (Happy Eyeballs, RFC 8305, 4 and
//! 5), so a dead address costs 250 ms rather than a timeout. Addresses that the socket cannot send
//! to are skipped. The caller must apply the overall timeout.

use std::io;
use std::net::SocketAddr;

use quinn::{Connection, Endpoint};

use super::network::{ANY_SOURCE, connected_socket};
use super::{Error, PortKind, dial, lookup, race};
use crate::pki::Credentials;
use crate::proto::address::check_resolved;

/// The maximum number of addresses tried per host name.
const ADDRESSES_MAX: usize = 16;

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
        let source = connected_socket(ANY_SOURCE, *addr).and_then(|it| it.local_addr());
        if addr.ip().is_loopback() || !source.is_ok_and(|source| source.ip() == addr.ip()) {
            return false;
        }
    }
    !found.is_empty()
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

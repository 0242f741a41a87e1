//! Looks up host names, and keeps their last addresses for DNS outages (as in RFC 8767).
//!
//! Every lookup queries the system resolver, so a changed record takes effect. The last addresses
//! are used only if the query fails or is slow. A query outlives its callers, so a caller whose
//! timeout is shorter than the resolver's delay succeeds when it retries.

use std::collections::BTreeMap;
use std::io;
use std::net::{SocketAddr, ToSocketAddrs};
use std::sync::Arc;
use std::thread;
use std::time::{Duration, Instant};

use tokio::net::TcpStream;
use tokio::sync::{Semaphore, watch};
use tokio::time::timeout;

use super::race::race;
use crate::lock::Mutex;
use crate::proto::address::check_resolved;

/// The names that this process has looked up, by `HOST:PORT`.
static NAMES: Mutex<BTreeMap<String, Name>> = Mutex::new(BTreeMap::new());
static THREADS: Semaphore = Semaphore::const_new(THREADS_MAX);

#[derive(Default)]
struct Name {
    /// The last response that had a usable address.
    addresses: Option<Vec<SocketAddr>>,
    /// When the query for `addresses` started.
    resolved_at: Option<Instant>,
    is_failing: bool,
    last_query: Option<Query>,
}

/// One call of the system resolver, which concurrent lookups share.
#[derive(Clone)]
struct Query {
    started: Instant,
    response: watch::Receiver<Option<Response>>,
}

type Response = Result<Vec<SocketAddr>, Arc<io::Error>>;

/// Returns the addresses of `HOST:PORT`. The caller must apply a timeout.
pub(crate) async fn lookup(address: &str) -> io::Result<Vec<SocketAddr>> {
    if let Ok(address) = address.parse() {
        return Ok(vec![address]);
    }
    let last_addresses = || NAMES.lock().get(address)?.addresses.clone();
    let response = async {
        let Query { started, mut response } = join_or_start_query(address)?;
        let limit = match last_addresses() {
            Some(_) => RESPONSE_TIMEOUT.saturating_sub(started.elapsed()),
            None => Duration::MAX,
        };
        let response = timeout(limit, response.wait_for(Option::is_some)).await?;
        let response = response.map_err(io::Error::other)?.clone().expect("it was awaited");
        response.map_err(|error| io::Error::new(error.kind(), error))
    };
    let response = response.await;
    last_addresses().map_or(response, Ok)
}

/// Opens a TCP connection to `HOST:PORT`. The caller must apply a timeout.
pub(crate) async fn connect_tcp(address: &str) -> io::Result<TcpStream> {
    let connect = || async {
        let found = lookup(address).await?;
        let connected = race(&found, |&addr| TcpStream::connect(addr)).await;
        connected.map_err(|mut errors| errors.pop().unwrap_or(io::ErrorKind::NotFound.into()))
    };
    let mut limit = CONNECT_TIMEOUT_MIN;
    loop {
        // The record may have changed, and the former address may never respond.
        match timeout(limit, connect()).await {
            Ok(connected) => return connected,
            Err(_) => limit *= 2,
        }
    }
}

fn join_or_start_query(address: &str) -> io::Result<Query> {
    let mut names = NAMES.lock();
    if names.len() >= NAMES_MAX && !names.contains_key(address) {
        let oldest = names.iter().min_by_key(|(_, name)| name.resolved_at);
        let oldest = oldest.map(|(address, _)| address.clone()).unwrap_or_default();
        names.remove(&oldest);
    }
    let name = names.entry(address.to_owned()).or_default();
    if let Some(query) = &name.last_query
        && query.response.borrow().is_none()
        && query.started.elapsed() < REPEAT_AFTER
    {
        return Ok(query.clone());
    }
    Ok(name.last_query.insert(start_query(address.to_owned())?).clone())
}

/// Runs the system resolver on a detached thread, because a hung query cannot be canceled and must
/// not keep the process from exiting.
fn start_query(address: String) -> io::Result<Query> {
    let permit = THREADS.try_acquire();
    let permit = permit.map_err(|_| io::Error::other("too many DNS queries are pending"))?;
    let (sender, response) = watch::channel(None);
    let started = Instant::now();
    thread::Builder::new().name("lookup".to_owned()).spawn(move || {
        let _permit = permit;
        let response = system_lookup(&address).map_err(Arc::new);
        record(&address, started, &response);
        sender.send_replace(Some(response));
    })?;
    Ok(Query { started, response })
}

/// Records the response to a query, unless a later query has succeeded.
fn record(address: &str, started: Instant, response: &Response) {
    let mut names = NAMES.lock();
    let name = names.get_mut(address).filter(|name| name.resolved_at <= Some(started));
    let Some(name) = name else { return };
    match response {
        Ok(found) if found.iter().any(|addr| check_resolved(*addr).is_ok()) => {
            name.addresses = Some(found.clone());
            name.resolved_at = Some(started);
            name.is_failing = false;
        }
        _ if name.addresses.is_some() && !name.is_failing => {
            name.is_failing = true;
            drop(names);
            tracing::warn!("cannot resolve {address}: using its last known IP addresses");
        }
        _ => {}
    }
}

fn system_lookup(address: &str) -> io::Result<Vec<SocketAddr>> {
    #[cfg(all(test, feature = "server"))]
    if let Some(found) = super::tests::dns::lookup(address) {
        return found;
    }
    address.to_socket_addrs().map(Iterator::collect)
}

/// How long a query may take before the last addresses are used.
const RESPONSE_TIMEOUT: Duration = Duration::from_millis(200);
/// The age at which a pending query is repeated, because the resolver may have recovered.
const REPEAT_AFTER: Duration = Duration::from_secs(5);
const CONNECT_TIMEOUT_MIN: Duration = Duration::from_secs(4);
/// The maximum number of pending queries. Further queries fail.
const THREADS_MAX: usize = 64;
/// At this limit, a name without addresses is evicted, or else the one with the oldest addresses.
const NAMES_MAX: usize = 1024;

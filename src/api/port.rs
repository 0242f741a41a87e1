//! The TCP listeners that a frontend serves on dedicated threads.
//!
//! [`Port::bind`] binds the port, and [`Port::serve`] passes each accepted connection to the
//! frontend. TLS is handled separately, in `tls`.
//!
//! Each connection holds a permit ([`TcpPermit`]), and is closed when it is evicted to admit
//! another connection.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use socket2::{SockRef, TcpKeepalive};
use tokio::net::{TcpListener, TcpStream};
use tokio::runtime::{Builder, Runtime};
use tokio::time::sleep;

use crate::proto::address::explain_bind;
use crate::server::{EtcdPort, EtcdUrl, TcpPermit};
use crate::task;

/// The bound TCP listeners of one frontend, which may not be served yet.
pub(super) struct Port {
    /// Each listener, and whether its clients use TLS.
    listeners: Vec<(std::net::TcpListener, bool)>,
    /// A description of the port's clients, for log and error messages.
    clients: &'static str,
}

/// A handle that keeps a port served until it is dropped.
pub(super) struct PortGuard(Option<Runtime>);

impl Port {
    /// Binds one address.
    ///
    /// # Errors
    /// If the address cannot be bound, for example because it is in use.
    pub(super) fn bind(
        address: SocketAddr,
        is_tls: bool,
        clients: &'static str,
    ) -> io::Result<Port> {
        Ok(Port { listeners: vec![(listen(address, clients)?, is_tls)], clients })
    }

    /// Binds listeners of the etcd port; `None` if there are none.
    ///
    /// # Errors
    /// If an address cannot be resolved or bound.
    pub(super) fn bind_urls(
        urls: &[EtcdUrl],
        etcd: &EtcdPort,
        clients: &'static str,
    ) -> io::Result<Option<Port>> {
        let mut bound = Vec::new();
        let mut listeners = Vec::new();
        for url in urls {
            let (address, is_tls) = (url.resolve()?, etcd.is_tls(url));
            // A list may contain both a host name and its IP address.
            if !bound.contains(&(address, is_tls)) {
                bound.push((address, is_tls));
                listeners.push((listen(address, clients)?, is_tls));
            }
        }
        Ok((!listeners.is_empty()).then_some(Port { listeners, clients }))
    }

    /// Runs `handler` for each connection, until it finishes or the connection is evicted. Its last
    /// argument says whether the listener uses TLS. A connection for which `acquire` returns no
    /// permit is closed immediately.
    ///
    /// # Errors
    /// If the worker threads cannot be started.
    pub(super) fn serve<F: Future<Output = io::Result<()>> + Send + 'static>(
        &self,
        name: &str,
        threads: usize,
        acquire: impl Fn() -> Option<TcpPermit> + Clone + Send + 'static,
        handler: impl Fn(TcpStream, Arc<TcpPermit>, bool) -> F + Clone + Send + 'static,
    ) -> io::Result<PortGuard> {
        let runtime = Builder::new_multi_thread()
            .worker_threads(threads)
            .thread_name(name)
            .enable_all()
            .build()?;
        for &(ref listener, is_tls) in &self.listeners {
            let _context = runtime.enter();
            let listener = TcpListener::from_std(listener.try_clone()?)?;
            let handler = handler.clone();
            let handler = move |stream, permit| handler(stream, permit, is_tls);
            runtime.spawn(accept(listener, self.clients, acquire.clone(), handler));
        }
        Ok(PortGuard(Some(runtime)))
    }
}

fn listen(address: SocketAddr, clients: &str) -> io::Result<std::net::TcpListener> {
    let listener = std::net::TcpListener::bind(address).map_err(|error| {
        let reason = match error.kind() {
            io::ErrorKind::AddrInUse => format!(
                "TCP address {address} is in use: stop the other process or choose another address"
            ),
            _ => format!("cannot listen for {clients} on {address}: {}", explain_bind(&error)),
        };
        io::Error::new(error.kind(), reason)
    })?;
    listener.set_nonblocking(true)?;
    Ok(listener)
}

/// Accepts the connections of one listener.
async fn accept<F: Future<Output = io::Result<()>> + Send + 'static>(
    listener: TcpListener,
    clients: &'static str,
    acquire: impl Fn() -> Option<TcpPermit>,
    handler: impl Fn(TcpStream, Arc<TcpPermit>) -> F,
) {
    loop {
        let stream = match listener.accept().await {
            Ok((stream, _)) => stream,
            Err(error) => {
                tracing::debug!("cannot accept a connection for {clients}: {error}");
                // The process may have run out of file descriptors.
                sleep(ACCEPT_BACKOFF).await;
                continue;
            }
        };
        let Some(permit) = acquire().map(Arc::new) else { continue };
        // Without TCP keep-alive, an HTTP/1 watch whose client has vanished would hold its
        // connection permit forever.
        let _ = SockRef::from(&stream).set_tcp_keepalive(&KEEPALIVE);
        let served = handler(stream, Arc::clone(&permit));
        task::spawn(async move {
            let served = tokio::select! {
                served = served => served,
                // Evict during TLS handshakes too, to bound how many are pending.
                () = permit.evicted() => Ok(()),
            };
            if let Err(error) = served {
                // Debug level only, because unclean disconnects are common.
                tracing::debug!("a connection for {clients} was closed: {error}");
            }
        });
    }
}

impl Drop for PortGuard {
    fn drop(&mut self) {
        if let Some(runtime) = self.0.take() {
            // Do not wait for open requests: the node will never respond to them.
            runtime.shutdown_background();
        }
    }
}

/// The TCP keep-alive settings for idle connections, as in etcd.
const KEEPALIVE: TcpKeepalive =
    TcpKeepalive::new().with_time(KEEPALIVE_INTERVAL).with_interval(KEEPALIVE_INTERVAL);
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(30);
/// The delay after a failed `accept`.
const ACCEPT_BACKOFF: Duration = Duration::from_millis(50);

//! The TCP and Unix socket listeners that a frontend serves on dedicated threads.
//!
//! [`Port::bind`] binds the port, and [`Port::serve`] passes each accepted connection to the
//! frontend. TLS is handled separately, in `tls`.
//!
//! Each connection holds a permit ([`TcpPermit`]), and is closed when it is evicted to admit
//! another connection.

mod listener;

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use tokio::net::TcpStream;
use tokio::time::{sleep, timeout};

use self::listener::{Address, Incoming, Listener};
use crate::server::{EtcdPort, EtcdUrl, TcpLimiter, TcpPermit};
use crate::task::{self, Workers};

/// The bound listeners of one frontend, which may not be served yet.
pub(super) struct Port {
    listeners: Vec<(Listener, Schemes)>,
    /// A description of the port's clients, for log and error messages.
    clients: &'static str,
}

/// Whether the clients of a listener use TLS.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Schemes {
    Only {
        is_tls: bool,
    },
    /// The address is listed with and without TLS, so the first byte of a connection decides.
    Both,
}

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
        let listener = Listener::bind(&Address::Tcp(address), clients)?;
        Ok(Port { listeners: vec![(listener, Schemes::Only { is_tls })], clients })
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
        let mut addresses = Vec::new();
        for url in urls {
            let (address, schemes) =
                (Address::of(url)?, Schemes::Only { is_tls: etcd.is_tls(url) });
            // A list may contain both a host name and its IP address.
            match addresses.iter_mut().find(|(known, _)| *known == address) {
                Some((_, known)) if *known != schemes => *known = Schemes::Both,
                Some(_) => {}
                None => addresses.push((address, schemes)),
            }
        }
        let bind = |(address, schemes)| Ok((Listener::bind(&address, clients)?, schemes));
        let listeners = addresses.into_iter().map(bind).collect::<io::Result<Vec<_>>>()?;
        Ok((!listeners.is_empty()).then_some(Port { listeners, clients }))
    }

    /// Runs `handler` for each connection, until it finishes or the connection is evicted. Its last
    /// argument says whether the client uses TLS. The port is served until its threads are dropped.
    ///
    /// # Errors
    /// If the worker threads cannot be started.
    pub(super) fn serve<F: Future<Output = io::Result<()>> + Send + 'static>(
        &self,
        name: &str,
        threads: usize,
        limiter: &Arc<TcpLimiter>,
        handler: impl Fn(TcpStream, Arc<TcpPermit>, bool) -> F + Clone + Send + 'static,
    ) -> io::Result<Workers> {
        let workers = Workers::start(name, threads)?;
        let runtime = workers.handle();
        runtime.spawn(Arc::clone(limiter).reclaim_memory());
        for &(ref listener, schemes) in &self.listeners {
            let _context = runtime.enter();
            let listener = listener.incoming()?;
            let handler = handler.clone();
            let handler = move |stream, permit| {
                let handler = handler.clone();
                async move {
                    let is_tls = schemes.is_tls(&stream).await?;
                    handler(stream, permit, is_tls).await
                }
            };
            runtime.spawn(accept(listener, self.clients, Arc::clone(limiter), handler));
        }
        Ok(workers)
    }

    /// Keeps the port, and thus the files of its Unix sockets, for as long as it is served.
    pub(super) fn keep_on(self, workers: &Workers) {
        workers.handle().spawn(async move {
            let _port = self;
            std::future::pending::<()>().await;
        });
    }
}

impl Schemes {
    async fn is_tls(self, stream: &TcpStream) -> io::Result<bool> {
        if let Schemes::Only { is_tls } = self {
            return Ok(is_tls);
        }
        let mut first = [0];
        timeout(FIRST_BYTE_TIMEOUT, stream.peek(&mut first)).await??;
        Ok(first == [TLS_HANDSHAKE])
    }
}

/// The client's address, in IPv4 form if it has one; `None` on a Unix socket.
pub(super) fn client_address(stream: &TcpStream) -> Option<SocketAddr> {
    stream.peer_addr().ok().map(|address| (address.ip().to_canonical(), address.port()).into())
}

/// Accepts the connections of one listener.
async fn accept<F: Future<Output = io::Result<()>> + Send + 'static>(
    listener: Incoming,
    clients: &'static str,
    limiter: Arc<TcpLimiter>,
    handler: impl Fn(TcpStream, Arc<TcpPermit>) -> F,
) {
    loop {
        let stream = match listener.accept().await {
            Ok(stream) => stream,
            Err(error) => {
                tracing::debug!("cannot accept a connection for {clients}: {error}");
                // The process may have run out of file descriptors.
                sleep(ACCEPT_BACKOFF).await;
                continue;
            }
        };
        let permit = Arc::new(limiter.acquire().await);
        permit.limit_buffers(&stream);
        // Boxed, because the task would otherwise have space for two copies of the future.
        let served = Box::pin(handler(stream, Arc::clone(&permit)));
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

/// The content type of the record that starts a TLS connection (RFC 8446, 5.1).
const TLS_HANDSHAKE: u8 = 22;
const FIRST_BYTE_TIMEOUT: Duration = Duration::from_secs(10);
/// The delay after a failed `accept`.
const ACCEPT_BACKOFF: Duration = Duration::from_millis(50);

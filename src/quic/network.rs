//! The sockets that an endpoint uses besides its own UDP socket: TCP connections, and UDP sockets
//! for probes. The transport model replaces them.

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::pin::Pin;
use std::task::{Context, Poll};

use socket2::SockRef;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::{TcpSocket, TcpStream, UdpSocket};

use crate::task::Boxed;

pub(crate) trait Network: Send + Sync {
    /// Opens a UDP socket on a new port of `source`, which may be unspecified, for `addr` only.
    fn probe_socket(&self, source: IpAddr, addr: SocketAddr) -> io::Result<Box<dyn ProbeSocket>>;

    /// Opens a TCP connection from the IP address of `local`.
    fn connect(&self, local: SocketAddr, addr: SocketAddr) -> Boxed<'_, io::Result<BoxedStream>>;

    #[cfg(feature = "server")]
    fn listen(&self, local: SocketAddr) -> io::Result<Box<dyn Listener>>;
}

/// A connected UDP socket, which also reports ICMP errors.
pub(crate) trait ProbeSocket: Send + Sync {
    /// Fails with `WouldBlock` while two earlier probes have yet to leave this machine.
    fn send(&self, datagram: &[u8]) -> io::Result<()>;

    /// Waits for a datagram, and discards it.
    fn receive(&self) -> Boxed<'_, io::Result<()>>;
}

#[cfg(feature = "server")]
pub(crate) trait Listener: Send + Sync {
    /// Returns the next connection, and its remote address. Cancel safe.
    fn accept(&self) -> Boxed<'_, io::Result<(BoxedStream, IpAddr)>>;
}

pub(crate) type BoxedStream = Box<dyn Stream>;

/// A TCP connection.
pub(crate) trait Stream: AsyncRead + AsyncWrite + Send + Unpin {
    /// Waits for the next byte without consuming it. Returns 0 at the end of the stream.
    #[cfg(feature = "server")]
    fn peek(&mut self) -> Boxed<'_, io::Result<u8>>;

    /// Prepares an accepted connection for a tunnel, and returns its local address.
    #[cfg(feature = "server")]
    fn configure(&self) -> io::Result<IpAddr>;

    /// Releases an accepted connection that carries another protocol.
    #[cfg(feature = "server")]
    fn into_std(self: Box<Self>) -> io::Result<std::net::TcpStream>;
}

/// The network of the operating system.
pub(crate) struct OsNetwork;

impl Network for OsNetwork {
    fn probe_socket(&self, source: IpAddr, addr: SocketAddr) -> io::Result<Box<dyn ProbeSocket>> {
        let socket = connected_socket(source, addr)?;
        // Linux rounds the size up to its minimum, which holds two probes.
        #[cfg(target_os = "linux")]
        SockRef::from(&socket).set_send_buffer_size(1)?;
        socket.set_nonblocking(true)?;
        Ok(Box::new(UdpSocket::from_std(socket)?))
    }

    fn connect(&self, local: SocketAddr, addr: SocketAddr) -> Boxed<'_, io::Result<BoxedStream>> {
        Box::pin(async move { Ok(Box::new(OsStream(connect(local, addr).await?)) as _) })
    }

    #[cfg(feature = "server")]
    fn listen(&self, local: SocketAddr) -> io::Result<Box<dyn Listener>> {
        Ok(Box::new(listen(local)?))
    }
}

/// The unsent bytes of a TCP connection at or above which the kernel accepts no further write.
#[cfg(target_os = "linux")]
pub(crate) const UNSENT_BYTES_MAX: u32 = 16 << 10;

/// Connects from the IP address of `local`, which a peer may compare with the certificate.
pub(crate) async fn connect(local: SocketAddr, addr: SocketAddr) -> io::Result<TcpStream> {
    let (mut local, addr) = (canonical(local), canonical(addr));
    let socket = if addr.is_ipv4() { TcpSocket::new_v4() } else { TcpSocket::new_v6() }?;
    // Otherwise the ephemeral port could not become a listener's port during TIME_WAIT.
    socket.set_reuseaddr(true)?;
    if !local.ip().is_unspecified() {
        local.set_port(0);
        socket.bind(local)?;
    }
    let stream = socket.connect(addr).await?;
    // A socket that dials a closed local port from that same port connects to itself.
    if stream.local_addr()? == addr {
        return Err(io::ErrorKind::ConnectionRefused.into());
    }
    configure(&stream)?;
    Ok(stream)
}

/// Binds a listener. One on `[::]` also accepts IPv4, like the UDP socket.
#[cfg(feature = "server")]
pub(crate) fn listen(addr: SocketAddr) -> io::Result<tokio::net::TcpListener> {
    const BACKLOG: u32 = 512;
    let socket = if addr.is_ipv4() { TcpSocket::new_v4() } else { TcpSocket::new_v6() }?;
    if addr.is_ipv6() {
        socket2::SockRef::from(&socket).set_only_v6(false)?;
    }
    socket.set_reuseaddr(true)?;
    socket.bind(addr)?;
    socket.listen(BACKLOG)
}

fn configure(stream: &TcpStream) -> io::Result<()> {
    #[cfg(target_os = "linux")]
    {
        // Both are optimizations, which some sandboxes do not support. Heartbeats should not wait
        // behind data in the kernel, nor for TCP's backoff after a partition.
        let socket = socket2::SockRef::from(stream);
        let _ = socket.set_tcp_notsent_lowat(UNSENT_BYTES_MAX);
        let _ = socket.set_tcp_user_timeout(Some(std::time::Duration::from_secs(2)));
    }
    stream.set_nodelay(true)
}

/// Converts an IPv4-mapped address to IPv4.
pub(crate) fn canonical(mut addr: SocketAddr) -> SocketAddr {
    addr.set_ip(addr.ip().to_canonical());
    addr
}

/// Creates a UDP socket with a route to `addr`, without sending anything.
pub(super) fn connected_socket(
    source: IpAddr,
    addr: SocketAddr,
) -> io::Result<std::net::UdpSocket> {
    // ICMP errors are more reliable for an IPv4 address than for an IPv4-mapped one.
    let addr = canonical(addr);
    let source = match source.to_canonical() {
        source if !source.is_unspecified() => source,
        _ if addr.is_ipv4() => Ipv4Addr::UNSPECIFIED.into(),
        _ => Ipv6Addr::UNSPECIFIED.into(),
    };
    let socket = std::net::UdpSocket::bind((source, 0))?;
    socket.connect(addr)?;
    Ok(socket)
}

/// Leaves the source address to the routing table.
pub(super) const ANY_SOURCE: IpAddr = IpAddr::V4(Ipv4Addr::UNSPECIFIED);

impl ProbeSocket for UdpSocket {
    fn send(&self, datagram: &[u8]) -> io::Result<()> {
        // `try_send` would fail until the runtime has learned that the new socket is writable.
        SockRef::from(self).send(datagram).map(drop)
    }

    fn receive(&self) -> Boxed<'_, io::Result<()>> {
        Box::pin(async { self.recv(&mut [0]).await.map(drop) })
    }
}

#[cfg(feature = "server")]
impl Listener for tokio::net::TcpListener {
    fn accept(&self) -> Boxed<'_, io::Result<(BoxedStream, IpAddr)>> {
        Box::pin(async {
            let (stream, from) = tokio::net::TcpListener::accept(self).await?;
            Ok((Box::new(OsStream(stream)) as _, from.ip()))
        })
    }
}

struct OsStream(TcpStream);

impl Stream for OsStream {
    #[cfg(feature = "server")]
    fn peek(&mut self) -> Boxed<'_, io::Result<u8>> {
        Box::pin(async {
            let mut byte = [0];
            self.0.peek(&mut byte).await?;
            Ok(byte[0])
        })
    }

    #[cfg(feature = "server")]
    fn configure(&self) -> io::Result<IpAddr> {
        configure(&self.0)?;
        Ok(self.0.local_addr()?.ip())
    }

    #[cfg(feature = "server")]
    fn into_std(self: Box<Self>) -> io::Result<std::net::TcpStream> {
        self.0.into_std()
    }
}

impl AsyncRead for OsStream {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_read(context, buffer)
    }
}

impl AsyncWrite for OsStream {
    /// Linux checks the limit on unsent data only when it starts a new segment of up to 64 KiB.
    /// `MSG_EOR` makes it start one for each write.
    #[cfg(all(feature = "server", target_os = "linux"))]
    fn poll_write(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        let flags = libc::MSG_EOR | libc::MSG_NOSIGNAL;
        loop {
            std::task::ready!(self.0.poll_write_ready(context))?;
            let send = || SockRef::from(&self.0).send_with_flags(bytes, flags);
            match self.0.try_io(tokio::io::Interest::WRITABLE, send) {
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
                result => return Poll::Ready(result),
            }
        }
    }

    #[cfg(not(all(feature = "server", target_os = "linux")))]
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.0).poll_write(context, bytes)
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_shutdown(context)
    }
}

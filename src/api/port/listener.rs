//! A listening TCP or Unix socket.
//!
//! Connections of both kinds are served as a [`TcpStream`], because reads and writes are the same
//! system calls. On a Unix socket, its address methods and TCP options return errors.

use std::fs;
use std::io::{self, ErrorKind};
use std::net::{SocketAddr, TcpListener};
use std::os::fd::OwnedFd;
use std::os::unix::fs::FileTypeExt;
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::{Path, PathBuf};
use std::time::Duration;

use socket2::{SockRef, TcpKeepalive};
use tokio::net::TcpStream;

use crate::proto::address::explain_bind;
use crate::server::EtcdUrl;

#[derive(PartialEq, Eq)]
pub(super) enum Address {
    Tcp(SocketAddr),
    Unix(PathBuf),
}

impl Address {
    pub(super) fn of(url: &EtcdUrl) -> io::Result<Address> {
        match url.socket_path() {
            Some(path) => Ok(Address::Unix(path.to_owned())),
            None => url.resolve().map(Address::Tcp),
        }
    }
}

/// A bound socket. The file of a Unix socket is removed on drop.
pub(super) enum Listener {
    Tcp(TcpListener),
    Unix(UnixListener, PathBuf),
}

/// A listener that is registered with a runtime.
pub(super) enum Incoming {
    Tcp(tokio::net::TcpListener),
    Unix(tokio::net::UnixListener),
}

impl Listener {
    /// Binds an address. `clients` describes its clients in messages.
    pub(super) fn bind(address: &Address, clients: &str) -> io::Result<Listener> {
        let (kind, name, bound) = match address {
            Address::Tcp(address) => ("TCP address", address.to_string(), tcp(*address, clients)),
            Address::Unix(path) => ("the path", path.display().to_string(), unix(path)),
        };
        bound.map_err(|error| {
            let reason = match error.kind() {
                ErrorKind::AddrInUse => format!(
                    "{kind} {name} is in use: stop the other process or choose another address"
                ),
                _ => format!("cannot listen for {clients} on {name}: {}", explain_bind(&error)),
            };
            io::Error::new(error.kind(), reason)
        })
    }

    /// Registers the socket with the current runtime.
    pub(super) fn incoming(&self) -> io::Result<Incoming> {
        match self {
            Listener::Tcp(socket) => socket.try_clone()?.try_into().map(Incoming::Tcp),
            Listener::Unix(socket, _) => socket.try_clone()?.try_into().map(Incoming::Unix),
        }
    }
}

impl Drop for Listener {
    fn drop(&mut self) {
        if let Listener::Unix(_, path) = self {
            // If this fails, the next start replaces the file.
            let _ = fs::remove_file(path);
        }
    }
}

fn tcp(address: SocketAddr, clients: &str) -> io::Result<Listener> {
    let socket = TcpListener::bind(address)?;
    // All clients reconnect at once after a restart. The kernel caps the backlog at `somaxconn`.
    SockRef::from(&socket).listen(i32::MAX)?;
    socket.set_nonblocking(true)?;
    if address.port() == 0 {
        let chosen = socket.local_addr()?;
        tracing::info!(address = %chosen, "listening for {clients} on port {}", chosen.port());
    }
    Ok(Listener::Tcp(socket))
}

/// Replaces the socket file of a process that has exited, but no other file.
fn unix(path: &Path) -> io::Result<Listener> {
    if path.symlink_metadata().is_ok_and(|file| file.file_type().is_socket())
        && UnixStream::connect(path).is_err_and(|it| it.kind() == ErrorKind::ConnectionRefused)
    {
        fs::remove_file(path)?;
    }
    let socket = UnixListener::bind(path)?;
    socket.set_nonblocking(true)?;
    Ok(Listener::Unix(socket, path.to_owned()))
}

impl Incoming {
    pub(super) async fn accept(&self) -> io::Result<TcpStream> {
        match self {
            Incoming::Tcp(socket) => {
                let (stream, _) = socket.accept().await?;
                // If the connection has already failed, its first read reports that.
                let _ = stream.set_nodelay(true);
                let _ = SockRef::from(&stream).set_tcp_keepalive(&KEEPALIVE);
                Ok(stream)
            }
            Incoming::Unix(socket) => {
                let (stream, _) = socket.accept().await?;
                TcpStream::from_std(OwnedFd::from(stream.into_std()?).into())
            }
        }
    }
}

/// As in etcd. Without TCP keep-alive, an HTTP/1 watch whose client has vanished would hold its
/// connection permit forever.
const KEEPALIVE: TcpKeepalive =
    TcpKeepalive::new().with_time(KEEPALIVE_INTERVAL).with_interval(KEEPALIVE_INTERVAL);
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(30);

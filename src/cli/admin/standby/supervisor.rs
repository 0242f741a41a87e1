//! Passes the reason why a takeover is waiting from a supervisor to `quicraft status`.
//!
//! etcd has the member's client ports, so the supervisor listens on abstract Unix sockets that are
//! named after them. Only processes in the same network namespace can connect.

use std::io::Read;
use std::os::linux::net::SocketAddrExt;
use std::os::unix::net::{SocketAddr, UnixListener, UnixStream};
use std::time::Duration;

use futures_util::future::join_all;
use tokio::io::AsyncWriteExt;
use tokio::sync::watch;

use crate::server::EtcdUrl;
use crate::text::sanitize_line;

/// Sends the current reason to each process that connects. Errors are ignored, because the reason
/// is also logged.
pub(crate) async fn serve(client_urls: Vec<EtcdUrl>, reason: watch::Receiver<String>) {
    let serve_one = |url| {
        let reason = reason.clone();
        async move {
            let listener = UnixListener::bind_addr(&address(&url)?).ok()?;
            listener.set_nonblocking(true).ok()?;
            let listener = tokio::net::UnixListener::from_std(listener).ok()?;
            while let Ok((mut stream, _)) = listener.accept().await {
                let text = reason.borrow().clone();
                let _ = stream.write(text.as_bytes()).await;
            }
            Some(())
        }
    };
    join_all(client_urls.into_iter().map(serve_one)).await;
}

/// The reason of the local supervisor whose etcd has this client URL, if there is one.
pub(crate) fn query(client_url: &str, timeout: Duration) -> Option<String> {
    let stream = UnixStream::connect_addr(&address(&EtcdUrl::parse(client_url)?)?).ok()?;
    stream.set_read_timeout(Some(timeout)).ok()?;
    let mut text = String::new();
    stream.take(TEXT_BYTES_MAX).read_to_string(&mut text).ok()?;
    Some(Vec::from_iter(text.split("; ").map(sanitize_line)).join("; "))
}

fn address(url: &EtcdUrl) -> Option<SocketAddr> {
    let is_local = url.is_wildcard() || url.host() == "localhost";
    let name = if is_local { format!("127.0.0.1:{}", url.port()) } else { url.address.clone() };
    // A host name can exceed the length of a socket's name.
    let name = format!("quicraft-supervisor-{:08x}", crc32fast::hash(name.as_bytes()));
    SocketAddr::from_abstract_name(name).ok()
}

const TEXT_BYTES_MAX: u64 = 64 << 10;

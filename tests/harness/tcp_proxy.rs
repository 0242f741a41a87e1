//! A proxy that forwards only TCP, like an SSH tunnel or a load balancer.

use std::net::Ipv4Addr;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::thread;
use std::time::Duration;

use tokio::io::{AsyncReadExt, AsyncWriteExt, copy};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio::time::sleep;

use crate::ports::free_port;

/// A running proxy. It has its own thread, because tests block while they run a command.
pub struct TcpProxy {
    pub address: String,
    accepted: Arc<AtomicUsize>,
    inbound_bytes: Arc<AtomicUsize>,
    resets: mpsc::UnboundedSender<()>,
}

impl TcpProxy {
    pub fn start(target: String) -> TcpProxy {
        TcpProxy::with_delay(target, Duration::ZERO)
    }

    /// Starts a proxy that delays each read on its way to the target.
    pub fn with_delay(target: String, delay: Duration) -> TcpProxy {
        let listener = std::net::TcpListener::bind((Ipv4Addr::LOCALHOST, free_port())).unwrap();
        listener.set_nonblocking(true).unwrap();
        let address = listener.local_addr().unwrap().to_string();
        let (resets, mut requested) = mpsc::unbounded_channel();
        let accepted = Arc::new(AtomicUsize::new(0));
        let count = Arc::clone(&accepted);
        let inbound_bytes = Arc::new(AtomicUsize::new(0));
        let bytes = Arc::clone(&inbound_bytes);
        let serve = async move {
            let listener = TcpListener::from_std(listener).unwrap();
            let mut connections = JoinSet::new();
            loop {
                tokio::select! {
                    Ok((stream, _)) = listener.accept() => {
                        count.fetch_add(1, Ordering::Relaxed);
                        let bytes = Arc::clone(&bytes);
                        connections.spawn(forward(stream, target.clone(), delay, bytes));
                    }
                    request = requested.recv() => match request {
                        Some(()) => connections.abort_all(),
                        None => return,
                    },
                }
            }
        };
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        thread::spawn(move || runtime.block_on(serve));
        TcpProxy { address, accepted, inbound_bytes, resets }
    }

    /// The number of connections so far.
    pub fn accepted(&self) -> usize {
        self.accepted.load(Ordering::Relaxed)
    }

    /// The bytes that have been forwarded to the target.
    pub fn inbound_bytes(&self) -> usize {
        self.inbound_bytes.load(Ordering::Relaxed)
    }

    /// Closes the open connections.
    pub fn reset(&self) {
        self.resets.send(()).unwrap();
    }
}

async fn forward(
    mut front: TcpStream,
    target: String,
    delay: Duration,
    bytes: Arc<AtomicUsize>,
) -> std::io::Result<()> {
    let mut back = TcpStream::connect(target).await?;
    front.set_nodelay(true)?;
    back.set_nodelay(true)?;
    let ((mut from_front, mut to_front), (mut from_back, mut to_back)) =
        (front.split(), back.split());
    let inbound = async {
        let mut buffer = vec![0; 8 << 10];
        while let read @ 1.. = from_front.read(&mut buffer).await? {
            bytes.fetch_add(read, Ordering::Relaxed);
            if !delay.is_zero() {
                sleep(delay).await;
            }
            to_back.write_all(&buffer[..read]).await?;
        }
        to_back.shutdown().await
    };
    let outbound = async {
        copy(&mut from_back, &mut to_front).await?;
        to_front.shutdown().await
    };
    tokio::try_join!(inbound, outbound).map(drop)
}

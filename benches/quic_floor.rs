//! Measures the least that a byte can cost over QUIC:
//! `benches/with-mtu 1500 cargo bench --bench quic_floor`.
//!
//! One thread sends a stream to another with plain quinn and the cipher of a node, and the receiver
//! discards it. The benchmark prints the CPU time of each thread per byte. On loopback, the
//! sender's time includes the kernel's delivery to the receiving socket.

#![allow(clippy::unwrap_used, reason = "a benchmark panics on failure")]

use std::net::UdpSocket;
use std::sync::Arc;
use std::thread;
use std::time::Duration;

use bytes::Bytes;
use quinn::crypto::rustls::QuicClientConfig;
use quinn::{ClientConfig, Endpoint, EndpointConfig, ServerConfig, TokioRuntime};
use rustix::time::{ClockId, clock_gettime};
use rustls::crypto::aws_lc_rs::{cipher_suite, default_provider};
use rustls::pki_types::{CertificateDer, PrivatePkcs8KeyDer};

#[global_allocator]
static HEAP: mimalloc::MiMalloc = mimalloc::MiMalloc;

const CHUNK_BYTES: usize = 64 << 10;
const TOTAL_BYTES: usize = 2 << 30;
const SOCKET_BUFFER_BYTES: usize = 4 << 20;

fn main() {
    let identity = rcgen::generate_simple_self_signed(["localhost".to_owned()]).unwrap();
    let certificate = identity.cert.der().clone();
    let key = PrivatePkcs8KeyDer::from(identity.signing_key.serialize_der());
    let server = ServerConfig::with_single_cert(vec![certificate.clone()], key.into()).unwrap();
    let socket = bind();
    let address = socket.local_addr().unwrap();

    let receiver = thread::spawn(|| {
        cpu_time(async {
            let incoming = endpoint(socket, Some(server)).accept().await.unwrap();
            let connection = incoming.await.unwrap();
            let mut stream = connection.accept_uni().await.unwrap();
            let mut chunks = vec![Bytes::new(); 256];
            while stream.read_chunks(&mut chunks).await.unwrap().is_some() {}
            connection.closed().await;
        })
    });
    let sender = cpu_time(async {
        let endpoint = endpoint(bind(), None);
        let connecting = endpoint.connect_with(client_config(certificate), address, "localhost");
        let connection = connecting.unwrap().await.unwrap();
        let mut stream = connection.open_uni().await.unwrap();
        let chunk = Bytes::from(vec![7; CHUNK_BYTES]);
        for _ in 0..TOTAL_BYTES / CHUNK_BYTES {
            stream.write_chunk(chunk.clone()).await.unwrap();
        }
        stream.finish().unwrap();
        stream.stopped().await.unwrap();
        println!("MTU: {} bytes", connection.stats().path.current_mtu);
        connection.close(0u8.into(), b"");
        endpoint.wait_idle().await;
    });

    for (side, time) in [("sending", sender), ("receiving", receiver.join().unwrap())] {
        println!("{side}: {:.2} ns per byte", time.as_nanos() as f64 / TOTAL_BYTES as f64);
    }
}

/// Runs `work` on this thread, and returns the thread's CPU time.
fn cpu_time(work: impl Future<Output = ()>) -> Duration {
    tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap().block_on(work);
    clock_gettime(ClockId::ThreadCPUTime).try_into().unwrap()
}

fn bind() -> UdpSocket {
    let socket = UdpSocket::bind("127.0.0.1:0").unwrap();
    socket2::SockRef::from(&socket).set_recv_buffer_size(SOCKET_BUFFER_BYTES).unwrap();
    socket
}

fn endpoint(socket: UdpSocket, server: Option<ServerConfig>) -> Endpoint {
    Endpoint::new(EndpointConfig::default(), server, socket, Arc::new(TokioRuntime)).unwrap()
}

fn client_config(certificate: CertificateDer<'static>) -> ClientConfig {
    let mut provider = default_provider();
    provider.cipher_suites = vec![cipher_suite::TLS13_AES_128_GCM_SHA256];
    let mut roots = rustls::RootCertStore::empty();
    roots.add(certificate).unwrap();
    let tls = rustls::ClientConfig::builder_with_provider(Arc::new(provider))
        .with_protocol_versions(&[&rustls::version::TLS13])
        .unwrap()
        .with_root_certificates(roots)
        .with_no_client_auth();
    ClientConfig::new(Arc::new(QuicClientConfig::try_from(tls).unwrap()))
}

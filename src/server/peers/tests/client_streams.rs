//! The streams of a client connection, which share its flow-control window.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use quinn::{Connection, RecvStream, SendStream};
use tokio::time::{Instant, sleep, timeout};

use super::cluster::{open_endpoint, simulate, unused_port};
use super::credentials::Ca;
use super::network::link::LinkConfig;
use super::network::{Switch, ip_of};
use crate::lock::Mutex;
use crate::quic::{self, FrameWriter, PortKind};

/// Returns the client's and the node's end of a connection whose uplinks are narrow.
async fn connect(switch: &Switch) -> (Connection, Connection) {
    let (ca, port) = (Ca::new(), unused_port());
    let (own, other) = (ca.issue_node("n1"), ca.issue_node("n2"));
    let client = open_endpoint(switch, PortKind::Client, (0, port), &own);
    let node = open_endpoint(switch, PortKind::Client, (1, port), &other);
    for host in &mut switch.state().hosts {
        host.uplink.config = LinkConfig::new(16, Duration::from_millis(50));
    }
    let dialed = quic::dial(&client, SocketAddr::new(ip_of(1), port), "n2", &own, PortKind::Client);
    let accepted = async { quic::accept(node.accept().await.unwrap()).await };
    let (dialed, accepted) = tokio::join!(biased; dialed, accepted);
    (dialed.unwrap(), accepted.unwrap().0)
}

/// Sends `bytes` whenever the stream has accepted the previous ones, and then pauses.
async fn keep_sending(stream: SendStream, bytes: usize, pause: Duration) {
    let (writer, driver) = FrameWriter::new(usize::MAX);
    tokio::spawn(driver.drive(stream));
    while writer.push(|buffer| buffer.resize(buffer.len() + bytes, 0)).is_ok() {
        writer.wait_for_capacity(1).await;
        sleep(pause).await;
    }
}

#[test]
fn every_stream_advances_while_others_fill_the_window_of_the_connection() {
    const STREAMS: usize = 6;
    for window_bytes in [quic::CLIENT_WINDOW_BYTES_MIN, 256 << 10] {
        simulate(async {
            let (client, node) = connect(&Switch::start(2, 1)).await;
            node.set_send_window(window_bytes.into());
            let arrivals = Arc::new(Mutex::new(vec![vec![Instant::now()]; STREAMS]));
            for stream in 0..STREAMS {
                let (send, mut responses) = open(&client, &node).await;
                let (bytes, pause_ms) = if stream < 2 { (100, 20) } else { (1 << 20, 0) };
                tokio::spawn(keep_sending(send, bytes, Duration::from_millis(pause_ms)));
                let arrivals = Arc::clone(&arrivals);
                tokio::spawn(async move {
                    while let Ok(Some(_)) = responses.read_chunk(usize::MAX, true).await {
                        arrivals.lock()[stream].push(Instant::now());
                    }
                });
            }
            sleep(Duration::from_secs(10)).await;

            let longest_gap = |times: &Vec<Instant>| {
                let ends = times.iter().skip(1).copied().chain([Instant::now()]);
                times.iter().zip(ends).map(|(start, end)| end - *start).max().unwrap()
            };
            let gaps: Vec<_> = arrivals.lock().iter().map(longest_gap).collect();
            assert!(gaps.iter().all(|gap| *gap < Duration::from_millis(500)), "{gaps:?}");
        });
    }
}

/// Opens a stream, and returns the node's sending half and the client's receiving half.
async fn open(client: &Connection, node: &Connection) -> (SendStream, RecvStream) {
    let (mut request, responses) = client.open_bi().await.unwrap();
    request.write_all(b"?").await.unwrap();
    (node.accept_bi().await.unwrap().0, responses)
}

/// The longest simulated time that a small reply takes, once the other streams have started.
async fn longest_delay(send: SendStream, mut responses: RecvStream) -> Duration {
    let (writer, driver) = FrameWriter::new(usize::MAX);
    tokio::spawn(driver.drive(send));
    sleep(Duration::from_secs(5)).await;
    let mut longest = Duration::ZERO;
    for _ in 0..30 {
        let started = Instant::now();
        writer.push(|buffer| buffer.push(0)).unwrap();
        let read = timeout(Duration::from_secs(10), responses.read_exact(&mut [0])).await;
        read.expect("the reply arrives").unwrap();
        longest = longest.max(started.elapsed());
    }
    longest
}

#[test]
fn small_replies_pass_any_number_of_streams_whether_or_not_they_are_read() {
    for are_read in [false, true] {
        simulate(async {
            let (client, node) = connect(&Switch::start(2, 1)).await;
            node.set_send_window(128 << 10);
            let (small, small_responses) = open(&client, &node).await;
            let mut unread = Vec::new();
            for _ in 0..30 {
                let (send, mut responses) = open(&client, &node).await;
                tokio::spawn(keep_sending(send, 1 << 20, Duration::ZERO));
                if are_read {
                    tokio::spawn(async move { responses.read_to_end(usize::MAX).await });
                } else {
                    unread.push(responses);
                }
            }
            let delay = longest_delay(small, small_responses).await;
            assert!(delay < Duration::from_millis(300), "{delay:?} with are_read = {are_read}");
        });
    }
}

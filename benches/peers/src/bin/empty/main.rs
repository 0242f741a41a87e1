//! A stub etcd server that has no store and sends constant responses, using the `h2` crate. Its
//! results show the throughput limit of that library and of the benchmark client.
//!
//! Run it instead of etcd. It supports puts, gets, watches and lease keep-alives. Its scan result
//! is meaningless, because it always returns one row.
//!
//! ```sh
//! cargo build --release --target-dir ../../target/peers
//! ./run --peers etcd --rest-keys 0 --etcd ../../target/peers/release/empty
//! ```

mod streams;

use anyhow::Result;
use bytes::Bytes;
use h2::RecvStream;
use h2::server::SendResponse;
use http::{HeaderMap, HeaderValue, Request, Response};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::broadcast;

/// Broadcasts the encoded watch event of each put.
type Events = broadcast::Sender<Bytes>;

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<()> {
    // Accept etcd's command line. Without this flag, the caller wants `--version`.
    let url = std::env::args().skip_while(|name| name != "--listen-client-urls").nth(1);
    let Some(url) = url else {
        println!("a server without a store");
        return Ok(());
    };
    let listener = TcpListener::bind(url.trim_start_matches("http://")).await?;
    let events = Events::new(EVENTS_MAX);
    loop {
        let (stream, _) = listener.accept().await?;
        // The task exits when the client disconnects.
        tokio::spawn(serve(stream, events.clone()));
    }
}

async fn serve(stream: TcpStream, events: Events) -> Result<()> {
    stream.set_nodelay(true)?;
    let mut connection = h2::server::handshake(stream).await?;
    while let Some(accepted) = connection.accept().await {
        let (request, respond) = accepted?;
        tokio::spawn(handle(request, respond, events.clone()));
    }
    Ok(())
}

async fn handle(
    request: Request<RecvStream>,
    mut respond: SendResponse<Bytes>,
    events: Events,
) -> Result<()> {
    let (head, mut body) = request.into_parts();
    let mut response = Response::new(());
    response.headers_mut().insert("content-type", HeaderValue::from_static("application/grpc"));
    let mut sender = respond.send_response(response, false)?;
    let message = match head.uri.path() {
        "/etcdserverpb.Lease/LeaseKeepAlive" => return streams::keep_alive(body, sender).await,
        "/etcdserverpb.Watch/Watch" => return streams::watch(body, sender, &events).await,
        "/etcdserverpb.KV/Range" => row(),
        "/etcdserverpb.Lease/LeaseGrant" => lease(),
        "/etcdserverpb.Maintenance/Status" => status(),
        _ => header(),
    };
    while let Some(chunk) = body.data().await {
        let chunk = chunk?;
        body.flow_control().release_capacity(chunk.len())?;
        if !chunk.is_empty() && events.receiver_count() > 0 {
            // Ignore the error: the last watch has just closed.
            let _ = events.send(streams::event(&chunk));
        }
    }
    sender.send_data(frame(&message), false)?;
    let mut trailers = HeaderMap::new();
    trailers.insert("grpc-status", HeaderValue::from_static("0"));
    Ok(sender.send_trailers(trailers)?)
}

/// Wraps a message in an uncompressed, length-prefixed gRPC frame.
fn frame(message: &[u8]) -> Bytes {
    [&[0], &(message.len() as u32).to_be_bytes()[..], message].concat().into()
}

/// A response that contains only the header: member 1, term 1, revision 1.
fn header() -> Vec<u8> {
    field(1, &[2 << 3, 1, 3 << 3, 1, 4 << 3, 1])
}

/// A status response that reports this member as the leader.
fn status() -> Vec<u8> {
    [header(), vec![4 << 3, 1]].concat()
}

/// A lease response with ID 1 and a TTL of 30 seconds.
fn lease() -> Vec<u8> {
    [header(), vec![2 << 3, 1, 3 << 3, 30]].concat()
}

/// A range response with one row, whose value is 256 bytes long.
fn row() -> Vec<u8> {
    let row = [field(1, b"00000000000000ab"), field(5, &[7; 256])].concat();
    [header(), field(2, &row)].concat()
}

/// Encodes a length-delimited protobuf field of at most 16,383 bytes.
fn field(number: u8, bytes: &[u8]) -> Vec<u8> {
    let length = [bytes.len() as u8 | 0x80, (bytes.len() >> 7) as u8];
    [&[number << 3 | 2], &length[..], bytes].concat()
}

/// Maximum number of events by which a watch may lag. Older events are dropped.
const EVENTS_MAX: usize = 1024;

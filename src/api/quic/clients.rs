//! Accepts native client connections and their streams.

use std::sync::Arc;

use quinn::{Connection, Endpoint, SendStream};

use super::streams::{CONNECTION_REPLY_BYTES, Stream, StreamLimits, Streams, send_replies};
use super::{Frontend, requests};
use crate::proto::audit::AuditPort;
use crate::proto::closing::Closing;
use crate::proto::handshake::VERSIONS;
use crate::proto::limits::{FRAME_OVERHEAD_BYTES_MAX, KEY_BYTES_MAX};
use crate::quic::{self, FrameReader, FrameWriter, Keyring, Meter, PartialFrames};
use crate::server::{Caller, ConnectionGuard, Remote, WindowReservation};
use crate::task;

/// Accepts clients until the endpoint is closed.
pub(super) async fn accept(frontend: Frontend, endpoint: Endpoint, keyring: Keyring) {
    while let Some(incoming) = endpoint.accept().await {
        let gate = &frontend.streams.service.limits.gates.client;
        let Some(admitted) = gate.admit(incoming) else { continue };
        let frontend = frontend.clone();
        let keyring = keyring.clone();
        task::spawn(async move {
            if let Some((connection, _, _permit)) = admitted.accept().await {
                let served = serve(&frontend, connection.clone());
                quic::while_valid(&connection, &keyring, served).await;
            }
        });
    }
}

async fn serve(frontend: &Frontend, connection: Connection) {
    let service = &frontend.streams.service;
    // The handshake has verified the certificate and its identity.
    let Ok(certificate) = quic::certificate_of(&connection) else { return };
    let from = Some(connection.remote_address().ip());
    let seen = &service.enrollment.seen;
    let in_use =
        seen.connect(&certificate, &quic::chain_of(&connection), &service.credentials(), from);
    let Ok(caller) = service.certified_caller(certificate) else { return };
    let remote = Remote { port: AuditPort::Native, address: Some(connection.remote_address()) };
    let caller = Arc::new(caller.audited(service, remote));
    let _connected = ConnectionGuard::new(&caller.account);
    tokio::select! {
        () = serve_streams(frontend, &connection, &caller) => {}
        () = in_use.superseded() => {
            let reason = b"the client's certificate was renewed";
            connection.close(Closing::CertificateInvalid.into(), reason);
        }
        () = service.membership.fenced(&caller.identity.who) => {
            let reason = format!("{} was removed from the cluster", caller.identity.name());
            connection.close(Closing::Removed.into(), reason.as_bytes());
        }
    }
}

/// Accepts the streams of a connection until it is closed.
pub(super) async fn serve_streams(
    frontend: &Frontend,
    connection: &Connection,
    caller: &Arc<Caller>,
) {
    let (streams, service) = (&frontend.streams, &frontend.streams.service);
    let limits = StreamLimits::new(connection.clone());
    let unread = Meter::child_of(&caller.account.replies, CONNECTION_REPLY_BYTES);
    let partial_frames = PartialFrames::new(Arc::clone(&caller.account.partial_frames));
    // On exit, wake stream readers that are waiting for memory, so that they free their buffers.
    let _end =
        scopeguard::guard(Arc::clone(&partial_frames), |partial_frames| partial_frames.end());
    // However small `value_max` is, a read may have two range bounds of the maximum key size.
    let frame_bytes_max =
        service.limits.value_bytes_max.max(2 * KEY_BYTES_MAX) + FRAME_OVERHEAD_BYTES_MAX;
    let mut window = WindowReservation::new(Arc::clone(&caller.account));
    widen(&mut window, connection);
    // Small requests share the first stream. Large ones and scans use others.
    let mut is_shared = true;
    while let Ok((send, recv)) = connection.accept_bi().await {
        widen(&mut window, connection);
        let stream = start(streams, send, is_shared, caller, &limits, &unread);
        let reader = FrameReader::limited(recv, frame_bytes_max, Arc::clone(&partial_frames));
        let (connection, site) = (connection.clone(), Arc::clone(&frontend.site));
        task::spawn(async move {
            if let Err(error) = requests::serve(&stream, site, reader).await {
                on_error(&connection, &stream, &error);
            }
        });
        is_shared = false;
    }
}

/// Handles a stream error, and closes the connection unless the client merely reset the stream.
fn on_error(connection: &Connection, stream: &Stream, error: &quic::Error) {
    let client = &stream.caller.identity;
    let refusals = &stream.service.limits.gates.client.refusals;
    let message = format!("disconnecting {client}: {error}");
    match error {
        // The client has reset this stream; its other streams are unaffected.
        quic::Error::StreamEnded { .. } => return,
        quic::Error::OtherVersions(theirs) => {
            let text = format!("rejected: {}", theirs.disagreement(client.name(), "this node"));
            refusals.warn(&text.clone(), text);
            return connection.close(Closing::VersionMismatch.into(), &VERSIONS.to_bytes());
        }
        quic::Error::Malformed(_) | quic::Error::Truncated => {
            refusals.warn(&message.clone(), message);
        }
        _ => tracing::debug!("{message}"),
    }
    connection.close(Closing::Malformed.into(), b"malformed frame");
}

/// Registers a stream and spawns its writer and reply tasks.
fn start(
    streams: &Arc<Streams>,
    send: SendStream,
    is_shared: bool,
    caller: &Arc<Caller>,
    limits: &Arc<StreamLimits>,
    unread: &Arc<Meter>,
) -> Arc<Stream> {
    let limit_bytes = REPLY_BYTES_MAX + streams.service.limits.value_bytes_max;
    let (writer, driver) = FrameWriter::metered(limit_bytes, Arc::clone(unread));
    // Ignore the writer task's error: it means the stream is closed, which the reader also sees.
    task::spawn(driver.drive(send));
    let stream =
        streams.open(writer, Arc::clone(unread), is_shared, Arc::clone(caller), Arc::clone(limits));
    let streams = Arc::clone(streams);
    let responding = Arc::clone(&stream);
    task::spawn(async move {
        send_replies(&responding).await;
        streams.forget(&responding);
    });
    stream
}

/// Grows a connection's flow-control windows as far as the memory limits allow.
fn widen(window: &mut WindowReservation, connection: &Connection) {
    if window.grow() {
        connection.set_receive_window(window.bytes().into());
        connection.set_send_window(window.bytes().into());
    }
}

/// The limit on unread replies per stream, in addition to one value of the maximum size.
const REPLY_BYTES_MAX: usize = 16 << 20;

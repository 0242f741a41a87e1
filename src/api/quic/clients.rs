//! Accepts native client connections and their streams.

use std::sync::Arc;

use futures_util::FutureExt;
use quinn::{Connection, Endpoint, SendStream};
use tokio::runtime::Handle;

use super::streams::{
    BulkStream, RESERVED_REPLY_BYTES, Stream, StreamKind, StreamLimits, Streams, send_replies,
};
use super::{Frontend, keep_alives, requests};
use crate::proto::audit::AuditPort;
use crate::proto::closing::Closing;
use crate::proto::handshake::VERSIONS;
use crate::proto::limits::{FRAME_OVERHEAD_BYTES_MAX, KEY_BYTES_MAX, SMALL_BYTES};
use crate::quic::{self, FrameReader, FrameWriter, Keyring, Meter, PartialFrames};
use crate::server::{Caller, ConnectionGuard, Remote, Service, WindowReservation};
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

/// Accepts the streams and the keep-alives of a connection until it is closed.
pub(super) async fn serve_streams(
    frontend: &Frontend,
    connection: &Connection,
    caller: &Arc<Caller>,
) {
    let service = &frontend.streams.service;
    let client = Client {
        streams: Arc::clone(&frontend.streams),
        connection: connection.clone(),
        caller: Arc::clone(caller),
        limits: StreamLimits::new(connection.clone()),
        unread: Meter::child_of(&caller.account.replies, RESERVED_REPLY_BYTES),
    };
    task::spawn(client.clone().serve_keep_alives());

    let partial_frames = PartialFrames::new(Arc::clone(&caller.account.partial_frames));
    // On exit, wake stream readers that are waiting for memory, so that they free their buffers.
    let _end =
        scopeguard::guard(Arc::clone(&partial_frames), |partial_frames| partial_frames.end());
    // However small `value_max` is, a read may have two range bounds of the maximum key size.
    let frame_bytes_max =
        service.limits.value_bytes_max.max(2 * KEY_BYTES_MAX) + FRAME_OVERHEAD_BYTES_MAX;
    let mut window = WindowReservation::new(Arc::clone(&caller.account));
    widen(&mut window, connection);

    let mut is_first = true;
    while let Ok((send, recv)) = connection.accept_bi().await {
        widen(&mut window, connection);
        let mut reader = FrameReader::limited(recv, frame_bytes_max, Arc::clone(&partial_frames));
        let kind = if std::mem::take(&mut is_first) {
            reader.exempt_frames_up_to(SMALL_FRAME_BYTES_MAX);
            StreamKind::First(client.bulk_stream())
        } else {
            StreamKind::Dedicated
        };
        let stream = client.start(send, kind);
        let (connection, site) = (connection.clone(), Arc::clone(&frontend.site));
        task::spawn(async move {
            if let Err(error) = requests::serve(&stream, site, reader).await {
                on_error(&connection, &stream.service, &stream.caller, &error);
            }
        });
    }
}

/// What the streams of one connection share.
#[derive(Clone)]
struct Client {
    streams: Arc<Streams>,
    connection: Connection,
    caller: Arc<Caller>,
    limits: Arc<StreamLimits>,
    unread: Arc<Meter>,
}

impl Client {
    /// Registers a stream and spawns its writer and reply tasks.
    fn start(&self, send: SendStream, kind: StreamKind) -> Arc<Stream> {
        let Client { streams, caller, limits, unread, .. } = self.clone();
        let limit_bytes = REPLY_BYTES_MAX + streams.service.limits.value_bytes_max;
        let (writer, driver) = FrameWriter::metered(limit_bytes, Arc::clone(&unread));
        let writing = task::spawn(driver.drive(send));
        let stream = streams.open(writer, unread, kind, caller, limits);
        // A first stream refers to the registry, so it must leave it even if the runtime stops.
        let registered = scopeguard::guard(Arc::clone(&stream), move |it| streams.forget(&it));
        task::spawn(async move {
            send_replies(&registered).await;
            // The last replies can stall too. An error means that the stream is closed, which the
            // reader also sees.
            let _ = writing.await;
        });
        stream
    }

    /// Reserves the bulk stream, if the client accepts one. Nothing is sent until it is used.
    fn bulk_stream(&self) -> Option<BulkStream> {
        let send = self.connection.open_uni().now_or_never()?.ok()?;
        let (client, runtime) = (self.clone(), Handle::current());
        Some(BulkStream::new(Box::new(move || {
            // The results of a transaction may be sent from another thread.
            let _context = runtime.enter();
            client.start(send, StreamKind::Bulk)
        })))
    }

    async fn serve_keep_alives(self) {
        let Client { streams, connection, caller, .. } = &self;
        let on_malformed = |error| on_error(connection, &streams.service, caller, &error);
        keep_alives::serve(connection, &streams.service, caller, on_malformed).await;
    }
}

/// Handles a stream error, and closes the connection unless the client merely reset the stream.
fn on_error(connection: &Connection, service: &Service, caller: &Caller, error: &quic::Error) {
    let client = &caller.identity;
    let refusals = &service.limits.gates.client.refusals;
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

/// Grows a connection's flow-control windows as far as the memory limits allow.
fn widen(window: &mut WindowReservation, connection: &Connection) {
    if window.grow() {
        connection.set_receive_window(window.bytes().into());
        connection.set_send_window(window.bytes().into());
    }
}

/// The limit on unread replies per stream, in addition to one value of the maximum size.
const REPLY_BYTES_MAX: usize = 16 << 20;
/// A small request with its encoding, which a client does not count.
const SMALL_FRAME_BYTES_MAX: usize = 4 * SMALL_BYTES;

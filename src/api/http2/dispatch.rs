//! Processes the frames that a client sends.

use std::sync::Arc;

use http::{HeaderMap, Request, StatusCode};

use super::frame::{self, ErrorCode, Header};
use super::header_block::{self, RequestHeaders};
use super::hpack::Decoder;
use super::limits::{BLOCK_BYTES_MAX, HEADER_BYTES_MAX};
use super::streams::{Admission, SEND_WINDOW_MAX, State, Streams};

/// The state for processing the incoming frames of a connection.
pub(super) struct Frames {
    pub(super) streams: Arc<Streams>,
    /// New requests from the frames just processed, whose tasks have yet to be spawned.
    pub(super) new_requests: Vec<(u64, Request<()>)>,
    /// The highest stream ID that the client has used.
    last: u32,
    decoder: Decoder,
    /// A header block that awaits CONTINUATION frames.
    partial: Option<Partial>,
    /// Whether the client has sent its initial SETTINGS frame.
    has_settings: bool,
    shutdown: Shutdown,
    /// Whether a [`BANDWIDTH_PING`] has yet to be acknowledged.
    has_bandwidth_ping: bool,
    /// The bytes written since the last such acknowledgement.
    written_bytes: usize,
}

struct Partial {
    start: BlockStart,
    fields: Vec<u8>,
}

/// What the HEADERS frame of a header block specifies besides the fields.
#[derive(Clone, Copy)]
struct BlockStart {
    stream: u32,
    is_last: bool,
    /// Whether the stream depends on itself, which is a stream error (RFC 7540 5.3.1).
    is_own_parent: bool,
}

/// The stage of a graceful shutdown (RFC 9113 6.8).
#[derive(Clone, Copy, PartialEq, Eq)]
enum Shutdown {
    No,
    /// The first GOAWAY has been sent, but the client may not have received it yet.
    Announced,
    /// The final GOAWAY has been sent with this stream ID, and later streams are ignored.
    Draining(u32),
}

impl Frames {
    pub(super) fn new(streams: Arc<Streams>) -> Frames {
        Frames {
            streams,
            new_requests: Vec::new(),
            last: 0,
            decoder: Decoder::default(),
            partial: None,
            has_settings: false,
            shutdown: Shutdown::No,
            has_bandwidth_ping: false,
            written_bytes: 0,
        }
    }

    /// Starts a graceful shutdown with GOAWAY and PING. Requests in flight are still served,
    /// because the acknowledgement of the PING arrives after them.
    pub(super) fn start_shutdown(&mut self) {
        if self.shutdown != Shutdown::No {
            return;
        }
        self.shutdown = Shutdown::Announced;
        let out = &mut self.streams.lock().out;
        frame::go_away(out, STREAM_MAX, ErrorCode::NoError);
        frame::write(out, frame::PING, 0, 0, &SHUTDOWN_PING);
    }

    /// Stops accepting requests, if a shutdown has been announced.
    pub(super) fn maybe_start_draining(&mut self) {
        if self.shutdown == Shutdown::Announced {
            self.shutdown = Shutdown::Draining(self.last);
            frame::go_away(&mut self.streams.lock().out, self.last, ErrorCode::NoError);
        }
    }

    /// Whether a graceful shutdown has reached the point at which no more requests are accepted.
    pub(super) fn is_draining(&self) -> bool {
        matches!(self.shutdown, Shutdown::Draining(_))
    }

    /// The highest ID of a stream that may have been processed.
    pub(super) fn last_processed(&self) -> u32 {
        if let Shutdown::Draining(last) = self.shutdown { last } else { self.last }
    }

    /// Records bytes that were written to the client.
    pub(super) fn on_write(&mut self, bytes: usize) {
        self.written_bytes = self.written_bytes.saturating_add(bytes);
        if self.written_bytes >= BANDWIDTH_SAMPLE_BYTES {
            self.ack_bandwidth_ping();
        }
    }

    /// Acknowledges the [`BANDWIDTH_PING`], if there is one.
    pub(super) fn ack_bandwidth_ping(&mut self) {
        if std::mem::take(&mut self.has_bandwidth_ping) {
            self.written_bytes = 0;
            frame::write(&mut self.streams.lock().out, frame::PING, frame::ACK, 0, &BANDWIDTH_PING);
        }
    }

    /// The memory that the buffers for incoming frames occupy.
    pub(super) fn buffer_bytes(&self) -> usize {
        let partial = self.partial.as_ref().map_or(0, |partial| partial.fields.capacity());
        partial + self.new_requests.capacity() * size_of::<(u64, Request<()>)>()
    }

    /// Processes all complete frames, and returns the number of bytes consumed.
    ///
    /// # Errors
    /// On a connection error, after which the connection must be closed.
    pub(super) fn process(&mut self, input: &[u8]) -> Result<usize, ErrorCode> {
        let mut offset = 0;
        while let Some(header) = Header::read(&input[offset..]) {
            if header.length > frame::PAYLOAD_BYTES_MAX {
                return Err(ErrorCode::FrameSize);
            }
            let payload = offset + frame::HEADER_BYTES;
            let Some(payload) = input.get(payload..payload + header.length) else { break };
            self.process_frame(header, payload)?;
            offset += frame::HEADER_BYTES + header.length;
        }
        Ok(offset)
    }

    fn process_frame(&mut self, header: Header, payload: &[u8]) -> Result<(), ErrorCode> {
        let is_expected = match &self.partial {
            Some(it) => (header.kind, header.stream) == (frame::CONTINUATION, it.start.stream),
            None => header.kind != frame::CONTINUATION,
        };
        if !is_expected || !self.has_settings && header.kind != frame::SETTINGS {
            return Err(ErrorCode::Protocol);
        }
        match header.kind {
            frame::DATA => self.data(header, payload),
            frame::HEADERS => self.headers(header, payload),
            frame::CONTINUATION => self.continuation(header, payload),
            frame::RST_STREAM => self.reset(header, payload),
            frame::SETTINGS => self.settings(header, payload),
            frame::PING => self.ping(header, payload),
            frame::WINDOW_UPDATE => self.window(header, payload),
            frame::PRIORITY => self.priority(header, payload),
            frame::GO_AWAY if header.stream != 0 => Err(ErrorCode::Protocol),
            frame::PUSH_PROMISE => Err(ErrorCode::Protocol),
            _ => Ok(()),
        }
    }

    fn data(&mut self, header: Header, payload: &[u8]) -> Result<(), ErrorCode> {
        self.check_opened(header.stream)?;
        let data = without_padding(header, payload)?;
        let is_last = header.has(frame::END_STREAM);
        self.streams.lock().recv_data(u64::from(header.stream), data, payload.len(), is_last);
        Ok(())
    }

    fn headers(&mut self, header: Header, payload: &[u8]) -> Result<(), ErrorCode> {
        if header.stream.is_multiple_of(2) {
            return Err(ErrorCode::Protocol);
        }
        let mut fields = without_padding(header, payload)?;
        let mut is_own_parent = false;
        if header.has(frame::WITH_PRIORITY) {
            let (priority, rest) = fields.split_first_chunk().ok_or(ErrorCode::FrameSize)?;
            is_own_parent = parent(*priority) == header.stream;
            fields = rest;
        }
        let is_last = header.has(frame::END_STREAM);
        let start = BlockStart { stream: header.stream, is_last, is_own_parent };
        if header.has(frame::END_HEADERS) {
            return self.on_header_block(start, fields);
        }
        self.partial = Some(Partial { start, fields: fields.into() });
        Ok(())
    }

    fn continuation(&mut self, header: Header, payload: &[u8]) -> Result<(), ErrorCode> {
        let mut partial = self.partial.take().ok_or(ErrorCode::Protocol)?;
        partial.fields.extend_from_slice(payload);
        if header.has(frame::END_HEADERS) {
            return self.on_header_block(partial.start, &partial.fields);
        }
        let is_exhausted = self.streams.lock().account.quota.streams.has_reached(100);
        let bytes_max = if is_exhausted { frame::PAYLOAD_BYTES_MAX } else { BLOCK_BYTES_MAX };
        if partial.fields.len() > bytes_max {
            return Err(ErrorCode::EnhanceYourCalm);
        }
        self.partial = Some(partial);
        Ok(())
    }

    /// Processes a complete header block: the headers of a request, or its trailers.
    fn on_header_block(&mut self, start: BlockStart, fields: &[u8]) -> Result<(), ErrorCode> {
        let block = header_block::read(&mut self.decoder, fields, HEADER_BYTES_MAX);
        let block = block.map_err(|_| ErrorCode::Compression)?;
        let id = u64::from(start.stream);
        let mut streams = self.streams.lock();
        if start.stream <= self.last {
            return on_trailers(&mut streams, start, &block);
        }
        self.last = start.stream;
        if self.is_draining() {
            return Ok(());
        }
        match block {
            RequestHeaders::Request(request, bytes) if !start.is_own_parent => {
                let length = header_block::content_length(request.headers());
                if start.is_last && length.is_some_and(|bytes| bytes > 0) {
                    frame::reset(&mut streams.out, start.stream, ErrorCode::Protocol);
                } else if let Some(admission) = streams.admit(&request, bytes) {
                    streams.open_stream(id, admission, start.is_last, length);
                    self.new_requests.push((id, request));
                } else {
                    frame::reset(&mut streams.out, start.stream, ErrorCode::Refused);
                    if !(streams.account.quota.admit)() {
                        // Make the client send its requests to another server.
                        drop(streams);
                        self.start_shutdown();
                    }
                }
            }
            RequestHeaders::Request(..) | RequestHeaders::Malformed => {
                frame::reset(&mut streams.out, start.stream, ErrorCode::Protocol);
            }
            RequestHeaders::TooLong => {
                streams.open_stream(id, Admission::default(), start.is_last, None);
                let status = StatusCode::REQUEST_HEADER_FIELDS_TOO_LARGE;
                let write = |out: &mut _| header_block::write(out, status, &HeaderMap::new());
                let _ = streams.send_headers(id, true, write);
            }
        }
        Ok(())
    }

    /// Validates a PRIORITY frame, which is otherwise ignored.
    fn priority(&mut self, header: Header, payload: &[u8]) -> Result<(), ErrorCode> {
        let code = match payload.try_into() {
            _ if header.stream == 0 => return Err(ErrorCode::Protocol),
            Ok(priority) if parent(priority) != header.stream => return Ok(()),
            Ok(_) => ErrorCode::Protocol,
            Err(_) => ErrorCode::FrameSize,
        };
        // An idle stream cannot be reset (RFC 9113 6.4).
        self.check_opened(header.stream).map_err(|_| code)?;
        self.streams.lock().reset(u64::from(header.stream), code);
        Ok(())
    }

    fn reset(&mut self, header: Header, payload: &[u8]) -> Result<(), ErrorCode> {
        self.check_opened(header.stream)?;
        if payload.len() != 4 {
            return Err(ErrorCode::FrameSize);
        }
        let id = u64::from(header.stream);
        let mut streams = self.streams.lock();
        if streams.cancel(id) {
            streams.last_ended = Some(id);
        }
        Ok(())
    }

    fn settings(&mut self, header: Header, payload: &[u8]) -> Result<(), ErrorCode> {
        if header.stream != 0 {
            return Err(ErrorCode::Protocol);
        }
        self.has_settings = true;
        if header.has(frame::ACK) {
            return if payload.is_empty() { Ok(()) } else { Err(ErrorCode::FrameSize) };
        }
        let (settings, rest) = payload.as_chunks::<6>();
        if !rest.is_empty() {
            return Err(ErrorCode::FrameSize);
        }
        let mut streams = self.streams.lock();
        for [name_1, name_2, value @ ..] in settings {
            let value = u32::from_be_bytes(*value);
            match u16::from_be_bytes([*name_1, *name_2]) {
                frame::ENABLE_PUSH if value > 1 => return Err(ErrorCode::Protocol),
                frame::HEADER_TABLE_SIZE => streams.table_size_changed = true,
                frame::INITIAL_WINDOW_SIZE if value > SEND_WINDOW_MAX => {
                    return Err(ErrorCode::FlowControl);
                }
                frame::INITIAL_WINDOW_SIZE => streams.set_initial_window(value)?,
                frame::MAX_FRAME_SIZE if !(1 << 14..1 << 24).contains(&value) => {
                    return Err(ErrorCode::Protocol);
                }
                _ => {}
            }
        }
        frame::write(&mut streams.out, frame::SETTINGS, frame::ACK, 0, &[]);
        Ok(())
    }

    fn ping(&mut self, header: Header, payload: &[u8]) -> Result<(), ErrorCode> {
        if header.stream != 0 {
            return Err(ErrorCode::Protocol);
        }
        if payload.len() != 8 {
            return Err(ErrorCode::FrameSize);
        }
        if !header.has(frame::ACK) && payload == BANDWIDTH_PING && !self.has_bandwidth_ping {
            self.has_bandwidth_ping = true;
            self.on_write(0);
            return Ok(());
        }
        if !header.has(frame::ACK) {
            frame::write(&mut self.streams.lock().out, frame::PING, frame::ACK, 0, payload);
        } else if payload == SHUTDOWN_PING {
            self.maybe_start_draining();
        }
        Ok(())
    }

    fn window(&mut self, header: Header, payload: &[u8]) -> Result<(), ErrorCode> {
        let bytes = frame::number(payload.try_into().map_err(|_| ErrorCode::FrameSize)?);
        let checked = if bytes == 0 { Err(ErrorCode::Protocol) } else { Ok(()) };
        let mut streams = self.streams.lock();
        if header.stream == 0 {
            return checked.and_then(|()| streams.grow_connection_window(bytes));
        }
        self.check_opened(header.stream)?;
        let id = u64::from(header.stream);
        if let Err(code) = checked.and_then(|()| streams.grow_stream_window(id, bytes)) {
            streams.reset(id, code);
        }
        Ok(())
    }

    /// Fails with a protocol error unless the client has opened this stream.
    fn check_opened(&self, stream: u32) -> Result<(), ErrorCode> {
        if stream == 0 || stream > self.last { Err(ErrorCode::Protocol) } else { Ok(()) }
    }
}

/// Processes a header block on a stream that is not new. Trailers are discarded.
fn on_trailers(
    streams: &mut State,
    start: BlockStart,
    block: &RequestHeaders,
) -> Result<(), ErrorCode> {
    let id = u64::from(start.stream);
    let is_request = matches!(block, RequestHeaders::Request(..));
    match streams.open.get(&id) {
        // A request must have a new stream ID (RFC 9113 5.1.1).
        None if is_request && streams.last_ended == Some(id) => {
            return Err(ErrorCode::StreamClosed);
        }
        None if is_request => return Err(ErrorCode::Protocol),
        Some(stream) if stream.upload.is_complete => streams.reset(id, ErrorCode::StreamClosed),
        _ if is_request || !start.is_last => streams.reset(id, ErrorCode::Protocol),
        _ => streams.recv_data(id, &[], 0, true),
    }
    Ok(())
}

/// Returns the stream on which a priority field makes its own stream depend.
fn parent([stream @ .., _weight]: [u8; 5]) -> u32 {
    frame::number(stream)
}

/// Strips the padding from a frame's payload.
fn without_padding(header: Header, payload: &[u8]) -> Result<&[u8], ErrorCode> {
    if !header.has(frame::PADDED) {
        return Ok(payload);
    }
    let (&padding, rest) = payload.split_first().ok_or(ErrorCode::FrameSize)?;
    let end = rest.len().checked_sub(usize::from(padding)).ok_or(ErrorCode::Protocol)?;
    Ok(&rest[..end])
}

/// The highest possible stream ID.
const STREAM_MAX: u32 = 0x7fff_ffff;
/// The payload of the shutdown PING, whose acknowledgement follows the client's last requests.
const SHUTDOWN_PING: [u8; 8] = *b"last one";
/// The payload of the PING with which grpc-go estimates the bandwidth-delay product. It sends one
/// whenever it receives data and has none outstanding, so an immediate acknowledgement would cost a
/// read and a write per response. The acknowledgement waits for [`BANDWIDTH_SAMPLE_BYTES`] or the
/// next keep-alive tick instead. Keep-alive PINGs have another payload.
pub(super) const BANDWIDTH_PING: [u8; 8] = [2, 4, 16, 16, 9, 14, 7, 7];
/// Well below the 2/3 of 64 KiB at which the client would enlarge its window.
const BANDWIDTH_SAMPLE_BYTES: usize = 16 << 10;

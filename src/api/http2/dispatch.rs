//! Processes the frames that a client sends.

use std::sync::Arc;

use bytes::BufMut;
use http::{HeaderMap, Request, StatusCode};

use super::frame::{self, ErrorCode, Header};
use super::header_block::{self, RequestHeaders};
use super::hpack::Decoder;
use super::limits::{
    DEFAULT_WINDOW_BYTES, HEADER_BYTES_MAX, STREAM_WINDOW_BYTES, STREAMS_MAX, TASKS_MAX,
    WINDOW_BYTES,
};
use super::streams::{SEND_WINDOW_MAX, Streams};

/// The state for processing the incoming frames of a connection.
pub(super) struct Frames {
    pub(super) streams: Arc<Streams>,
    /// New requests from the frames just processed, whose tasks have yet to be spawned.
    pub(super) new_requests: Vec<(u64, Request<()>)>,
    /// The highest stream ID that the client has used.
    pub(super) last: u32,
    decoder: Decoder,
    /// A header block that awaits CONTINUATION frames.
    partial: Option<Partial>,
    /// Whether the client has sent its initial SETTINGS frame.
    has_settings: bool,
    shutdown: Shutdown,
}

struct Partial {
    stream: u32,
    is_last: bool,
    fields: Vec<u8>,
}

/// The stage of a graceful shutdown (RFC 9113 6.8).
#[derive(Clone, Copy, PartialEq, Eq)]
enum Shutdown {
    No,
    /// The first GOAWAY has been sent, but the client may not have received it yet.
    Announced,
    /// The final GOAWAY has been sent, and new streams are ignored.
    Draining,
}

impl Frames {
    /// Creates the state and queues the server's initial SETTINGS frame.
    pub(super) fn new(streams: Arc<Streams>) -> Frames {
        write_settings(&mut streams.lock().out);
        Frames {
            streams,
            new_requests: Vec::new(),
            last: 0,
            decoder: Decoder::default(),
            partial: None,
            has_settings: false,
            shutdown: Shutdown::No,
        }
    }

    /// Starts a graceful shutdown with GOAWAY and PING. Requests in flight are still served,
    /// because the acknowledgement of the PING arrives after them.
    pub(super) fn start_shutdown(&mut self) {
        self.shutdown = Shutdown::Announced;
        let out = &mut self.streams.lock().out;
        frame::go_away(out, STREAM_MAX, ErrorCode::NoError);
        frame::write(out, frame::PING, 0, 0, &SHUTDOWN_PING);
    }

    /// Whether the graceful shutdown is complete: all responses have been written.
    pub(super) fn is_finished(&self) -> bool {
        let streams = self.streams.lock();
        self.shutdown == Shutdown::Draining && streams.open.is_empty() && streams.out.is_empty()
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
            Some(partial) => (header.kind, header.stream) == (frame::CONTINUATION, partial.stream),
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
            frame::PRIORITY if header.stream == 0 => Err(ErrorCode::Protocol),
            frame::PRIORITY if payload.len() != 5 => Err(ErrorCode::FrameSize),
            frame::GO_AWAY if header.stream != 0 => Err(ErrorCode::Protocol),
            frame::PUSH_PROMISE => Err(ErrorCode::Protocol),
            _ => Ok(()),
        }
    }

    fn data(&mut self, header: Header, payload: &[u8]) -> Result<(), ErrorCode> {
        self.check_opened(header.stream)?;
        let data = without_padding(header, payload)?;
        let is_last = header.has(frame::END_STREAM);
        self.streams.lock().recv_data(u64::from(header.stream), data, payload.len(), is_last)
    }

    fn headers(&mut self, header: Header, payload: &[u8]) -> Result<(), ErrorCode> {
        if header.stream.is_multiple_of(2) {
            return Err(ErrorCode::Protocol);
        }
        let mut fields = without_padding(header, payload)?;
        if header.has(frame::WITH_PRIORITY) {
            fields = fields.get(5..).ok_or(ErrorCode::FrameSize)?;
        }
        let is_last = header.has(frame::END_STREAM);
        if header.has(frame::END_HEADERS) {
            return self.on_header_block(header.stream, is_last, fields);
        }
        self.partial = Some(Partial { stream: header.stream, is_last, fields: fields.into() });
        Ok(())
    }

    fn continuation(&mut self, header: Header, payload: &[u8]) -> Result<(), ErrorCode> {
        let partial = self.partial.as_mut().ok_or(ErrorCode::Protocol)?;
        partial.fields.extend_from_slice(payload);
        if partial.fields.len() > HEADER_BYTES_MAX {
            return Err(ErrorCode::EnhanceYourCalm);
        }
        if !header.has(frame::END_HEADERS) {
            return Ok(());
        }
        let Partial { stream, is_last, fields } = self.partial.take().ok_or(ErrorCode::Protocol)?;
        self.on_header_block(stream, is_last, &fields)
    }

    /// Processes a complete header block: the headers of a request, or its trailers.
    fn on_header_block(&mut self, id: u32, is_last: bool, fields: &[u8]) -> Result<(), ErrorCode> {
        let block = header_block::read(&mut self.decoder, fields, HEADER_BYTES_MAX);
        let block = block.map_err(|_| ErrorCode::Compression)?;
        let mut streams = self.streams.lock();
        if id <= self.last {
            // A second header block holds trailers, which are discarded. The stream may be closed.
            return if is_last {
                streams.recv_data(u64::from(id), &[], 0, true)
            } else {
                Err(ErrorCode::Protocol)
            };
        }
        self.last = id;
        let request = match block {
            _ if self.shutdown == Shutdown::Draining => return Ok(()),
            _ if streams.open.len() >= STREAMS_MAX
                || Arc::strong_count(&self.streams) >= TASKS_MAX =>
            {
                frame::reset(&mut streams.out, id, ErrorCode::Refused);
                return Ok(());
            }
            RequestHeaders::Malformed => {
                frame::reset(&mut streams.out, id, ErrorCode::Protocol);
                return Ok(());
            }
            RequestHeaders::TooLong => {
                streams.open_stream(u64::from(id), is_last, None);
                let status = StatusCode::REQUEST_HEADER_FIELDS_TOO_LARGE;
                let write = |out: &mut _| header_block::write(out, status, &HeaderMap::new());
                let _ = streams.send_headers(u64::from(id), true, write);
                return Ok(());
            }
            RequestHeaders::Request(request) => request,
        };
        let length = header_block::content_length(request.headers());
        if is_last && length.is_some_and(|bytes| bytes > 0) {
            frame::reset(&mut streams.out, id, ErrorCode::Protocol);
            return Ok(());
        }
        streams.open_stream(u64::from(id), is_last, length);
        self.new_requests.push((u64::from(id), request));
        Ok(())
    }

    fn reset(&mut self, header: Header, payload: &[u8]) -> Result<(), ErrorCode> {
        self.check_opened(header.stream)?;
        if payload.len() != 4 {
            return Err(ErrorCode::FrameSize);
        }
        self.streams.lock().cancel(u64::from(header.stream));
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
        let mut new_window = None;
        for [name_1, name_2, value @ ..] in settings {
            let value = u32::from_be_bytes(*value);
            match u16::from_be_bytes([*name_1, *name_2]) {
                ENABLE_PUSH if value > 1 => return Err(ErrorCode::Protocol),
                HEADER_TABLE_SIZE => streams.table_size_changed = true,
                INITIAL_WINDOW_SIZE if value > SEND_WINDOW_MAX => {
                    return Err(ErrorCode::FlowControl);
                }
                INITIAL_WINDOW_SIZE => new_window = Some(value),
                MAX_FRAME_SIZE if !(1 << 14..1 << 24).contains(&value) => {
                    return Err(ErrorCode::Protocol);
                }
                _ => {}
            }
        }
        // Apply only the last initial window size, because each change updates every stream.
        new_window.map_or(Ok(()), |bytes| streams.set_initial_window(bytes))?;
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
        let out = &mut self.streams.lock().out;
        if !header.has(frame::ACK) {
            frame::write(out, frame::PING, frame::ACK, 0, payload);
        } else if self.shutdown == Shutdown::Announced && payload == SHUTDOWN_PING {
            self.shutdown = Shutdown::Draining;
            frame::go_away(out, self.last, ErrorCode::NoError);
        }
        Ok(())
    }

    fn window(&mut self, header: Header, payload: &[u8]) -> Result<(), ErrorCode> {
        let bytes = frame::number(payload.try_into().map_err(|_| ErrorCode::FrameSize)?);
        if header.stream != 0 {
            self.check_opened(header.stream)?;
        }
        let mut streams = self.streams.lock();
        let widened = match bytes {
            0 => Err(ErrorCode::Protocol),
            _ => streams.grow_window(u64::from(header.stream), bytes),
        };
        match widened {
            Err(code) if header.stream != 0 => {
                frame::reset(&mut streams.out, header.stream, code);
                streams.cancel(u64::from(header.stream));
                Ok(())
            }
            widened => widened,
        }
    }

    /// Fails with a protocol error unless the client has opened this stream.
    fn check_opened(&self, stream: u32) -> Result<(), ErrorCode> {
        if stream == 0 || stream > self.last { Err(ErrorCode::Protocol) } else { Ok(()) }
    }
}

fn write_settings(out: &mut Vec<u8>) {
    let settings = [
        (MAX_CONCURRENT_STREAMS, STREAMS_MAX),
        (INITIAL_WINDOW_SIZE, STREAM_WINDOW_BYTES),
        (MAX_HEADER_LIST_SIZE, HEADER_BYTES_MAX),
    ];
    let mut payload = Vec::new();
    for (name, value) in settings {
        payload.put_u16(name);
        payload.put_u32(value as u32);
    }
    frame::write(out, frame::SETTINGS, 0, 0, &payload);
    frame::window_update(out, 0, WINDOW_BYTES - DEFAULT_WINDOW_BYTES);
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

const HEADER_TABLE_SIZE: u16 = 1;
const ENABLE_PUSH: u16 = 2;
const MAX_CONCURRENT_STREAMS: u16 = 3;
const INITIAL_WINDOW_SIZE: u16 = 4;
const MAX_FRAME_SIZE: u16 = 5;
const MAX_HEADER_LIST_SIZE: u16 = 6;
/// The highest possible stream ID.
const STREAM_MAX: u32 = 0x7fff_ffff;
/// The payload of the shutdown PING, whose acknowledgement follows the client's last requests.
const SHUTDOWN_PING: [u8; 8] = *b"last one";

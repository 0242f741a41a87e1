//! Encodes and decodes HTTP/2 frames: a nine-byte header followed by a payload.

use bytes::BufMut;

use super::limits::HEADER_BYTES_MAX;

/// The size of a frame header.
pub(super) const HEADER_BYTES: usize = 9;
/// The largest payload that this server accepts, and the size that every client must accept.
pub(super) const PAYLOAD_BYTES_MAX: usize = 16 << 10;

pub(super) const DATA: u8 = 0;
pub(super) const HEADERS: u8 = 1;
pub(super) const PRIORITY: u8 = 2;
pub(super) const RST_STREAM: u8 = 3;
pub(super) const SETTINGS: u8 = 4;
pub(super) const PUSH_PROMISE: u8 = 5;
pub(super) const PING: u8 = 6;
pub(super) const GO_AWAY: u8 = 7;
pub(super) const WINDOW_UPDATE: u8 = 8;
pub(super) const CONTINUATION: u8 = 9;

pub(super) const END_STREAM: u8 = 0x1;
pub(super) const ACK: u8 = 0x1;
pub(super) const END_HEADERS: u8 = 0x4;
pub(super) const PADDED: u8 = 0x8;
pub(super) const WITH_PRIORITY: u8 = 0x20;

pub(super) const HEADER_TABLE_SIZE: u16 = 1;
pub(super) const ENABLE_PUSH: u16 = 2;
pub(super) const MAX_CONCURRENT_STREAMS: u16 = 3;
pub(super) const INITIAL_WINDOW_SIZE: u16 = 4;
pub(super) const MAX_FRAME_SIZE: u16 = 5;
pub(super) const MAX_HEADER_LIST_SIZE: u16 = 6;

/// The error code of a RST_STREAM or GOAWAY frame (RFC 9113 7).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ErrorCode {
    NoError = 0,
    Protocol = 1,
    Internal = 2,
    FlowControl = 3,
    StreamClosed = 5,
    FrameSize = 6,
    Refused = 7,
    Compression = 9,
    EnhanceYourCalm = 11,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Header {
    pub(super) length: usize,
    pub(super) kind: u8,
    pub(super) flags: u8,
    /// The stream ID; 0 for frames that apply to the connection.
    pub(super) stream: u32,
}

impl Header {
    /// Parses the frame header at the start of `bytes`; `None` if it is incomplete.
    pub(super) fn read(bytes: &[u8]) -> Option<Header> {
        let [a, b, c, kind, flags, stream @ ..] = *bytes.first_chunk::<HEADER_BYTES>()?;
        let length = u32::from_be_bytes([0, a, b, c]) as usize;
        Some(Header { length, kind, flags, stream: number(stream) })
    }

    pub(super) fn write(self, out: &mut Vec<u8>) {
        out.put_uint(self.length as u64, 3);
        out.put_u8(self.kind);
        out.put_u8(self.flags);
        out.put_u32(self.stream);
    }

    pub(super) fn has(self, flag: u8) -> bool {
        self.flags & flag != 0
    }
}

/// Decodes a 31-bit integer, ignoring the reserved high bit.
pub(super) fn number(bytes: [u8; 4]) -> u32 {
    u32::from_be_bytes(bytes) & 0x7fff_ffff
}

/// Appends a frame. The payload must not exceed the maximum frame size.
pub(super) fn write(out: &mut Vec<u8>, kind: u8, flags: u8, stream: u32, payload: &[u8]) {
    Header { length: payload.len(), kind, flags, stream }.write(out);
    out.put_slice(payload);
}

/// Appends the server's first SETTINGS frame.
pub(super) fn initial_settings(out: &mut Vec<u8>, streams_max: usize, window: usize) {
    let all = [
        (MAX_CONCURRENT_STREAMS, streams_max),
        (INITIAL_WINDOW_SIZE, window),
        (MAX_HEADER_LIST_SIZE, HEADER_BYTES_MAX),
    ];
    settings(out, &all);
}

/// Appends a SETTINGS frame that changes the initial window of all streams.
pub(super) fn initial_window(out: &mut Vec<u8>, bytes: usize) {
    settings(out, &[(INITIAL_WINDOW_SIZE, bytes)]);
}

fn settings(out: &mut Vec<u8>, settings: &[(u16, usize)]) {
    Header { length: 6 * settings.len(), kind: SETTINGS, flags: 0, stream: 0 }.write(out);
    for &(name, value) in settings {
        out.put_u16(name);
        out.put_u32(value as u32);
    }
}

/// Appends a RST_STREAM frame.
pub(super) fn reset(out: &mut Vec<u8>, stream: u32, code: ErrorCode) {
    write(out, RST_STREAM, 0, stream, &(code as u32).to_be_bytes());
}

/// Appends a WINDOW_UPDATE frame that lets the client send `bytes` more.
pub(super) fn window_update(out: &mut Vec<u8>, stream: u32, bytes: usize) {
    write(out, WINDOW_UPDATE, 0, stream, &(bytes as u32).to_be_bytes());
}

/// Appends a GOAWAY frame: streams with IDs above `last` will not be processed.
pub(super) fn go_away(out: &mut Vec<u8>, last: u32, code: ErrorCode) {
    let payload = (u64::from(last) << 32) | code as u64;
    write(out, GO_AWAY, 0, 0, &payload.to_be_bytes());
}

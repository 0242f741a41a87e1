//! Framing of all messages on a QUIC stream.
//!
//! | offset | size | meaning |
//! |---|---|---|
//! | 0 | 4 | `len`: bytes that follow this field (header rest + body), little-endian |
//! | 4 | 1 | `kind`: [`FrameKind`] |
//! | 5 | 1 | `flags`: 0 in version 1, anything else is rejected |
//! | 6 | 8 | `request_id`: chosen by the requester, echoed in the reply; 0 if there is no reply |
//! | 14 | len - 10 | body |
//!
//! There is no checksum: the stream is authenticated by TLS.

use bytes::{Buf, BufMut, Bytes, BytesMut};
use serde::Deserialize;

use super::{Malformed, variant};

/// The size of a frame header.
pub const HEADER_BYTES: usize = 14;
const AFTER_LEN_BYTES: usize = HEADER_BYTES - 4;
/// The buffer size that an idle stream may retain.
const COMPACT_BYTES: usize = 16 << 10;
/// The length from which a received frame has a buffer of its own.
const LONG_FRAME_BYTES: usize = 8 << 10;
/// The factor by which that buffer grows.
const GROWTH: usize = 4;

/// The kind of a frame's body. Variants must be declared in numeric order.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize)]
#[repr(u8)]
pub enum FrameKind {
    /// [`super::handshake::Hello`], the first frame of a client connection's first stream.
    Hello = 1,
    /// [`super::command::Command`], to be replicated.
    Write = 2,
    /// [`super::client::Get`].
    Get = 3,
    /// [`super::client::Scan`], on its own stream. Many [`FrameKind::Reply`] frames follow.
    Scan = 4,
    /// Requests the node's status. The body is empty.
    Status = 5,
    /// [`super::client::Reply`].
    Reply = 6,
    /// Like [`FrameKind::Write`], for a client that cannot reach the leader: a follower forwards
    /// the write.
    WriteAnywhere = 7,
    /// [`super::client::Manage`].
    Manage = 8,
    /// Requests a current snapshot on its own stream. The body is empty, or a
    /// [`SnapshotKind`](super::client::SnapshotKind). Many [`FrameKind::Reply`] frames follow.
    GetSnapshot = 9,
    /// A [`super::command::Command`] with a transaction. The reply is
    /// [`Transacted`](super::client::Reply::Transacted) with the results.
    Transact = 10,
    /// Like [`FrameKind::Transact`], but a follower forwards it to the leader.
    TransactAnywhere = 11,
    /// [`super::client::Query`].
    Query = 12,
    /// [`super::lease::LeaseRequest`]. A follower forwards it to the leader.
    Lease = 13,
    /// [`super::client::Watch`], on its own stream. Many [`FrameKind::Reply`] frames follow.
    Watch = 14,
    /// [`super::inspect::AdminRequest`].
    Inspect = 15,
    /// A message of the consensus protocol, see [`super::peer`].
    Raft = 16,
    /// [`super::peer::SnapshotHeader`]: a snapshot follows.
    Snapshot = 17,
    /// A chunk of a snapshot file: its offset (8 bytes, little-endian) and its bytes.
    SnapshotChunk = 18,
    /// [`super::peer::SnapshotDone`].
    SnapshotDone = 19,
    /// A forwarded write in an obsolete form; see [`FrameKind::is_obsolete_forward`].
    Forward = 20,
    /// [`super::peer::PeerHello`], the first frame of a peer connection's first stream.
    PeerHello = 21,
    /// [`super::peer::FetchEntries`], on its own stream. A [`FrameKind::Fetched`] follows.
    Fetch = 22,
    /// [`super::peer::Fetched`].
    Fetched = 23,
    /// [`super::peer::SnapshotWanted`].
    SnapshotWanted = 24,
    /// [`super::peer::StateHash`].
    StateHash = 25,
    /// Requests the membership, with an empty body on its own stream. See [`FrameKind::Members`].
    GetMembers = 26,
    /// [`crate::raft::MembershipAt`].
    Members = 27,
    /// A forwarded lease request in an obsolete form.
    ForwardLease = 28,
    /// A forwarded membership change in an obsolete form.
    ForwardManage = 29,
    /// [`super::report::Question`], on its own stream. A [`FrameKind::Report`] follows.
    GetReport = 30,
    /// [`super::report::Report`].
    Report = 31,
    /// [`super::peer::SyncTime`].
    SyncTime = 32,
    /// [`super::peer::SnapshotSkip`].
    SnapshotSkip = 33,
    /// [`super::peer::FetchKeys`], on its own stream. Many [`FrameKind::FetchedKeys`] follow.
    FetchKeys = 34,
    /// [`super::peer::FetchedKeys`].
    FetchedKeys = 35,
    /// A client's request, forwarded with all that the leader needs to authorize it: a
    /// [`super::peer::ForwardKind`], a [`super::peer::ForwardedClient`], and the request.
    ForwardRequest = 36,
    /// [`super::peer::ResourceReport`].
    Resources = 37,
    /// [`super::peer::FetchRange`], on its own stream. Many [`FrameKind::FetchedKeys`] follow.
    FetchRange = 38,
    /// [`super::peer::FetchSnapshot`], on its own stream. A [`FrameKind::Snapshot`] and its chunks
    /// follow.
    FetchSnapshot = 39,
    /// [`super::peer::StartRequest`], on its own connection.
    StartRequest = 40,
    /// [`super::peer::StartResponse`].
    StartResponse = 41,
    /// [`super::client::History`], on its own stream. Many [`FrameKind::Reply`] frames follow.
    History = 42,
    /// [`super::inspect::PageRequest`], on its own stream. Many [`FrameKind::Reply`] frames follow.
    Page = 43,
    /// [`super::peer::RelayedRequest`], on its own stream. A [`FrameKind::Reply`] follows.
    Relay = 44,
    /// [`super::peer::FetchValue`], on its own stream.
    FetchValue = 45,
    /// The bytes that [`FrameKind::FetchValue`] has requested.
    FetchedValue = 46,
}

impl FrameKind {
    /// Whether this is a forwarded request without its client's certificate and etcd user, which a
    /// leader cannot authorize. A follower of release 0.1.4 sends these until it has caught up.
    pub fn is_obsolete_forward(self) -> bool {
        matches!(self, FrameKind::Forward | FrameKind::ForwardLease | FrameKind::ForwardManage)
    }

    pub(super) fn from_u8(kind: u8) -> Option<FrameKind> {
        variant(u32::from(kind).checked_sub(1)?)
    }
}

/// One complete frame. The body shares the buffer it was read into.
#[derive(Clone, Debug)]
pub struct Frame {
    /// The kind of the body.
    pub kind: FrameKind,
    /// Matches a reply to its request.
    pub request_id: u64,
    /// The payload.
    pub body: Bytes,
}

impl Frame {
    /// Decodes a QUIC datagram, which holds exactly one frame.
    pub(crate) fn from_datagram(datagram: &[u8]) -> Result<Frame, Malformed> {
        let mut decoder = FrameDecoder::new(datagram.len());
        decoder.push(datagram);
        match decoder.next_frame()? {
            Some(frame) if decoder.is_at_frame_boundary() => Ok(frame),
            _ => Err(Malformed("datagram")),
        }
    }
}

/// Appends a frame whose body is written by `body` to `buffer`.
///
/// # Panics
/// If the body is longer than a frame may be: callers check values against their limits first.
pub fn encode_frame(
    buffer: &mut Vec<u8>,
    kind: FrameKind,
    request_id: u64,
    body: impl FnOnce(&mut Vec<u8>),
) {
    let start = buffer.len() + HEADER_BYTES;
    buffer.resize(start, 0);
    body(buffer);
    let header = encode_header(kind, request_id, buffer.len() - start);
    buffer[start - HEADER_BYTES..start].copy_from_slice(&header);
}

/// The header of a frame whose body of `body_bytes` is sent separately, without a copy.
///
/// # Panics
/// If the body is longer than a frame may be.
pub fn encode_header(kind: FrameKind, request_id: u64, body_bytes: usize) -> [u8; HEADER_BYTES] {
    let len = u32::try_from(AFTER_LEN_BYTES + body_bytes)
        .expect("bodies are checked against FRAME_BYTES_MAX");
    let mut header = [0; HEADER_BYTES];
    let mut out = &mut header[..];
    out.put_u32_le(len);
    out.put_u8(kind as u8);
    out.put_u8(0);
    out.put_u64_le(request_id);
    header
}

/// The request ID of an encoded frame.
///
/// # Panics
/// If the frame is shorter than a header.
#[cfg(feature = "server")]
pub(crate) fn request_id_of(frame: &[u8]) -> u64 {
    (&frame[HEADER_BYTES - size_of::<u64>()..]).get_u64_le()
}

/// Reassembles frames from a byte stream that is split at arbitrary points.
///
/// Buffers at most one incomplete frame plus one chunk. A length above the limit is rejected before
/// memory is allocated for it.
#[derive(Debug)]
pub struct FrameDecoder {
    frame_bytes_max: usize,
    buffer: BytesMut,
    /// The largest size that the buffer has reached, as an estimate of its allocation.
    pinned_bytes: usize,
}

impl FrameDecoder {
    /// Creates a decoder that rejects frames longer than `frame_bytes_max` (header included).
    pub fn new(frame_bytes_max: usize) -> FrameDecoder {
        FrameDecoder { frame_bytes_max, buffer: BytesMut::new(), pinned_bytes: 0 }
    }

    /// Changes the maximum frame length (header included).
    pub fn set_frame_bytes_max(&mut self, frame_bytes_max: usize) {
        self.frame_bytes_max = frame_bytes_max;
    }

    /// Decodes the next chunks of the stream, appends the complete frames, and drops the chunks.
    ///
    /// # Errors
    /// [`Malformed`] for an invalid length, kind or flag, after appending the earlier frames. The
    /// stream is then unusable.
    pub fn decode(
        &mut self,
        chunks: &mut [Bytes],
        frames: &mut Vec<Frame>,
    ) -> Result<(), Malformed> {
        let mut arrived_bytes: usize = chunks.iter().map(Bytes::len).sum();
        for chunk in chunks.iter_mut().map(std::mem::take) {
            let mut rest = &chunk[..];
            while !rest.is_empty() {
                let count = self.make_space(rest, arrived_bytes);
                self.push(&rest[..count]);
                rest = &rest[count..];
                arrived_bytes -= count;
                while let Some(frame) = self.next_frame()? {
                    frames.push(frame);
                }
            }
        }
        Ok(())
    }

    /// Makes space for a prefix of `next`, which starts the arrived bytes, and returns its length.
    ///
    /// Short frames share a buffer, and a long one has its own. Its size is the frame's length
    /// divided by a power of [`GROWTH`], so that few bytes are copied twice, and a length prefix
    /// alone causes no allocation.
    fn make_space(&mut self, next: &[u8], arrived_bytes: usize) -> usize {
        let buffered = self.buffer.len();
        let start = if buffered == 0 { next } else { &self.buffer };
        let frame_bytes =
            start.first_chunk().map_or(0, |len| u32::from_le_bytes(*len) as usize + 4);
        if frame_bytes < LONG_FRAME_BYTES {
            if self.buffer.capacity() < buffered + next.len() {
                self.buffer.reserve(arrived_bytes);
                self.pinned_bytes = self.pinned_bytes.max(buffered + arrived_bytes);
            }
            return next.len();
        }

        let count = next.len().min(frame_bytes - buffered);
        if self.buffer.capacity() < buffered + count {
            let mut capacity = frame_bytes;
            while capacity / GROWTH >= buffered + arrived_bytes {
                capacity /= GROWTH;
            }
            // `with_capacity` would also become the size of later buffers.
            let mut buffer = BytesMut::new();
            buffer.reserve(capacity);
            buffer.extend_from_slice(&self.buffer);
            self.buffer = buffer;
            self.pinned_bytes = buffered;
        }
        count
    }

    /// Appends a copy of the next bytes of the stream. Retaining the chunk itself would pin its
    /// whole receive buffer.
    fn push(&mut self, chunk: &[u8]) {
        self.buffer.extend_from_slice(chunk);
        self.pinned_bytes = self.pinned_bytes.max(self.buffer.len());
    }

    /// The next complete frame, or `None` until more bytes arrive.
    fn next_frame(&mut self) -> Result<Option<Frame>, Malformed> {
        let Some(len) = self.buffer.first_chunk::<4>() else { return Ok(None) };
        let len = u32::from_le_bytes(*len) as usize;
        if len < AFTER_LEN_BYTES || len + 4 > self.frame_bytes_max {
            return Err(Malformed("frame length"));
        }
        if self.buffer.len() < len + 4 {
            // Do not reserve `len` bytes: a length prefix alone must not cause an allocation.
            return Ok(None);
        }
        let mut frame = self.buffer.split_to(len + 4).freeze();
        frame.advance(4);
        let kind = FrameKind::from_u8(frame.get_u8()).ok_or(Malformed("frame kind"))?;
        if frame.get_u8() != 0 {
            return Err(Malformed("frame flags"));
        }
        let request_id = frame.get_u64_le();
        Ok(Some(Frame { kind, request_id, body: frame }))
    }

    /// Whether the stream may end here, between two frames.
    pub fn is_at_frame_boundary(&self) -> bool {
        self.buffer.is_empty()
    }

    /// The number of buffered bytes of the incomplete frame.
    pub fn partial_bytes(&self) -> usize {
        self.buffer.len()
    }

    /// Shrinks the buffer if earlier frames left it much larger than its contents.
    pub fn compact(&mut self) {
        if self.pinned_bytes >= COMPACT_BYTES && self.buffer.len() < self.pinned_bytes / 2 {
            self.buffer = BytesMut::from(&self.buffer[..]);
            self.pinned_bytes = self.buffer.len();
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn each_kind_is_read_by_the_number_that_it_is_written_with() {
        let kinds: Vec<u8> =
            (0..=u8::MAX).filter_map(FrameKind::from_u8).map(|it| it as u8).collect();
        let last = FrameKind::FetchedValue as u8;
        assert_eq!(kinds, (1..=last).collect::<Vec<_>>());
    }

    #[test]
    fn frames_survive_every_way_of_cutting_the_stream() {
        let mut stream = Vec::new();
        encode_frame(&mut stream, FrameKind::Write, 7, |body| body.extend_from_slice(b"hello"));
        stream.extend_from_slice(&encode_header(FrameKind::Get, u64::MAX, 3));
        stream.extend_from_slice(b"key");
        encode_frame(&mut stream, FrameKind::Status, 9, |_| ());
        for chunk_bytes in 1..=stream.len() {
            let mut decoder = FrameDecoder::new(64);
            let mut frames = Vec::new();
            for chunk in stream.chunks(chunk_bytes) {
                decoder.push(chunk);
                while let Some(frame) = decoder.next_frame().unwrap() {
                    frames.push((frame.kind, frame.request_id, frame.body.to_vec()));
                }
            }
            let expected = vec![
                (FrameKind::Write, 7, b"hello".to_vec()),
                (FrameKind::Get, u64::MAX, b"key".to_vec()),
                (FrameKind::Status, 9, vec![]),
            ];
            assert_eq!(frames, expected, "in chunks of {chunk_bytes}");
            assert!(decoder.is_at_frame_boundary());
        }
    }

    #[test]
    fn a_partial_frame_does_not_pin_the_memory_of_earlier_frames() {
        let mut decoder = FrameDecoder::new(1 << 20);
        let mut long = Vec::new();
        encode_frame(&mut long, FrameKind::Write, 1, |body| body.resize(100_000, 1));
        decoder.push(&[&long[..], &encode_header(FrameKind::Get, 2, 3), b"k"].concat());
        assert!(decoder.next_frame().unwrap().is_some() && decoder.next_frame().unwrap().is_none());
        assert!(decoder.pinned_bytes > 100_000);
        decoder.compact();
        assert_eq!((decoder.partial_bytes(), decoder.pinned_bytes), (15, 15));
        assert!(decoder.buffer.capacity() < 100);
        decoder.push(b"ey");
        assert_eq!(decoder.next_frame().unwrap().unwrap().body, "key");
    }

    #[test]
    fn a_burst_of_short_frames_leaves_no_buffer() {
        let mut decoder = FrameDecoder::new(64);
        let mut chunks = vec![Bytes::copy_from_slice(&encode_header(FrameKind::Get, 1, 0)); 10_000];
        decoder.decode(&mut chunks, &mut Vec::new()).unwrap();
        decoder.compact();
        assert!(!decoder.buffer.try_reclaim(COMPACT_BYTES));
    }

    #[test]
    fn invalid_lengths_kinds_and_flags_are_rejected() {
        let good = encode_header(FrameKind::Get, 1, 0);
        for (at, byte) in [(0, 9), (3, 0xFF), (4, 0), (4, 99), (5, 1)] {
            let mut bad = good;
            bad[at] = byte;
            let mut decoder = FrameDecoder::new(1024);
            decoder.push(&bad);
            assert!(decoder.next_frame().is_err(), "byte {at} = {byte}");
        }
    }

    proptest! {
        #[test]
        fn reads_of_any_size_give_the_frames_in_a_bounded_buffer(
            lengths in proptest::collection::vec(prop_oneof![0..64usize, 8000..90_000usize], 1..8),
            chunk_bytes in 1..3000usize,
            read_chunks in 1..40usize,
        ) {
            let bodies: Vec<Vec<u8>> =
                lengths.iter().map(|&len| (0..len).map(|at| (at % 251) as u8).collect()).collect();
            let mut stream = Vec::new();
            for body in &bodies {
                encode_frame(&mut stream, FrameKind::Write, 1, |it| it.extend_from_slice(body));
            }
            let mut chunks = Vec::from_iter(stream.chunks(chunk_bytes).map(Bytes::copy_from_slice));

            let (mut decoder, mut frames) = (FrameDecoder::new(1 << 20), Vec::new());
            for read in chunks.chunks_mut(read_chunks) {
                decoder.decode(read, &mut frames).unwrap();
                decoder.compact();
                let held = decoder.partial_bytes() + chunk_bytes * read_chunks + COMPACT_BYTES;
                prop_assert!(decoder.buffer.capacity() <= GROWTH * held);
            }
            prop_assert!(decoder.is_at_frame_boundary());
            prop_assert!(frames.iter().map(|frame| &frame.body).eq(&bodies));
        }

        #[test]
        fn any_bytes_give_frames_or_an_error(
            bytes in proptest::collection::vec(any::<u8>(), 0..256)
        ) {
            let mut decoder = FrameDecoder::new(128);
            decoder.push(&bytes);
            while let Ok(Some(frame)) = decoder.next_frame() {
                prop_assert!(frame.body.len() + HEADER_BYTES <= 128);
            }
        }
    }
}

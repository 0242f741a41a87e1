//! The fuzzing entry point for frames and HPACK. The tests below feed it corrupted conversations.

use std::sync::Arc;
use std::task::{Context, Poll, Waker};

use http::{HeaderMap, StatusCode};

use super::account::Quota;
use super::dispatch::Frames;
use super::frame::{self, Header};
use super::header_block;
use super::incoming::Progress;
use super::streams::{AbortOnDrop, State, Streams};
use crate::quic::Meter;

/// Processes the bytes that a client sends after its preface and its first SETTINGS frame, without
/// a runtime and with small memory limits. Returns the number of complete responses.
///
/// # Panics
/// If the server sends a malformed frame, or if its memory accounting is inconsistent.
pub(in crate::api) fn read_frames(input: &[u8]) -> usize {
    let meters = [Meter::new(256 << 10), Meter::new(64 << 10)];
    let [streams, uploads] = meters.clone();
    let quota = Quota {
        guaranteed_bytes: streams.bytes_max(),
        streams,
        uploads,
        is_probe: |_, _| false,
        admit: Arc::new(|| true),
        keep_alive: Default::default(),
    };
    let streams = Streams::new(quota);
    let mut frames = Frames::new(Arc::clone(&streams));
    let mut unread = Vec::new();
    frame::write(&mut unread, frame::SETTINGS, 0, 0, &[]);
    let mut handlers = Vec::new();
    let mut responses = 0;
    for chunk in input.chunks(CHUNK_BYTES) {
        unread.extend_from_slice(chunk);
        let Ok(consumed) = frames.process(&unread) else { break };
        unread.drain(..consumed);
        handlers.extend(frames.new_requests.drain(..).map(|(id, _)| Handler::new(id)));
        let mut state = streams.lock();
        handlers.retain_mut(|handler| handler.poll(&mut state).is_pending());
        state.settle(frames.buffer_bytes());
        responses += count_responses(&std::mem::take(&mut state.out));
    }
    drop(AbortOnDrop(Arc::clone(&streams)));
    let mut state = streams.lock();
    state.account.settle(0);
    assert_eq!(state.account.used(), 0, "closed streams must not be charged");
    assert_eq!(meters.map(|meter| meter.bytes()), [0, 0], "the meters must be empty");
    responses
}

/// Stands in for a request's task: reads the body, and sends a short response.
struct Handler {
    id: u64,
    request: Progress,
    has_responded: bool,
    response: &'static [u8],
}

impl Handler {
    fn new(id: u64) -> Handler {
        Handler { id, request: Progress::default(), has_responded: false, response: &[0; 100] }
    }

    fn poll(&mut self, state: &mut State) -> Poll<()> {
        let context = &mut Context::from_waker(Waker::noop());
        // Every other stream responds first, as a streaming call does.
        if self.id % 4 == 1 {
            self.respond(state);
        }
        while !self.request.is_finished {
            let _ = std::task::ready!(state.poll_data(self.id, &mut self.request, context));
        }
        self.respond(state);
        while !self.response.is_empty()
            && std::task::ready!(state.poll_send(self.id, &mut self.response, true, context))
                .is_ok()
        {}
        Poll::Ready(())
    }

    fn respond(&mut self, state: &mut State) {
        if !std::mem::replace(&mut self.has_responded, true) {
            let write = |out: &mut _| header_block::write(out, StatusCode::OK, &HeaderMap::new());
            let _ = state.send_headers(self.id, false, write);
        }
    }
}

/// Checks the server's output, and counts the responses that end in it.
fn count_responses(mut out: &[u8]) -> usize {
    let mut responses = 0;
    while !out.is_empty() {
        let header = Header::read(out).expect("the output must consist of frames");
        let (frame, rest) = out.split_at(frame::HEADER_BYTES + header.length);
        assert!(header.length <= frame::PAYLOAD_BYTES_MAX, "{header:?}");
        assert!(header.kind != frame::WINDOW_UPDATE || !frame.ends_with(&[0; 4]), "{header:?}");
        responses += usize::from(header.kind == frame::DATA && header.has(frame::END_STREAM));
        out = rest;
    }
    responses
}

/// The input is processed in chunks of this size, so that frames span reads.
const CHUNK_BYTES: usize = 61;

#[cfg(test)]
mod tests {
    use proptest::collection::vec;
    use proptest::prelude::*;
    use proptest::sample::Index;

    use super::*;
    use crate::test_size::test_size;

    /// Three requests that use every frame type, Huffman coding and the dynamic table.
    fn conversation() -> Vec<u8> {
        let first = b"\x83\x86\x84\x41\x8c\xf1\xe3\xc2\xe5\xf2\x3a\x6b\xa0\xab\x90\xf4\xff";
        let end = frame::END_STREAM | frame::END_HEADERS;
        let all: [(u8, u8, u32, &[u8]); 14] = [
            (frame::SETTINGS, 0, 0, b"\0\x04\0\0\0\x10\0\x01\0\0\0\0"),
            (frame::HEADERS, frame::END_HEADERS, 1, first),
            (frame::HEADERS, frame::PADDED | frame::WITH_PRIORITY, 3, b"\x01\0\0\0\x01\x07\x83\0"),
            (frame::CONTINUATION, frame::END_HEADERS, 3, b"\x86\x84\xbe\x40\x01a\x01b"),
            (frame::DATA, frame::PADDED, 1, b"\x02abc\0\0"),
            (frame::PRIORITY, 0, 3, b"\0\0\0\0\x01"),
            (frame::DATA, frame::END_STREAM, 3, b"def"),
            (frame::HEADERS, end, 1, b"\xbe"),
            (frame::HEADERS, end, 5, b"\x3f\xe1\x02\x82\x86\x84\xbf"),
            (frame::RST_STREAM, 0, 5, &[0; 4]),
            (frame::PING, 0, 0, &[0; 8]),
            (frame::WINDOW_UPDATE, 0, 1, b"\0\0\x01\0"),
            (frame::SETTINGS, 0, 0, b"\0\x04\0\0\x01\0"),
            (frame::GO_AWAY, 0, 0, &[0; 8]),
        ];
        let mut bytes = Vec::new();
        for (kind, flags, stream, payload) in all {
            frame::write(&mut bytes, kind, flags, stream, payload);
        }
        bytes
    }

    #[test]
    fn a_valid_conversation_is_served() {
        assert_eq!(read_frames(&conversation()), 2);
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(test_size(400, 2000)))]
        #[test]
        fn corrupt_conversations_are_served_or_rejected(
            changes in vec((any::<Index>(), prop_oneof![0..10_u8, any::<u8>()]), 0..4),
        ) {
            let mut bytes = conversation();
            for (index, byte) in changes {
                *index.get_mut(&mut bytes) = byte;
            }
            read_frames(&bytes);
        }
    }
}

//! Fuzzes the native protocol's frames, and the client and peer messages in them.

#![no_main]

use libfuzzer_sys::fuzz_target;
use quicraft::proto::client::{Get, Manage, Query, Reply, Scan, Watch};
use quicraft::proto::command::{Command, Op};
use quicraft::proto::frame::{FrameDecoder, FrameKind};
use quicraft::proto::peer::decode_message;
use quicraft::proto::{decode, encode};

const FRAME_BYTES_MAX: usize = 1 << 20;
const CHUNK_BYTES: usize = 1000;

fuzz_target!(|bytes: &[u8]| {
    let mut chunks: Vec<_> = bytes.chunks(CHUNK_BYTES).map(|chunk| chunk.to_vec().into()).collect();
    let mut frames = Vec::new();
    // An error leaves the earlier frames.
    let _ = FrameDecoder::new(FRAME_BYTES_MAX).decode(&mut chunks, &mut frames);
    for frame in frames {
        match frame.kind {
            FrameKind::Write | FrameKind::Transact => read_command(&frame.body),
            FrameKind::Query => drop(decode::<Query<'_>>(&frame.body, "query")),
            FrameKind::Get => drop(decode::<Get<'_>>(&frame.body, "get")),
            FrameKind::Scan => drop(decode::<Scan<'_>>(&frame.body, "scan")),
            FrameKind::Watch => drop(decode::<Watch<'_>>(&frame.body, "watch")),
            FrameKind::Manage => drop(decode::<Manage>(&frame.body, "manage")),
            FrameKind::Reply => drop(decode::<Reply<'_>>(&frame.body, "reply")),
            FrameKind::Raft => drop(decode_message(&frame.body)),
            _ => {}
        }
    }
});

/// Checks that a decoded command survives re-encoding, so that all nodes interpret it identically.
fn read_command(body: &[u8]) {
    let Ok(command) = decode::<Command<'_>>(body, "command") else { return };
    if let Command::Write { op: Op::Transact(txn), .. } = &command {
        let _ = txn.check(128);
    }
    let mut again = Vec::new();
    encode(&command, &mut again);
    assert_eq!(decode::<Command<'_>>(&again, "command").as_ref(), Ok(&command));
}

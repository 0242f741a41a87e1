//! Checks message encodings against the documentation and against the released golden file.

mod every;
mod txn;

use std::fmt::{Debug, Write};
use std::path::Path;

use serde::{Deserialize, Serialize};

use self::every::every;
use super::client::{Consistency, Get, Manage, Meta, Query, Reply, Scan, Watch};
use super::command::{Command, Op, Outcome, SessionId};
use super::frame::{FrameKind, encode_frame};
use super::handshake::{Hello, TailWith, VERSIONS, Versions};
use super::inspect::AdminRequest;
use super::lease::{LeaseId, LeaseRequest};
use super::peer::{
    FetchEntries, FetchKeys, Fetched, FetchedKeys, ForwardKind, ForwardedClient, PeerHello,
    SnapshotDone, SnapshotHeader, SnapshotSkip, SnapshotWanted, StateHash, SyncTime,
};
use super::{Malformed, decode, encode};
use crate::raft::{MembershipAt, Message};

/// Formats a frame as in `internals/protocol.md`.
fn line(kind: FrameKind, request_id: u64, body: impl FnOnce(&mut Vec<u8>)) -> String {
    let mut frame = Vec::new();
    encode_frame(&mut frame, kind, request_id, body);
    let hex = |bytes: &[u8]| bytes.iter().map(|byte| format!("{byte:02x}")).collect::<String>();
    let body: Vec<String> = frame[14..].iter().map(|byte| format!("{byte:02x}")).collect();
    let [len, kind, flags, id] = [0..4, 4..5, 5..6, 6..14].map(|part| hex(&frame[part]));
    format!("{len} {kind} {flags} {id}  {}", body.join(" "))
}

#[test]
fn the_documents_show_the_bytes_of_a_put_and_a_get() {
    let document = include_str!("../../../internals/protocol.md");
    let op = Op::Put { key: b"k", value: b"v" };
    let put = Command::Write { session: SessionId(7), seq: 1, acked_below: 1, op };
    let written = Outcome::Written { revision: 2, existed: false };
    let get = Get { key: b"k", consistency: Consistency::Linearizable, revision: None };
    let meta = Meta { revision: 2, create_revision: 2, version: 1, lease: LeaseId::NONE };
    for line in [
        line(FrameKind::Write, 5, |body| encode(&put, body)),
        line(FrameKind::Reply, 5, |body| encode(&Reply::Outcome(written), body)),
        line(FrameKind::Get, 6, |body| encode(&get, body)),
        line(FrameKind::Reply, 6, |body| encode(&Reply::Value { meta, value: b"v" }, body)),
    ] {
        assert!(
            document.contains(&format!("{line}  ")),
            "internals/protocol.md does not show {line:?}"
        );
    }
}

/// Formats sample values of `T`, each with its encoded frame.
fn frames<T: Serialize + Deserialize<'static> + Debug>(kind: FrameKind) -> String {
    let mut text = String::new();
    for value in every::<T>() {
        let mut body = Vec::new();
        encode(&value, &mut body);
        let mut again = Vec::new();
        encode(&decode::<T>(body.clone().leak(), "body").unwrap(), &mut again);
        assert_eq!(again, body, "{value:?}");
        let line = line(kind, 1, |frame| frame.extend(body));
        writeln!(text, "{kind:?}: {value:?}\n    {line}").unwrap();
    }
    text
}

/// The golden text for one frame kind. Every new kind must be added here.
fn golden(kind: FrameKind) -> String {
    match kind {
        FrameKind::Hello => frames::<Hello>(kind),
        FrameKind::Write
        | FrameKind::WriteAnywhere
        | FrameKind::Transact
        | FrameKind::TransactAnywhere => frames::<Command<'_>>(kind),
        FrameKind::Query => frames::<Query<'_>>(kind),
        FrameKind::Lease => frames::<LeaseRequest>(kind),
        FrameKind::Watch => {
            frames::<Watch<'_>>(kind) + &frames::<(Watch<'_>, super::client::WatchOption)>(kind)
        }
        FrameKind::History => frames::<super::client::History<'_>>(kind),
        FrameKind::Page => frames::<super::inspect::PageRequest>(kind),
        FrameKind::Relay => frames::<super::peer::RelayedRequest<'_>>(kind),
        FrameKind::Get => frames::<Get<'_>>(kind),
        FrameKind::Scan => frames::<Scan<'_>>(kind),
        FrameKind::Status | FrameKind::GetSnapshot | FrameKind::GetMembers => {
            format!("{kind:?}\n    {}\n", line(kind, 1, |_| ()))
        }
        FrameKind::Reply => frames::<Reply<'_>>(kind),
        FrameKind::Manage => frames::<Manage>(kind),
        FrameKind::Inspect => frames::<AdminRequest>(kind),
        FrameKind::Raft => frames::<Message>(kind),
        FrameKind::Snapshot => frames::<SnapshotHeader>(kind),
        FrameKind::SnapshotChunk => {
            let chunk = [&7_u64.to_le_bytes()[..], b"bytes"].concat();
            format!("{kind:?}: from 7 on\n    {}\n", line(kind, 0, |body| body.extend(chunk)))
        }
        FrameKind::SnapshotDone => frames::<SnapshotDone>(kind),
        FrameKind::PeerHello => frames::<PeerHello>(kind),
        FrameKind::Forward => frames::<(&str, Command<'_>)>(kind),
        FrameKind::ForwardLease => frames::<(&str, LeaseRequest)>(kind),
        FrameKind::ForwardManage => frames::<(&str, Manage)>(kind),
        FrameKind::ForwardRequest => frames::<(ForwardKind, ForwardedClient<'_>)>(kind),
        FrameKind::Fetch => frames::<FetchEntries>(kind),
        FrameKind::Fetched => frames::<Fetched<'_>>(kind),
        FrameKind::SnapshotWanted => frames::<SnapshotWanted>(kind),
        FrameKind::StateHash => frames::<StateHash>(kind),
        FrameKind::Resources => {
            frames::<super::peer::Resources>(kind) + &frames::<(super::peer::Resources, u64)>(kind)
        }
        FrameKind::StartRequest => frames::<super::peer::StartRequest>(kind),
        FrameKind::StartResponse => frames::<super::peer::StartResponse>(kind),
        FrameKind::SyncTime => frames::<SyncTime>(kind),
        FrameKind::SnapshotSkip => frames::<SnapshotSkip>(kind),
        FrameKind::FetchKeys => frames::<FetchKeys>(kind),
        FrameKind::FetchedKeys => frames::<FetchedKeys<'_>>(kind),
        FrameKind::FetchRange => frames::<super::peer::FetchRange>(kind),
        FrameKind::FetchSnapshot => frames::<super::peer::FetchSnapshot>(kind),
        FrameKind::FetchValue => frames::<super::peer::FetchValue>(kind),
        FrameKind::FetchedValue => {
            format!("{kind:?}\n    {}\n", line(kind, 0, |body| body.extend(b"bytes")))
        }
        FrameKind::Members => frames::<MembershipAt>(kind),
        // JSON bodies, whose readers ignore unknown fields.
        FrameKind::GetReport | FrameKind::Report => {
            format!("{kind:?}: an empty object\n    {}\n", line(kind, 1, |body| body.extend(b"{}")))
        }
    }
}

#[test]
fn every_message_and_command_matches_the_golden_file() {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/golden/protocol-v1.txt");
    let kinds = (0..=u8::MAX).filter_map(FrameKind::from_u8);
    let now: String = kinds.map(golden).collect();
    let mut golden = std::fs::read_to_string(&path).unwrap();
    // Each message takes two lines: its debug form and its bytes.
    let pairs = |text: &str| -> Vec<String> {
        let lines: Vec<&str> = text.lines().collect();
        lines.chunks(2).map(|pair| pair.join("\n")).collect()
    };
    let all = pairs(&now);
    let lost = pairs(&golden).into_iter().find(|pair| !all.contains(pair));
    assert_eq!(lost, None, "a message in {} is now encoded differently", path.display());
    if std::env::var_os("UPDATE_GOLDENFILES").is_some() {
        std::fs::write(&path, &now).unwrap();
        golden.clone_from(&now);
    }
    assert!(now == golden, "{} lacks a new message or command", path.display());
}

#[test]
fn the_highest_common_version_is_negotiated() {
    let range = |min, max| Versions { min, max };
    for (ours, theirs, common) in [
        (range(1, 1), range(1, 1), Some(1)),
        (range(1, 3), range(2, 5), Some(3)),
        (range(2, 5), range(1, 2), Some(2)),
        (range(1, 1), range(2, 3), None),
        (range(4, 4), range(2, 3), None),
        (range(1, 9), range(5, 3), None),
    ] {
        assert_eq!(ours.common(theirs), common, "{ours} and {theirs}");
        assert_eq!(theirs.common(ours), common, "{theirs} and {ours}");
    }
}

#[test]
fn a_hello_accepts_any_tail_of_the_declared_length() {
    let greeting = |tail: &[u8]| [&VERSIONS.to_bytes()[..], tail].concat();
    let long = [&[0xC8, 0x01][..], &[0xFF; 200]].concat();
    for tail in [&[0][..], &[3, 1, 2, 3], &long] {
        let bytes = greeting(tail);
        assert_eq!(decode(&bytes, "hello"), Ok(Hello { versions: VERSIONS, tail: TailWith(()) }));
    }
    for tail in [&[][..], &[3, 1, 2], &[0, 1]] {
        assert_eq!(decode::<Hello>(&greeting(tail), "hello"), Err(Malformed("hello")));
    }
}

#[test]
fn the_fields_after_a_large_value_do_not_double_the_buffer() {
    let value = "v".repeat(500_000);
    let mut buffer = Vec::new();
    encode(&("key", &value, u64::MAX, true), &mut buffer);
    assert!(buffer.capacity() < value.len() + 1000, "{} bytes", buffer.capacity());
}

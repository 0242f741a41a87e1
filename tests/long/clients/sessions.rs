//! Session ownership. A client that guesses another client's session ID can neither use nor close
//! that session, whether on the leader or through a follower. A client that opens too many sessions
//! evicts only its own.

use std::time::Duration;

use harness::{Bootstrap, Cluster, test_native_and_etcd};
use quicraft::client::Client;
use quicraft::pki::Role;
use quicraft::proto::client::{Refusal, Reply};
use quicraft::proto::command::{Command, Op, Outcome, SessionId};
use quicraft::proto::frame::{Frame, FrameKind, encode_frame};
use quicraft::proto::{decode, encode};
use quicraft::quic::{FrameReader, PortKind};
use quinn::Connection;
use tokio::time::timeout;

test_native_and_etcd! {
    a_guessed_session_can_be_neither_used_nor_closed,
    a_session_flood_does_not_evict_sessions_of_other_clients,
}

/// Names of the client that owns the sessions and of the client that tries to hijack them.
const VICTIM: &str = "victim";
const THIEF: &str = "thief";
const FLOOD: usize = 70_000;
/// Number of requests that are pipelined before their responses are read.
const BURST: usize = 1000;

async fn cluster(mode: Bootstrap) -> Cluster {
    // A long election timeout prevents leader changes on a busy machine.
    let cluster =
        Cluster::builder().mode(mode).size(3).settings("election_timeout = \"3s\"").start().await;
    for name in [VICTIM, THIEF] {
        cluster.issue_client(name, Role::ReadWrite);
    }
    cluster
}

async fn victim(cluster: &Cluster) -> Client {
    let endpoints = (0..cluster.len()).map(|i| cluster.endpoint(i));
    cluster.client_as(VICTIM).endpoints(endpoints).connect().await.unwrap()
}

async fn thief(cluster: &Cluster, i: usize) -> Connection {
    cluster.connect(i, PortKind::Client, THIEF).await
}

/// Sends commands and returns their outcomes, in any order.
async fn submit(
    connection: &Connection,
    kind: FrameKind,
    commands: &[Command<'_>],
) -> Vec<Outcome> {
    let (mut send, receive) = connection.open_bi().await.unwrap();
    let mut bytes = Vec::new();
    for (number, command) in (1..).zip(commands) {
        encode_frame(&mut bytes, kind, number, |body| encode(command, body));
    }
    send.write_all(&bytes).await.unwrap();
    send.finish().unwrap();
    let mut reader = FrameReader::new(receive, 1 << 20);
    let mut frames = Vec::new();
    let read = async { while let Ok(true) = reader.read_batch(&mut frames).await {} };
    timeout(Duration::from_secs(30), read).await.expect("no response from the node");
    assert_eq!(frames.len(), commands.len());
    frames.iter().filter_map(outcome).collect()
}

/// Decodes the outcome in a response. Returns `None` if the request failed with a retryable error.
fn outcome(frame: &Frame) -> Option<Outcome> {
    match decode(&frame.body, "reply").unwrap() {
        Reply::Outcome(outcome) => Some(outcome),
        Reply::Refused(Refusal::Busy { .. } | Refusal::Unknown | Refusal::NotLeader { .. }) => None,
        other => panic!("{other:?}"),
    }
}

/// Builds commands that use up the sequence numbers of the sessions `ids` and then close them.
fn hijack_commands(ids: impl Iterator<Item = u64>, round: u64) -> Vec<Command<'static>> {
    let for_session = |id: u64| {
        let session = SessionId(id);
        let op = Op::Put { key: b"stolen", value: b"x" };
        let writes = (1 + round * 4..6 + round * 4).map(move |seq| Command::Write {
            session,
            seq,
            acked_below: if seq % 2 == 0 { seq } else { u64::MAX },
            op: op.clone(),
        });
        writes.chain([Command::CloseSession(session)])
    };
    ids.flat_map(for_session).collect()
}

async fn a_guessed_session_can_be_neither_used_nor_closed(mode: Bootstrap) {
    let mut cluster = cluster(mode).await;
    let leader = cluster.leader().await;
    let client = victim(&cluster).await;
    client.append("log", "0;").await.unwrap();
    // The first write uses no session, so write again to open one.
    client.put("second", "").await.unwrap();
    let session = client.session().unwrap();
    let direct = (thief(&cluster, leader).await, FrameKind::Write);
    let forwarded = (thief(&cluster, (leader + 1) % 3).await, FrameKind::WriteAnywhere);
    let mut expected = b"0;".to_vec();
    let mut denied = 0;
    for round in 0..50_u64 {
        // Any response from that time reveals the approximate session ID, so try both a range of
        // IDs and the exact ID.
        let first = session.0.saturating_sub(if round < 5 { 3 } else { 0 }).max(1);
        let commands = hijack_commands(first..=session.0, round);
        let (connection, kind) = if round % 2 == 0 { &direct } else { &forwarded };
        let line = format!("{};", round + 1);
        let (outcomes, written) =
            tokio::join!(submit(connection, *kind, &commands), client.append("log", &line));
        written.unwrap();
        expected.extend_from_slice(line.as_bytes());
        for outcome in outcomes {
            // Closing a session that is not open does nothing.
            assert!(matches!(outcome, Outcome::SessionUnknown | Outcome::Done), "{outcome:?}");
            denied += usize::from(outcome == Outcome::SessionUnknown);
        }
    }
    assert!(denied > 100, "{denied} denied");
    assert_eq!(client.session(), Some(session), "the victim's session was closed");
    assert_eq!(client.get("log").await.unwrap().unwrap().bytes, expected);
    assert!(client.get("stolen").await.unwrap().is_none());
    cluster.converge().await;
}

async fn a_session_flood_does_not_evict_sessions_of_other_clients(mode: Bootstrap) {
    let mut cluster = cluster(mode).await;
    let leader = cluster.leader().await;
    let client = victim(&cluster).await;
    client.append("log", "0;").await.unwrap();
    // The first write uses no session, so write again to open one.
    client.put("second", "").await.unwrap();
    let session = client.session().unwrap();
    let connection = thief(&cluster, leader).await;
    let mut opened = 0;
    let mut oldest = None;
    let burst = vec![Command::OpenSession; BURST];
    while opened < FLOOD {
        // Unlike `Write`, `WriteAnywhere` still succeeds on this node after a leader change.
        for outcome in submit(&connection, FrameKind::WriteAnywhere, &burst).await {
            let Outcome::SessionOpened(id) = outcome else { panic!("{outcome:?}") };
            oldest = Some(oldest.map_or(id, |oldest: SessionId| oldest.min(id)));
            opened += 1;
        }
    }
    client.append("log", "1;").await.unwrap();
    assert_eq!(client.session(), Some(session), "the victim's session was evicted");
    assert_eq!(&client.get("log").await.unwrap().unwrap().bytes[..], b"0;1;");
    // The flooding client's own oldest session has been evicted.
    let op = Op::Put { key: b"k", value: b"v" };
    let write = Command::Write { session: oldest.unwrap(), seq: 1, acked_below: 1, op };
    let outcomes = submit(&connection, FrameKind::WriteAnywhere, &[write]).await;
    assert_eq!(outcomes, [Outcome::SessionUnknown]);
    cluster.converge().await;
}

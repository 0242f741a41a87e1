//! Accepts connections of other nodes and reads their messages.
//!
//! **Always:** the table of seats ([`crate::raft::PeerMessage`]) decides which messages count. The
//! core applies it to its own messages, this module to all others.

use std::sync::Arc;
use std::time::Duration;

use quinn::{Connection, Endpoint, RecvStream, SendStream};
use tokio::time::{sleep, timeout};

use super::intake::Receiver;
use super::streams::Frames;
use super::{discovery, fetch, forwarded, reports};
use crate::node::{Stranger, decode_message};
use crate::pki::Who;
use crate::proto::closing::Closing;
use crate::proto::frame::{Frame, FrameKind};
use crate::proto::greeting::{VERSIONS, Versions};
use crate::proto::limits::{CONTACT_BYTES_MAX, FRAME_BYTES_MAX};
use crate::proto::peer::PeerHello;
use crate::proto::{self, Malformed};
use crate::quic::{self, FrameReader};
use crate::raft::{Contact, Message, PeerMessage, Standing};
use crate::server::Service;
use crate::server::membership::{Speaker, check_contact};
use crate::task;
use crate::wal::Batch;

/// The port of nodes.
pub(crate) struct Door {
    /// Receives snapshots. A node in repair has none.
    pub(crate) receiver: Option<Receiver>,
    pub(crate) service: Arc<Service>,
}

impl Door {
    /// Accepts connections of other members, for as long as the endpoint lives.
    pub(crate) async fn accept(self: Arc<Self>, endpoint: Endpoint) {
        while let Some(incoming) = endpoint.accept().await {
            let Some(admitted) = self.service.gates.peer.admit(incoming) else { continue };
            let door = Arc::clone(&self);
            task::spawn(async move {
                let Some((connection, identity, _place)) = admitted.accept().await else { return };
                match identity.who {
                    Who::Node { name } => {
                        let served = door.greet(connection.clone(), name);
                        quic::while_valid(&connection, &door.service.keyring, served).await;
                    }
                    Who::Client { .. } => {}
                }
            });
        }
    }

    /// Waits for the introduction, then reads everything else, as long as the peer is a member.
    async fn greet(self: &Arc<Self>, connection: Connection, name: String) {
        let heard = timeout(HELLO_PATIENCE, hear_hello(&connection)).await;
        let (hello, mut reader, frames) = match heard {
            Ok(Ok(heard)) => heard,
            // The connection ended again, and the next try is another one.
            Ok(Err(quic::Error::Lost(_))) | Err(_) => {
                connection.close(Closing::Malformed.into(), b"no hello");
                return;
            }
            Ok(Err(quic::Error::OtherVersions(theirs))) => {
                let text = format!("refused: {}", theirs.disagreement(&name, "this node"));
                self.service.gates.peer.refusals.warn(&text.clone(), text);
                connection.close(Closing::OtherVersions.into(), &VERSIONS.to_bytes());
                return;
            }
            Ok(Err(error)) => {
                self.on_malformed(&name, &error);
                connection.close(Closing::Malformed.into(), b"malformed hello");
                return;
            }
        };
        let speaker = Arc::new(Speaker { hello, name });
        let mut admission = self.service.membership.admission.subscribe();
        let judged = admission.borrow_and_update().judge(&speaker.hello, &speaker.name);
        match judged {
            Err(stranger) => return self.refuse(&connection, &speaker, &stranger),
            Ok(Standing::Unknown) => return self.answer_stranger(&connection).await,
            Ok(_) => self.welcome(&connection, &speaker),
        }
        reader.set_frame_bytes_max(PEER_FRAME_BYTES_MAX);
        self.spawn_read(&connection, (reader, frames), &speaker);
        let changed = async {
            loop {
                if admission.changed().await.is_err() {
                    std::future::pending::<()>().await;
                }
                let judged = admission.borrow_and_update().judge(&speaker.hello, &speaker.name);
                if let Err(stranger) = judged {
                    return stranger;
                }
            }
        };
        tokio::select! {
            () = self.serve(&connection, &speaker) => {}
            stranger = changed => {
                if stranger == Stranger::Removed {
                    // Its clients may have asked for this, and wait for the answer.
                    sleep(FAREWELL).await;
                }
                self.refuse(&connection, &speaker, &stranger);
            }
        }
    }

    /// A member has introduced itself. This is its connection from now on, and its announced
    /// addresses are noted.
    fn welcome(&self, connection: &Connection, speaker: &Speaker) {
        let PeerHello { from, peer_address, client_address, level, .. } = speaker.hello.clone();
        quic::widen(connection);
        self.service.traffic.opened(from, connection);
        self.service.inbox.tell(|input| input.levels.push((from, level)));
        let name = speaker.name.clone();
        if let Err(why) = check_contact([&peer_address, &client_address]) {
            let text = format!("not believed where {name} says that it is reached: {why}");
            return self.service.gates.peer.refusals.warn(&format!("{name}: address"), text);
        }
        let contact = Contact { name, peer_address, client_address };
        self.service.inbox.tell(|input| input.announced.push((from, contact)));
    }

    /// A node of this cluster that sends invalid frames has another version, or is faulty.
    fn on_malformed(&self, name: &str, error: &quic::Error) {
        let text = format!("{name} is cut off: {error}");
        self.service.gates.peer.refusals.warn(&text.clone(), text);
    }

    fn refuse(&self, connection: &Connection, speaker: &Speaker, stranger: &Stranger) {
        let Speaker { hello: PeerHello { from, .. }, name } = speaker;
        let text = format!("refused node {name}, which says that its id is {}: {stranger}", from.0);
        if *stranger == Stranger::Misdirected {
            // It uses an old list, and tries again until it has a newer one.
            tracing::debug!("{text}");
        } else {
            // Not by the id, because each node may claim any number of ids.
            self.service.gates.peer.refusals.warn(&format!("{name}: {stranger}"), text);
        }
        connection.close(code(stranger).into(), stranger.to_string().as_bytes());
    }

    /// A node that is no known member may ask once for the members.
    async fn answer_stranger(&self, connection: &Connection) {
        let answered = timeout(HELLO_PATIENCE, async {
            let Ok((send, recv)) = connection.accept_bi().await else { return };
            let asked = Frames::of(recv, STRANGER_BYTES_MAX).next().await;
            if asked.is_ok_and(|frame| frame.kind == FrameKind::AskMembers) {
                let admission = self.service.membership.admission.borrow().clone();
                discovery::receive(send, &admission).await;
            }
        });
        // A node that is too slow asks again.
        let _ = answered.await;
        connection.close(code(&Stranger::Unknown).into(), b"answered");
    }

    /// Reads the messages of one peer until its connection ends.
    async fn serve(self: &Arc<Self>, connection: &Connection, speaker: &Arc<Speaker>) {
        loop {
            tokio::select! {
                stream = connection.accept_uni() => {
                    let Ok(stream) = stream else { return };
                    let reader = FrameReader::new(stream, PEER_FRAME_BYTES_MAX);
                    self.spawn_read(connection, (reader, Vec::new()), speaker);
                }
                stream = connection.accept_bi() => {
                    let Ok((send, recv)) = stream else { return };
                    let (door, speaker) = (Arc::clone(self), Arc::clone(speaker));
                    task::spawn(async move { door.serve_question(send, recv, &speaker).await });
                }
            }
        }
    }

    /// One question or transfer, on a stream of its own.
    async fn serve_question(&self, send: SendStream, recv: RecvStream, speaker: &Speaker) {
        let from = &speaker.name;
        let mut frames = Frames::of(recv, PEER_FRAME_BYTES_MAX);
        let first = match frames.next().await {
            Ok(first) => first,
            Err(error) => return tracing::debug!("a stream of {from} broke: {error}"),
        };
        let kind = match first.kind {
            FrameKind::Forward | FrameKind::ForwardLease | FrameKind::ForwardManage => {
                PeerMessage::Forward
            }
            FrameKind::Fetch | FrameKind::FetchKeys => PeerMessage::Fetch,
            FrameKind::AskMembers => PeerMessage::AskMembers,
            FrameKind::AskReport => PeerMessage::AskReport,
            _ => PeerMessage::Snapshot,
        };
        if !self.is_allowed(kind, speaker) {
            // Its stream ends without an answer.
            return tracing::debug!("{from} may not send this kind of message: {kind:?}");
        }
        match (kind, &self.receiver) {
            (PeerMessage::Forward, _) => {
                let may = || self.is_allowed(kind, speaker);
                forwarded::receive((first, frames), send, from, &self.service, may).await;
            }
            (PeerMessage::Fetch, _) if first.kind == FrameKind::FetchKeys => {
                fetch::receive_keys(&first, send, from, &self.service).await;
            }
            (PeerMessage::Fetch, _) => fetch::receive(&first, send, from, &self.service).await,
            (PeerMessage::AskReport, _) => reports::receive(&first, send, &self.service).await,
            (PeerMessage::AskMembers, _) => {
                let admission = self.service.membership.admission.borrow().clone();
                discovery::receive(send, &admission).await;
            }
            (_, Some(receiver)) => {
                receiver.receive(first, frames, send, speaker, &self.service).await;
            }
            (_, None) => tracing::debug!("{from} sends a snapshot to a node in repair"),
        }
    }

    /// Whether a message outside of the core counts.
    fn is_allowed(&self, kind: PeerMessage, speaker: &Speaker) -> bool {
        let leader = self.service.membership.leader.lock().map(|(leader, _)| leader);
        let leads = leader == Some(speaker.hello.from);
        self.service.membership.admission.borrow().is_allowed(kind, &speaker.hello, leads)
    }

    /// Reads a stream to its end, beginning with the frames that are here already.
    fn spawn_read(
        self: &Arc<Self>,
        connection: &Connection,
        (reader, frames): (FrameReader, Vec<Frame>),
        speaker: &Arc<Speaker>,
    ) {
        let (connection, door) = (connection.clone(), Arc::clone(self));
        let speaker = Arc::clone(speaker);
        task::spawn(async move {
            // A broken stream ended with its connection, which the link reports.
            let read = door.read(reader, frames, &speaker).await;
            if let Err(error @ quic::Error::Malformed(_)) = read {
                door.on_malformed(&speaker.name, &error);
                connection.close(Closing::Malformed.into(), b"malformed message");
            }
        });
    }

    async fn read(
        &self,
        mut reader: FrameReader,
        mut frames: Vec<Frame>,
        speaker: &Speaker,
    ) -> Result<(), quic::Error> {
        let (from, data) = (speaker.hello.from, speaker.hello.data);
        let mut messages: Vec<(Message, Option<Batch>)> = Vec::new();
        loop {
            for frame in frames.drain(..) {
                if frame.kind == FrameKind::StateHash {
                    let told = proto::decode(&frame.body, "state hash")?;
                    if self.is_allowed(PeerMessage::StateHash, speaker) {
                        self.service.inbox.hear_state_hash(from, told);
                    }
                    continue;
                }
                if frame.kind == FrameKind::SyncTime {
                    let told = proto::decode(&frame.body, "time of a sync")?;
                    // It belongs to the answer that follows.
                    if self.is_allowed(PeerMessage::Appended, speaker) {
                        self.service.slow_syncs.hear(from, told);
                    }
                    continue;
                }
                let (message, batch) = decode_message(&frame.body)?;
                let is_its_own = message.from == from && message.data == data;
                if frame.kind != FrameKind::Raft || !is_its_own {
                    return Err(Malformed("message of another node").into());
                }
                messages.push((message.promised(speaker.hello.promise_ms()), batch));
            }
            if !messages.is_empty() {
                self.service.inbox.receive(&mut messages).await;
            }
            if !reader.read_batch(&mut frames).await? {
                return Ok(());
            }
        }
    }
}

/// The first frame of the first stream, the stream, and the frames that came with it.
async fn hear_hello(
    connection: &Connection,
) -> Result<(PeerHello, FrameReader, Vec<Frame>), quic::Error> {
    let lost = |error| quic::Error::Lost(quic::explain(&error));
    let stream = connection.accept_uni().await.map_err(lost)?;
    let mut reader = FrameReader::new(stream, HELLO_BYTES_MAX);
    let mut frames = Vec::new();
    let mut read = Ok(true);
    while frames.is_empty() {
        if !read? {
            return Err(quic::Error::Truncated);
        }
        read = reader.read_batch(&mut frames).await;
    }
    let first = frames.remove(0);
    if first.kind != FrameKind::PeerHello {
        return Err(Malformed("hello of a node").into());
    }
    let theirs = Versions::at_start_of(&first.body)?;
    VERSIONS.common(theirs).ok_or(quic::Error::OtherVersions(theirs))?;
    // Only now: what another version says after its greeting may be no frame in this one.
    read?;
    let hello: PeerHello = proto::decode(&first.body, "hello of a node")?;
    if hello.peer_address.len().max(hello.client_address.len()) > CONTACT_BYTES_MAX {
        return Err(Malformed("address of a node").into());
    }
    Ok((hello, reader, frames))
}

/// The code that closes a stranger's connection.
fn code(stranger: &Stranger) -> Closing {
    match stranger {
        Stranger::Unknown | Stranger::Fenced => Closing::Unknown,
        Stranger::Removed => Closing::Removed,
        Stranger::Misdirected => Closing::Misdirected,
        Stranger::OtherData => Closing::OtherData,
        Stranger::FoundedDifferently { .. } => Closing::FoundedDifferently,
        Stranger::TooOld { .. } => Closing::TooOld,
    }
}

/// How long the introduction on a new connection may take.
const HELLO_PATIENCE: Duration = Duration::from_secs(5);
/// How long the connection of a member lasts after the member was removed. Its messages do not
/// count any more.
const FAREWELL: Duration = Duration::from_millis(200);
/// The greatest entry, after a message of small ones.
const PEER_FRAME_BYTES_MAX: usize = FRAME_BYTES_MAX + (1 << 20);
/// A hello lists all founders. Its sender may be a stranger.
const HELLO_BYTES_MAX: usize = 64 << 10;
/// A question for the members has no body.
const STRANGER_BYTES_MAX: usize = 64;

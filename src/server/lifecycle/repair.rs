//! A node whose log or snapshot is damaged, as other nodes see it. It tells its status, answers
//! nodes that repair their own logs, and asks for the entries or keys that it lacks. It does
//! nothing else.

use std::collections::BTreeSet;
use std::time::Duration;

use bytes::Bytes;
use quinn::Connection;
use tokio::sync::mpsc::{self, Receiver, Sender};
use tokio::time::{Instant, interval};

use crate::disk::OsDisk;
use crate::node::{Answer, Input, Outcome, Repair, Request, RequestBody, Wanted};
use crate::proto;
use crate::proto::client::Refusal;
use crate::proto::peer::{FetchedKeys, Want};
use crate::raft::NodeId;
use crate::server::activity::clock_ms;
use crate::server::joined::Joined;
use crate::server::members::joining;
use crate::server::members::joining::Successor;
use crate::server::peers::fetch;
use crate::server::peers::links::Links;
use crate::server::{Ask, Ended, Error, Inbox, Phase, Service, Settings};
use crate::task;
use crate::wal::Batch;

/// What comes from the node that was asked.
enum Found {
    /// The entries, or that it lacks them.
    Entries(Want, Option<Batch>),
    /// An encoded message with keys.
    Keys(Bytes),
}

/// Repairs until there is a result.
///
/// # Errors
/// [`Error::Removed`], and errors that prevent a new member.
pub(crate) async fn run(
    mut repair: Box<Repair>,
    settings: &Settings,
    mut links: Links,
    service: &Service,
    shutdown: &mut (impl Future<Output = ()> + Unpin),
    ask: &Ask<'_>,
) -> Result<Ended, Error> {
    repair.damages().iter().for_each(|damage| tracing::warn!("{damage}"));
    links.follow(repair.peers());
    let (begun, mut ticker) = (Instant::now(), interval(TICK));
    let mut asked: Option<(NodeId, Receiver<Found>)> = None;
    let mut successor: Option<Successor> = None;
    let (mut next_word, mut told) = (Instant::now(), BTreeSet::new());
    loop {
        tokio::select! {
            () = service.inbox.bell.notified() => {}
            _ = ticker.tick() => {}
            Some((from, found)) = next_found(&mut asked) => {
                let is_silent = found.is_none();
                if !found.is_some_and(|found| take(&mut repair, from, found)) {
                    asked = None;
                }
                // A node without an answer is asked again after a pause, because it may come back.
                if is_silent {
                    continue;
                }
            }
            Some(given) = async { Some(successor.as_mut()?.await) } => {
                return replace(given.map_err(Error::NoSuccessor)?, settings, service);
            }
            () = &mut *shutdown => {
                service.activity.enter(Phase::Stopping);
                return Ok(Ended::Stopped);
            }
        }
        service.activity.turn(clock_ms());
        match service.membership.take_ending() {
            Some(Error::OtherData { by }) => repair.lose(format!(
                "not even the number of the data directory can be read: {by} knows another one"
            )),
            Some(ending) => return Err(ending),
            None => {}
        }
        answer(&repair, &service.inbox);
        let outcome = repair.outcome();
        if Instant::now() >= next_word {
            next_word = Instant::now() + WORD_EVERY;
            report(&repair, &outcome);
        }
        match outcome {
            Outcome::Mendable => return mend(repair),
            // The answer under way may still bring what is missing.
            Outcome::Lost(_) if asked.is_some() => {}
            Outcome::Lost(why) => {
                if told.insert(why.clone()) {
                    tracing::warn!("{why}: a new member shall take this node's place");
                }
                if successor.is_none() {
                    let others = repair.others().map(|(_, contact)| contact.client_address.clone());
                    successor = Some(joining::succeed(settings, others, ask)?);
                }
            }
            Outcome::Wanting if asked.is_none() && may_ask(&repair, &links, begun) => {
                if let Some((to, want)) = repair.ask()
                    && let Some(connection) = links.connection(to)
                {
                    let (answers, answered) = mpsc::channel(1);
                    asked = Some((to, answered));
                    task::spawn(fetch_from(connection, want, answers));
                }
            }
            Outcome::Wanting => {}
        }
    }
}

/// Whether the questions may begin. Keys count as lost once one node lacks them and the others are
/// silent. So all nodes get some time to connect first.
fn may_ask(repair: &Repair, links: &Links, begun: Instant) -> bool {
    let are_connected = || repair.others().all(|(id, _)| links.connection(id).is_some());
    !repair.is_of_snapshot() || begun.elapsed() >= CONNECTING || are_connected()
}

/// Takes what a node has sent. Returns whether more of its answer is wanted.
fn take(repair: &mut Repair, from: NodeId, found: Found) -> bool {
    match found {
        Found::Entries(want, answer) => {
            repair.answered(from, want, answer);
            false
        }
        Found::Keys(body) => {
            let keys = proto::decode(&body, "part of the keys");
            let keys = keys.inspect_err(|error| tracing::warn!("a node answers with a {error}"));
            keys.is_ok_and(|keys| repair.answered_keys(from, &keys) && keys != FetchedKeys::End)
        }
    }
}

/// All that was missing is here. The next run opens it and reports the damages.
fn mend(repair: Box<Repair>) -> Result<Ended, Error> {
    let what = if repair.is_of_snapshot() { "snapshot" } else { "log" };
    repair.mend()?;
    tracing::warn!("the {what} is mended, the node starts again");
    Ok(Ended::Again)
}

/// Another member takes the place of this one, in the same data directory.
fn replace(new: Joined, settings: &Settings, service: &Service) -> Result<Ended, Error> {
    new.write(&OsDisk, &settings.data)?;
    joining::finish_replacing(settings, &service.credentials())?;
    tracing::warn!("starts again as the new member {}", new.id.unwrap_or_default());
    Ok(Ended::Again)
}

/// Asks a node, and passes its answer on for as long as that is wanted.
async fn fetch_from(connection: Connection, wanted: Wanted, answers: Sender<Found>) -> Option<()> {
    match wanted {
        Wanted::Entries(want) => {
            answers.send(Found::Entries(want, fetch::ask(&connection, want).await?)).await.ok()
        }
        Wanted::Keys(want) => {
            let mut answer = fetch::ask_keys(&connection, &want).await?;
            loop {
                answers.send(Found::Keys(answer.next().await?)).await.ok()?;
            }
        }
    }
}

/// The node that was asked, and the next thing from it, unless its answer has ended.
async fn next_found(
    asked: &mut Option<(NodeId, Receiver<Found>)>,
) -> Option<(NodeId, Option<Found>)> {
    let (from, answers) = asked.as_mut()?;
    Some((*from, answers.recv().await))
}

fn report(repair: &Repair, outcome: &Outcome) {
    if *outcome == Outcome::Wanting && repair.is_of_snapshot() {
        tracing::warn!(
            "in repair: {} parts of its snapshot are still wanted from other nodes; until then \
             this node takes no part. If the others are gone for good, `quicraft snapshot restore` \
             begins a new cluster with a backup",
            repair.wanted_parts()
        );
    } else if *outcome == Outcome::Wanting {
        tracing::warn!(
            "in repair: {} entries are still wanted from other nodes; until then this node takes \
             no part. If the others are gone for good, `quicraft log salvage` decides to go on \
             without these entries",
            repair.wanted_entries()
        );
    }
}

/// Answers waiting requests with entries that are certain in the log, and refuses all others.
/// Messages of peers are dropped.
fn answer(repair: &Repair, inbox: &Inbox) {
    // As at a tick, when all that waits is taken.
    let mut input = Input { ticks: 1, ..Input::default() };
    inbox.take(&mut input);
    for Request { asker, body } in input.requests {
        asker.answer(match body {
            RequestBody::Fetch(want) => Answer::Fetched(repair.fetch(&want)),
            _ => Answer::Refused(Refusal::NotLeader { leader: None }),
        });
    }
}

const TICK: Duration = Duration::from_millis(50);
/// A node that runs is connected after this time.
const CONNECTING: Duration = Duration::from_secs(3);
/// How often the progress is logged.
const WORD_EVERY: Duration = Duration::from_secs(10);

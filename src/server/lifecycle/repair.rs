//! Runs a node whose WAL or snapshot is corrupt. Such a node only reports its status, serves
//! entries to other repairing nodes, and fetches the entries or keys that it is missing.

use std::collections::BTreeSet;
use std::time::Duration;

use bytes::Bytes;
use quinn::Connection;
use tokio::sync::mpsc::{self, Receiver, Sender};
use tokio::time::{Instant, interval};

use crate::disk::OsDisk;
use crate::node::{Input, Outcome, Repair, RepairRequest, Request, RequestBody, Response};
use crate::proto;
use crate::proto::client::Refusal;
use crate::proto::peer::{FetchEntries, FetchedKeys};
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

/// Data received from a peer during a repair.
enum Found {
    /// The requested entries, or `None` if the peer does not have them.
    Entries(FetchEntries, Option<Batch>),
    /// An encoded message containing keys.
    Keys(Bytes),
}

/// Runs the repair until it completes, the member is replaced, or shutdown is requested.
///
/// # Errors
/// [`Error::Removed`], or an error that prevents replacing the member.
pub(crate) async fn run(
    mut repair: Box<Repair>,
    settings: &Settings,
    mut links: Links,
    service: &Service,
    shutdown: &mut (impl Future<Output = ()> + Unpin),
    ask: &Ask<'_>,
) -> Result<Ended, Error> {
    repair.corruptions().iter().for_each(|damage| tracing::warn!("{damage}"));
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
                // An unresponsive peer may come back, so it is queried again after a pause.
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
            Some(Error::OtherData { by }) => repair.abandon(format!(
                "even the data directory ID is unreadable: {by} has a different one on record"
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
            Outcome::Repairable => return mend(repair),
            // The pending response may still contain the missing data.
            Outcome::Lost(_) if asked.is_some() => {}
            Outcome::Lost(why) => {
                if told.insert(why.clone()) {
                    tracing::warn!("{why}: requesting a new member to replace this one");
                }
                if successor.is_none() {
                    let others = repair.others().map(|(_, contact)| contact.client_address.clone());
                    successor = Some(joining::succeed(settings, others, ask)?);
                }
            }
            Outcome::Incomplete if asked.is_none() && may_ask(&repair, &links, begun) => {
                if let Some((to, want)) = repair.next_request()
                    && let Some(connection) = links.connection(to)
                {
                    let (answers, answered) = mpsc::channel(1);
                    asked = Some((to, answered));
                    task::spawn(fetch_from(connection, want, answers));
                }
            }
            Outcome::Incomplete => {}
        }
    }
}

/// Whether fetching may start. Keys are considered lost once one peer lacks them and the rest do
/// not respond, so all peers first get time to connect.
fn may_ask(repair: &Repair, links: &Links, begun: Instant) -> bool {
    let are_connected = || repair.others().all(|(id, _)| links.connection(id).is_some());
    !repair.is_snapshot_repair() || begun.elapsed() >= CONNECTING || are_connected()
}

/// Passes a peer's data to the repair. Returns whether more of the response is needed.
fn take(repair: &mut Repair, from: NodeId, found: Found) -> bool {
    match found {
        Found::Entries(want, answer) => {
            repair.on_entries(from, want, answer);
            false
        }
        Found::Keys(body) => {
            let keys = proto::decode(&body, "key chunk");
            let keys =
                keys.inspect_err(|error| tracing::warn!("invalid response from a peer: {error}"));
            keys.is_ok_and(|keys| repair.on_keys(from, &keys) && keys != FetchedKeys::End)
        }
    }
}

/// Writes the repaired data. The next run opens it and reports the corruption.
fn mend(repair: Box<Repair>) -> Result<Ended, Error> {
    let what = if repair.is_snapshot_repair() { "snapshot" } else { "WAL" };
    repair.finish()?;
    tracing::warn!("the {what} was repaired; restarting the node");
    Ok(Ended::Again)
}

/// Replaces this member with a new one in the same data directory.
fn replace(new: Joined, settings: &Settings, service: &Service) -> Result<Ended, Error> {
    new.write(&OsDisk, &settings.data)?;
    joining::finish_replacing(settings, &service.credentials())?;
    tracing::warn!("restarting as new member {}", new.id.unwrap_or_default());
    Ok(Ended::Again)
}

/// Fetches from a peer, and streams the response into the channel until the receiver is dropped.
async fn fetch_from(
    connection: Connection,
    wanted: RepairRequest,
    answers: Sender<Found>,
) -> Option<()> {
    match wanted {
        RepairRequest::Entries(want) => {
            answers.send(Found::Entries(want, fetch::ask(&connection, want).await?)).await.ok()
        }
        RepairRequest::Keys(want) => {
            let mut answer = fetch::ask_keys(&connection, &want).await?;
            loop {
                answers.send(Found::Keys(answer.next().await?)).await.ok()?;
            }
        }
    }
}

/// Waits for the next item from the queried peer. The item is `None` at the end of the response.
async fn next_found(
    asked: &mut Option<(NodeId, Receiver<Found>)>,
) -> Option<(NodeId, Option<Found>)> {
    let (from, answers) = asked.as_mut()?;
    Some((*from, answers.recv().await))
}

fn report(repair: &Repair, outcome: &Outcome) {
    if *outcome == Outcome::Incomplete && repair.is_snapshot_repair() {
        tracing::warn!(
            "repair in progress: {} snapshot shards must still be fetched from other nodes before \
             this node can participate. If those nodes are permanently lost, use `quicraft \
             snapshot restore` to start a new cluster from a backup",
            repair.missing_shards()
        );
    } else if *outcome == Outcome::Incomplete {
        tracing::warn!(
            "repair in progress: {} entries must still be fetched from other nodes before this \
             node can participate. If those nodes are permanently lost, use `quicraft log \
             salvage` to continue without these entries",
            repair.missing_entries()
        );
    }
}

/// Serves queued fetch requests from the entries known to be intact, and rejects all other
/// requests. Raft messages are dropped.
fn answer(repair: &Repair, inbox: &Inbox) {
    // Simulate a tick, so that gathered requests are drained too.
    let mut input = Input { ticks: 1, ..Input::default() };
    inbox.take(&mut input);
    for Request { responder: asker, body } in input.requests {
        asker.respond(match body {
            RequestBody::Fetch(want) => Response::Fetched(repair.fetch(&want)),
            _ => Response::Refused(Refusal::NotLeader { leader: None }),
        });
    }
}

const TICK: Duration = Duration::from_millis(50);
/// Time within which any running peer is expected to connect.
const CONNECTING: Duration = Duration::from_secs(3);
/// How often repair progress is logged.
const WORD_EVERY: Duration = Duration::from_secs(10);

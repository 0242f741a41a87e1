//! Runs a node whose WAL or snapshot is corrupt. Such a node only reports its status, serves
//! its intact entries and shards to other repairing nodes, and fetches what it is missing.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use quinn::Connection;
use tokio::sync::mpsc::{self, Receiver, Sender};
use tokio::time::{Instant, interval, sleep};

use super::replacement::{self, Replacement};
use crate::datadir::Joined;
use crate::disk::{Disk, OsDisk};
use crate::node::{
    self, Input, Repair, RepairRequest, RepairStatus, Request, RequestBody, Response,
};
use crate::proto;
use crate::proto::client::Refusal;
use crate::proto::frame::FrameKind;
use crate::proto::peer::{FetchEntries, FetchedKeys};
use crate::raft::{Index, NodeId};
use crate::server::activity::clock_ms;
use crate::server::error::{Restart, Stop};
use crate::server::peers::links::Links;
use crate::server::peers::{fetch, fetch_snapshot, restored};
use crate::server::{Activity, Error, Inbox, JoinFn, Phase, RunOutcome, Service, Settings};
use crate::task;
use crate::text::counted;
use crate::wal::Batch;

/// Data received from a peer during a repair.
enum RepairData {
    /// The requested entries, or `None` if the peer does not have them.
    Entries(FetchEntries, Option<Batch>),
    /// An encoded chunk of the key-value data requested to repair a snapshot.
    Keys(Bytes),
    /// The index of a whole snapshot that has been stored, or why its transfer failed.
    Snapshot(Result<Index, String>),
}

/// Runs the repair until it completes, the member is replaced, or shutdown is requested.
///
/// # Errors
/// A restart, [`Error::Removed`], or an error that prevents replacing the member.
pub(crate) async fn run(
    mut repair: Box<Repair>,
    settings: &Settings,
    mut links: Links,
    service: &Arc<Service>,
    shutdown: &mut (impl Future<Output = ()> + Unpin),
    join: &JoinFn<'_>,
) -> Result<RunOutcome, Stop> {
    repair.corruptions().iter().for_each(|corruption| tracing::warn!("{corruption}"));
    links.follow(repair.peers());
    let started = Instant::now();
    let mut ticker = interval(TICK);
    let mut pending: Option<(NodeId, Receiver<RepairData>)> = None;
    let mut replacement: Option<Replacement> = None;
    let mut next_log = started;
    let mut logged = BTreeSet::new();
    // The ticker paces requests, because nodes under repair would otherwise keep waking each other.
    let mut is_due = false;
    loop {
        tokio::select! {
            () = service.inbox.notifier.notified() => {}
            _ = ticker.tick() => is_due = true,
            Some((from, received)) = next_received(&mut pending) => {
                is_due = matches!(received, Some(RepairData::Entries(..)));
                if !received.is_some_and(|received| take(&mut repair, from, received, service)) {
                    pending = None;
                }
            }
            Some(given) = async { Some(replacement.as_mut()?.await) } => {
                return Ok(replace(given.map_err(Error::ReplacementRejected)?, settings, service)?);
            }
            () = &mut *shutdown => {
                service.activity.enter(Phase::Stopping);
                return Ok(RunOutcome::Stopped);
            }
        }
        service.activity.turn(clock_ms());
        service.pulse.beat(clock_ms());
        check_shutdown_reason(&mut repair, service)?;
        serve_fetches(&mut repair, &service.inbox);
        let outcome = repair.outcome();
        if Instant::now() >= next_log {
            next_log = Instant::now() + LOG_INTERVAL;
            report(&repair, &outcome);
        }
        match outcome {
            RepairStatus::Repairable => {
                return Ok(finish(repair, settings, service, shutdown).await?);
            }
            // Do not give up yet: a peer's pending response may contain the missing data.
            RepairStatus::Lost(_) if pending.is_some() => {}
            RepairStatus::Lost(why) => {
                if logged.insert(why.clone()) {
                    tracing::warn!("{why}: asking to rejoin the cluster as a new member");
                }
                if replacement.is_none() {
                    let others = repair.others().map(|(_, contact)| contact.client_address.clone());
                    replacement = Some(replacement::request_replacement(settings, others, join)?);
                }
            }
            RepairStatus::Incomplete => {
                if pending.is_none()
                    && std::mem::take(&mut is_due)
                    && may_fetch(&repair, &links, started)
                    && let Some((to, want)) = repair.next_request()
                    && let Some(connection) = links.connection(to)
                {
                    pending = Some((to, start_fetch(connection, want, &repair, service)));
                }
            }
        }
    }
}

fn check_shutdown_reason(repair: &mut Repair, service: &Service) -> Result<(), Stop> {
    match service.membership.take_shutdown_reason() {
        Some(Stop::Failure(Error::Superseded { by })) => repair.abandon(format!(
            "the data directory ID is unreadable: {by} has a different one on record"
        )),
        Some(Stop::Restart(Restart::AdoptOrigin(it)))
            if !restored::accept(service, &repair.admission(), it) => {}
        Some(reason) => return Err(reason),
        None => {}
    }
    Ok(())
}

/// Whether fetching from peers may start. A snapshot repair first gives all peers time to connect,
/// so that it can choose among them.
fn may_fetch(repair: &Repair, links: &Links, started: Instant) -> bool {
    let are_connected = || repair.others().all(|(id, _)| links.connection(id).is_some());
    !repair.is_snapshot_repair()
        || started.elapsed() >= CONNECT_GRACE
        || are_connected() && !repair.awaits_leader()
}

/// Passes a peer's data to the repair. Returns whether more of the response is needed.
fn take(repair: &mut Repair, from: NodeId, received: RepairData, service: &Service) -> bool {
    match received {
        RepairData::Entries(want, response) => {
            repair.on_entries(from, want, response);
            false
        }
        RepairData::Keys(body) => {
            let keys = proto::decode(&body, "key chunk");
            let keys =
                keys.inspect_err(|error| tracing::warn!("invalid response from a peer: {error}"));
            keys.is_ok_and(|keys| repair.on_keys(from, &keys) && keys != FetchedKeys::End)
        }
        RepairData::Snapshot(Ok(index)) => {
            tracing::info!("fetched the snapshot at index {index} from {from}");
            repair.on_snapshot(index);
            false
        }
        RepairData::Snapshot(Err(why)) => {
            let text = format!("cannot fetch a snapshot from {from}: {why}");
            service.limits.gates.peer.refusals.warn(&format!("{from}: snapshot"), text);
            false
        }
    }
}

/// Writes the repaired WAL or snapshot to disk, and requests a restart to load it.
async fn finish(
    repair: Box<Repair>,
    settings: &Settings,
    service: &Service,
    shutdown: &mut (impl Future<Output = ()> + Unpin),
) -> Result<RunOutcome, Error> {
    let what = if repair.is_snapshot_repair() { "snapshot" } else { "WAL" };
    service.release_store();
    match repair.finish().map(drop) {
        Err(error @ node::Error::RepairNeedsSpace(_)) => {
            service.inbox.close();
            return Ok(wait_for_space(&error, settings, &service.activity, shutdown).await);
        }
        finished => finished?,
    }
    tracing::warn!("the {what} was repaired; restarting the node");
    Ok(RunOutcome::Restart)
}

/// Waits until a repair that ran out of disk space is worth repeating: when space has been freed,
/// or after [`SPACE_RETRY`], because a raised quota does not show as free space.
pub(super) async fn wait_for_space(
    error: &node::Error,
    settings: &Settings,
    activity: &Activity,
    shutdown: &mut (impl Future<Output = ()> + Unpin),
) -> RunOutcome {
    tracing::warn!("{error}");
    activity.enter(Phase::Repairing);
    let free_bytes = || OsDisk.space(&settings.data).map_or(0, |space| space.free_bytes);
    let wanted = free_bytes().saturating_add(SPACE_STEP_BYTES);
    let deadline = Instant::now() + SPACE_RETRY;
    while free_bytes() < wanted && Instant::now() < deadline {
        activity.turn(clock_ms());
        tokio::select! {
            () = sleep(SPACE_POLL) => {}
            () = &mut *shutdown => {
                activity.enter(Phase::Stopping);
                return RunOutcome::Stopped;
            }
        }
    }
    RunOutcome::RetryRepair
}

/// Replaces this member with a new one in the same data directory. The next run moves the old data
/// aside, because the WAL must stay in place for as long as this run guards it.
fn replace(new: Joined, settings: &Settings, service: &Service) -> Result<RunOutcome, Error> {
    new.write(&service.disk, &settings.data)?;
    tracing::warn!("restarting as new member {}", new.id.unwrap_or_default());
    Ok(RunOutcome::Restart)
}

/// Starts a fetch in the background. Dropping the receiver cancels it.
fn start_fetch(
    connection: Connection,
    wanted: RepairRequest,
    repair: &Repair,
    service: &Arc<Service>,
) -> Receiver<RepairData> {
    let (sender, receiver) = mpsc::channel(1);
    let service = Arc::clone(service);
    let cluster = repair.cluster();
    task::spawn(async move {
        tokio::select! {
            _ = fetch_from(&connection, wanted, &service, cluster, &sender) => {}
            () = sender.closed() => {}
        }
    });
    receiver
}

/// Fetches from a peer, and streams the response into the channel. A snapshot is stored in `dir`.
async fn fetch_from(
    connection: &Connection,
    wanted: RepairRequest,
    service: &Service,
    cluster: [u8; 16],
    sender: &Sender<RepairData>,
) -> Option<()> {
    let mut response = match wanted {
        RepairRequest::Entries(want) => {
            let entries = fetch::request_entries(connection, want).await?;
            return sender.send(RepairData::Entries(want, entries)).await.ok();
        }
        RepairRequest::Snapshot(want) => {
            let stored =
                fetch_snapshot::request(connection, want, service, cluster).await.transpose()?;
            let stored = stored.map_err(|error| error.to_string());
            return sender.send(RepairData::Snapshot(stored)).await.ok();
        }
        RepairRequest::Range(want) => {
            fetch::request_keys(connection, FrameKind::FetchRange, &want).await?
        }
    };
    loop {
        sender.send(RepairData::Keys(response.next().await?)).await.ok()?;
    }
}

/// Waits for the next item from the queried peer. The item is `None` at the end of the response.
async fn next_received(
    pending: &mut Option<(NodeId, Receiver<RepairData>)>,
) -> Option<(NodeId, Option<RepairData>)> {
    let (from, receiver) = pending.as_mut()?;
    Some((*from, receiver.recv().await))
}

fn report(repair: &Repair, outcome: &RepairStatus) {
    if *outcome == RepairStatus::Incomplete && repair.is_snapshot_repair() {
        let missing = match repair.missing_shards() {
            0 => "a snapshot".to_owned(),
            shards => counted(shards as u64, "snapshot shard"),
        };
        tracing::warn!(
            "repair in progress: {missing} must still be fetched from other nodes before \
             this node can participate. If those nodes are permanently lost, or are all corrupt \
             and the repair makes no progress, restore a backup (see \
             `quicraft manual restore.md`), or use `quicraft log salvage DATA --keys FILE` on each \
             node to export the intact keys (see `quicraft manual recover.md`)"
        );
    } else if *outcome == RepairStatus::Incomplete {
        tracing::warn!(
            "repair in progress: {} must still be fetched from other nodes before this \
             node can participate. If those nodes are permanently lost, or lack the same entries, \
             restart it with --force-new-cluster to continue without the missing entries",
            counted(repair.missing_entries(), "entry")
        );
    }
}

/// Serves queued fetch requests from the entries and shards known to be intact, and rejects all
/// other requests. Raft messages only reveal the leader.
fn serve_fetches(repair: &mut Repair, inbox: &Inbox) {
    // Simulate a tick, so that requests withheld for batching are drained too.
    let mut input = Input { ticks: 1, ..Input::default() };
    inbox.take(&mut input);
    input.messages.iter().for_each(|(message, _)| repair.on_message(message));
    for Request { responder, body } in input.requests {
        responder.respond(match body {
            RequestBody::Fetch(want) => Response::Fetched(repair.fetch(&want)),
            RequestBody::FetchRange(want) => Response::Exported(repair.export(&want).map(Box::new)),
            _ => Response::Refused(Refusal::NotLeader { leader: None }),
        });
    }
}

const TICK: Duration = Duration::from_millis(50);
/// Time within which any running peer is expected to connect.
const CONNECT_GRACE: Duration = Duration::from_secs(3);
/// How often repair progress is logged.
const LOG_INTERVAL: Duration = Duration::from_secs(10);
/// The longest wait before a repair that ran out of disk space is repeated.
const SPACE_RETRY: Duration = Duration::from_secs(30);
const SPACE_POLL: Duration = Duration::from_millis(200);
/// The increase in free space after which a repair is repeated.
const SPACE_STEP_BYTES: u64 = 1 << 20;

//! Runs a node, from its settings to graceful shutdown.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use quinn::Endpoint;
use tokio::runtime::Handle;
use tokio::task::JoinSet;
use tokio::time::{Instant, MissedTickBehavior, interval, sleep};

use super::RunOutcome;
use super::driver::{Driver, Leaderless};
use super::former_cluster::{ElectionDelay, delay_single_member};
use super::new_service::InitialState;
use super::notices::Notices;
use super::repair::{self, wait_for_space};
use super::replacement;
use crate::disk::{CountedDisk, parent};
use crate::node::run::{Notifier, Threads};
use crate::node::{Admission, Node, OpenOptions, Opened, Opening, Predecessors, Promise};
use crate::pki::{Credentials, Stamp};
use crate::proto::level;
use crate::proto::mode::Mode;
use crate::quic::Keyring;
use crate::server::admin::root_user::RootSetup;
use crate::server::admin::signer_keys;
use crate::server::backups;
use crate::server::credentials::{certificates, hosts};
use crate::server::dispatch::relay;
use crate::server::error::{Restart, Stop};
use crate::server::health::evaluation;
use crate::server::limits::ports::{PortRuntimes, Ports};
use crate::server::monitoring::slow::lasting::SustainedCauses;
use crate::server::monitoring::syncs::LogSyncs;
use crate::server::monitoring::timing::Timing;
use crate::server::peers::dialler::{LinkContext, ServeDialed};
use crate::server::peers::forward::Forwarder;
use crate::server::peers::intake::Receiver;
use crate::server::peers::links::Links;
use crate::server::peers::lost_values::ValueRepair;
use crate::server::peers::{accept, addresses, intake, predecessors, reports};
use crate::server::service::{audit, dictionaries, earlier_keys, outage, seen_writer, urls};
use crate::server::settings::setup::{load_options, move_wal, open_options, own_member};
use crate::server::{
    Error, Gates, JoinFn, Overview, Phase, Published, Service, Settings, ThreadLayout,
};
use crate::store::{self, snapshot};
use crate::task::{self, Boxed, Workers};
use crate::wal::{self, Writer};
use crate::{datadir, node};

/// Runs a node until `shutdown` resolves. Must be called on a current-thread tokio runtime.
/// `start_frontends` starts serving clients, and `overview` exposes the node's state. A node with a
/// corrupt WAL fetches the missing entries from its peers. If that is impossible, it calls `join`
/// to request a replacement member. `peers` drives the peer connections, and must outlast the call,
/// because tasks on this runtime wait for them to close.
///
/// # Errors
/// See [`Error`]. No error loses an acknowledged write.
pub async fn run(
    settings: &Settings,
    overview: &Overview,
    peers: &Handle,
    start_frontends: impl FnOnce(Arc<Service>, Option<Endpoint>, Keyring),
    shutdown: &mut (impl Future<Output = ()> + Unpin),
    join: &JoinFn<'_>,
) -> Result<RunOutcome, Error> {
    let (mut keyring, mut seen) = certificates::load(settings)?;
    let credentials = keyring.current();
    let (options, disk) = prepare_directory(settings, &credentials, overview)?;
    let (cluster, data) = (options.identity.cluster, node::data_id(&options)?);
    let (own, has_others, store_options) = (options.raft.id, options.has_peers, options.store);
    let predecessors = Predecessors::of(&options);
    let snapshot_dir = node::snapshots_dir(&options.disk, &settings.data);
    // Bind the ports first, so that a port conflict is detected before a lengthy recovery.
    let gates = Gates::new(settings.memory);
    let (ports, clients) = bind_ports(settings, &credentials, &gates, peers, overview)?;
    let started = Instant::now();
    let mut opening = match node::open(options) {
        Err(error @ node::Error::RepairNeedsSpace(_)) => {
            ports.close().await;
            let outcome = wait_for_space(&error, settings, overview.activity(), shutdown).await;
            return check_directory(&disk, settings).map(|()| outcome);
        }
        opened => check_directory(&disk, settings).and(opened.map_err(Error::from))?,
    };
    let root_setup = RootSetup::prepare(settings, &mut opening)?;
    let (state, promise_ms) =
        initial_state(&opening, snapshot_dir, disk, store_options, predecessors);
    let limit = intake::file_bytes_max(settings.snapshot_store_bytes_max);
    let receiver = matches!(opening, Opening::Ready(_))
        .then(|| Receiver::new(state.snapshot_dir.clone(), cluster, store_options, limit));
    let former = state.admission.committed().membership.contacts.get(&own);
    if hosts::follow(settings, &credentials, former) {
        (keyring, seen) = certificates::load(settings)?;
    }
    let peer = Some(ports.peer.clone());
    let service = Arc::new(Service::new(settings, overview, keyring.clone(), gates, peer, state));
    root_setup.protect(&service);
    overview.set_service(Some(Arc::clone(&service)));
    let watch = watch_certificates(settings, &service, seen, &ports);
    let links = Links::new(LinkContext {
        endpoint: ports.peer.clone(),
        runtime: peers.clone(),
        etcd_peers: ports.etcd_peers.clone(),
        schemes: Default::default(),
        own,
        data,
        advertised: own_member(settings)?.clone(),
        promise_ms,
        service: Arc::clone(&service),
        serve_dialed: accept_peers(&ports, peers, receiver, Arc::clone(&service)),
    });
    clients.enter(|| start_frontends(Arc::clone(&service), ports.client.clone(), keyring));
    let mut background = spawn_background(&service, overview, watch, root_setup, settings)?;
    let result = match opening {
        Opening::Ready(opened) => {
            let Opened { node, writer, notes, promise } = *opened;
            notes.iter().for_each(|note| tracing::warn!("{note}"));
            background.spawn(Box::pin(shorten_promise(promise)));
            delay_single_member(settings, Admission::of(&node)).await;
            let driver =
                driver(node, writer, settings, Arc::clone(&service), links, cluster, started)?;
            let ended = driver.run(audit::close_after(&service, shutdown)).await;
            maybe_mark_outdated(&ended, settings, &service);
            after_run(ended, has_others || service.members().len() > 1)
        }
        Opening::Repair(repair) => {
            overview.activity().enter(Phase::Repairing);
            repair::run(repair, settings, links, &service, shutdown, join).await
        }
    };
    let result = result.or_else(|stop| maybe_discard(stop, &service.snapshots.dir));
    drop(background);
    close(&service, ports, overview).await;
    finish(result, &service.disk, settings)
}

/// Binds the QUIC ports. Also returns the threads that serve the clients.
fn bind_ports(
    settings: &Settings,
    credentials: &Credentials,
    gates: &Gates,
    peers: &Handle,
    overview: &Overview,
) -> Result<(Ports, Workers), Error> {
    let clients = Workers::start("api", settings.threads.clients()).map_err(Error::Threads)?;
    let runtimes = PortRuntimes { client: clients.handle(), peer: peers };
    let ports = Ports::bind(settings, credentials, gates, runtimes)?;
    if settings.threads != ThreadLayout::MINIMAL {
        ports.follow_event_loop(overview.activity());
    }
    Ok((ports, clients))
}

/// Decides what follows a run.
fn finish(
    result: Result<RunOutcome, Stop>,
    disk: &CountedDisk,
    settings: &Settings,
) -> Result<RunOutcome, Error> {
    if !matches!(result, Err(Stop::Restart(Restart::OwnFiles))) {
        // This is the cause of any other error, and a restart would use someone else's files.
        check_directory(disk, settings)?;
    }
    result.or_else(|stop| maybe_restart(stop, settings))
}

/// Completes the changes that precede a start. Returns the options for opening the data directory,
/// and their disk.
fn prepare_directory(
    settings: &Settings,
    credentials: &Credentials,
    overview: &Overview,
) -> Result<(OpenOptions, CountedDisk), Error> {
    replacement::finish_replacing(settings, credentials)?;
    move_wal(settings)?;
    let options = open_options(settings, credentials)?;
    let disk = overview.activity().read();
    Ok((OpenOptions { disk: Arc::new(disk.clone()), ..options }, disk))
}

fn check_directory(disk: &CountedDisk, settings: &Settings) -> Result<(), Error> {
    disk.guard().check().map_err(|_| Error::Displaced(settings.data.clone()))
}

fn watch_certificates(
    settings: &Settings,
    service: &Service,
    seen: Stamp,
    ports: &Ports,
) -> Boxed<'static, ()> {
    certificates::watch(
        settings,
        service.keyring.clone(),
        seen,
        ports.by_kind(),
        service.membership.revocations(),
        Arc::clone(&service.auditor),
        Arc::clone(&service.monitoring.certificate_error),
    )
}

/// Prepares the next run of a closed node, unless it has failed.
fn maybe_restart(stop: Stop, settings: &Settings) -> Result<RunOutcome, Error> {
    let restart = match stop {
        Stop::Failure(error) => return Err(error),
        Stop::Restart(restart) => restart,
    };
    tracing::info!("{restart}");
    if let Restart::AdoptOrigin(offer) = restart {
        node::adopt_origin(load_options(settings)?, offer.origin)?;
    }
    Ok(RunOutcome::WithSnapshot)
}

/// Releases what the next run needs: the store's memory and the ports.
async fn close(service: &Service, ports: Ports, overview: &Overview) {
    service.inbox.close();
    service.release_store();
    if let Some(former) = &service.former_data {
        former.release().await;
    }
    ports.close().await;
    overview.set_service(None);
}

/// Starts accepting connections on the peer port. Returns the handler for dialed connections.
fn accept_peers(
    ports: &Ports,
    runtime: &Handle,
    receiver: Option<Receiver>,
    service: Arc<Service>,
) -> Box<ServeDialed> {
    let peers = Arc::new(accept::PeerListener {
        runtime: runtime.clone(),
        receiver,
        service,
        etcd_peers: ports.etcd_peers.clone(),
        serve_relayed: relay::receive,
    });
    task::spawn(Arc::clone(&peers).accept(ports.peer.clone()));
    Box::new(move |connection, id, name| {
        task::spawn(Arc::clone(&peers).serve_dialed(connection, id, name));
    })
}

/// The state for a new [`Service`], and the duration of the node's lease promise in milliseconds.
fn initial_state(
    opening: &Opening,
    dir: snapshot::Dir,
    disk: CountedDisk,
    store: store::Options,
    predecessors: Option<Predecessors>,
) -> (InitialState, u64) {
    let (admission, promise_ms, snapshot_dir) = match opening {
        Opening::Ready(opened) => {
            let dir = dir.with_reserve(opened.writer.reserve());
            (Admission::of(&opened.node), opened.node.core().promise_ms(), dir)
        }
        // A repairing node does not respond to leaders, so it grants no leader lease.
        Opening::Repair(repair) => (repair.admission(), 0, dir),
    };
    let (published, hash_seed) = (Published::of(opening), store.hash_seed);
    (InitialState { admission, published, snapshot_dir, disk, hash_seed, predecessors }, promise_ms)
}

/// Spawns the background tasks, which are aborted when the returned set is dropped.
fn spawn_background(
    service: &Arc<Service>,
    overview: &Overview,
    certificates: Boxed<'static, ()>,
    root_setup: RootSetup,
    settings: &Settings,
) -> Result<JoinSet<()>, Error> {
    let work: [Boxed<'static, ()>; _] = [
        certificates,
        Box::pin(outage::run(Arc::clone(service))),
        Box::pin(super::displaced::run(Arc::clone(service), settings.data.clone())),
        Box::pin(audit::run(Arc::clone(service))),
        Box::pin(addresses::watch_own(Arc::clone(service), own_member(settings)?.clone())),
        Box::pin(housekeeping(Arc::clone(service))),
        Box::pin(seen_writer::run(Arc::clone(service))),
        Box::pin(earlier_keys::run(Arc::clone(service))),
        Box::pin(root_setup.run(Arc::clone(service))),
        Box::pin(signer_keys::run(Arc::clone(service), settings.certs.clone())),
        Box::pin(predecessors::run(Arc::clone(service))),
        Box::pin(urls::run(Arc::clone(service))),
        Box::pin(backups::run(Arc::clone(service))),
        Box::pin(backups::configured::enable(Arc::clone(service), settings.backup_target.clone())),
        Box::pin(evaluation::run(Arc::clone(service), Arc::clone(&overview.finding_log))),
    ];
    let mut tasks = JoinSet::from_iter(work);
    if settings.mode() == Mode::EtcdFlags {
        tasks.spawn(upgrade_placeholder(Arc::clone(service), settings.data.clone()));
    }
    tasks.spawn(dictionaries::run(Arc::clone(service), settings.compresses));
    Ok(tasks)
}

/// Upgrades the directory of `quicraft etcd` once no earlier release can run the member.
async fn upgrade_placeholder(service: Arc<Service>, node_dir: PathBuf) {
    while service.published().status.level < level::UNREADABLE_PLACEHOLDER {
        service.pulse.sleep(Duration::from_secs(1)).await;
    }
    let dir = datadir::EtcdDir::new(parent(parent(&node_dir)));
    let upgrade = move || service.disk.guard().check().and_then(|()| dir.upgrade_placeholder());
    if let Ok(Err(error)) = task::spawn_blocking(upgrade).await {
        tracing::warn!("cannot replace the placeholder of etcd's database: {error}");
    }
}

/// Turns corruption that was found at runtime into a restart, because startup repairs it.
fn after_run(ended: Result<(), Stop>, has_others: bool) -> Result<RunOutcome, Stop> {
    match ended {
        Ok(()) => Ok(RunOutcome::Stopped),
        Err(Stop::Failure(Error::Log(error @ wal::Error::Corrupt(_)))) if has_others => {
            tracing::error!("{error}; restarting the node to repair it");
            Ok(RunOutcome::Restart)
        }
        Err(stop) => Err(stop),
    }
}

/// Makes space for a peer's snapshot, if that is why the node has stopped.
fn maybe_discard(stop: Stop, dir: &snapshot::Dir) -> Result<RunOutcome, Stop> {
    let Stop::Restart(Restart::DiscardSnapshot { .. }) = stop else { return Err(stop) };
    tracing::warn!("{stop}");
    dir.discard_shared_files().map_err(|error| Error::Data(error.into()))?;
    Ok(RunOutcome::WithSnapshot)
}

/// Prevents further use of a data directory that another node has proved to be outdated. That
/// node may be unreachable at the next start.
fn maybe_mark_outdated(ended: &Result<(), Stop>, settings: &Settings, service: &Service) {
    let Err(Stop::Failure(error)) = ended else { return };
    let admission = Arc::clone(&service.membership.admission.borrow());
    let endpoint = match error {
        Error::LostEntries { .. } => "",
        Error::Superseded { .. } | Error::Removed { .. } if admission.starts_empty() => "",
        // A member with peer URLs has no native port, and is identified by its peer address.
        Error::Outgrown { by, .. } if settings.mode() == Mode::EtcdFlags => by,
        Error::Outgrown { at, .. } => at,
        _ => return,
    };
    let marked = datadir::mark_outdated(&service.disk, &settings.data, admission.data(), endpoint);
    if let Err(error) = marked {
        tracing::warn!("cannot mark the data directory as outdated: {error}");
    }
}

/// Lowers the leader lease duration stored on disk, once longer leases from the last run expire.
async fn shorten_promise(promise: Promise) {
    let Some(rest) = promise.shorten_after() else { return };
    sleep(rest).await;
    let shortened = task::spawn_blocking(move || promise.shorten()).await;
    if let Ok(Err(error)) = shortened {
        tracing::warn!(
            "cannot shorten the stored leader lease, so the next start waits longer: {error}"
        );
    }
}

/// Starts the background threads and builds the event-loop driver.
fn driver(
    node: Node,
    writer: Writer,
    settings: &Settings,
    service: Arc<Service>,
    links: Links,
    cluster: [u8; 16],
    started: Instant,
) -> Result<Driver, Error> {
    let wake: Notifier = {
        let service = Arc::clone(&service);
        Arc::new(move || service.inbox.notifier.notify_one())
    };
    let dir = service.snapshots.dir.clone();
    let threads = Threads::start(writer, dir, cluster, Arc::clone(&wake), &service.metrics);
    let threads = threads.map_err(Error::Threads)?;
    let last = node.core().last_index();
    let clients = settings.client_listen.map(|at| format!("clients at {at}, ")).unwrap_or_default();
    tracing::info!(
        "ready: last log index {last}, {clients}peers at {}; quicraft {}",
        settings.peer_listen,
        env!("QUICRAFT_VERSION")
    );
    let applied = node.applied().0;
    let committed = node.core().hard_state().commit_index;
    service.activity.replay(applied, committed);
    let timeout = settings.election_timeout * 2;
    let slow_ns = u64::try_from(settings.slow_request.as_nanos()).unwrap_or(u64::MAX);
    let timing = Timing::new(&service.metrics, slow_ns);
    Ok(Driver {
        status: node.status(),
        node,
        threads,
        service,
        links,
        forwarder: Forwarder::new(settings.memory.pending_write_bytes(), wake),
        busy_turns: 0,
        batching: Default::default(),
        leader: None,
        members: None,
        leaderless: Leaderless::new(timeout),
        election_delay: ElectionDelay::new(),
        first_member: Default::default(),
        value_repair: ValueRepair::new(cluster),
        notices: Notices::new(settings, started, last),
        read_cache: Default::default(),
        timing,
        syncs: LogSyncs::default(),
        causes: SustainedCauses::new(slow_ns, node::run::clock_ns()),
        replay_until: Some(committed),
    })
}

/// Wakes requests that are waiting for buffer space, and samples node and peer statistics.
async fn housekeeping(service: Arc<Service>) {
    let mut ticker = interval(HOUSEKEEPING_INTERVAL);
    ticker.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        ticker.tick().await;
        service.limits.accounts.notify_all();
        service.monitoring.traffic.sample();
        reports::record_sample(&service);
    }
}

const HOUSEKEEPING_INTERVAL: Duration = Duration::from_secs(1);

//! Runs a node until it shuts down, and restarts it after each repair.

use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use tracing::warn;

use super::error::{Error, Result};
use super::notify::SystemdNotifier;
use super::{bootstrap, file_check, join};
use crate::api;
use crate::client::directory::client_file;
use crate::cpus;
use crate::proto::address::check_address;
use crate::proto::report::Start;
use crate::server::{self, Overview, Phase, RunOutcome, Settings};
use crate::task::{self, LocalBoxed, Workers};

/// How a node was started.
pub struct Launch {
    pub start: Start,
    /// Whether `quicraft cluster` started the node, which then exits when standard input closes.
    pub is_supervised: bool,
    /// Whether the node joins its cluster if the other nodes bootstrap without it.
    pub joins_late: bool,
    pub standby: Option<RunStandby>,
}

/// Stands in for an etcd member on the node's ports, and then returns the node's final settings.
pub type RunStandby =
    Box<dyn FnOnce(Settings, Arc<Overview>) -> LocalBoxed<'static, Result<Settings>>>;

/// Creates a node's data if it has none. It runs while the node responds to health probes.
pub type Prepare<'a> = Box<dyn FnOnce(Arc<Overview>) -> LocalBoxed<'a, Result> + 'a>;

/// Binds the ports, prepares the data directory, and runs the server until `shutdown` completes.
pub async fn run(
    settings: &Settings,
    launch: Launch,
    prepare: Prepare<'_>,
    shutdown: impl Future<Output = ()>,
) -> Result {
    let ended = serve(settings, launch, prepare, shutdown).await;
    if matches!(ended, Err(Error::Server(server::Error::Removed { .. }) | Error::Rejected(_)))
        && let Some(message) = join::removal::give_up_signer_key(settings).await
    {
        warn!("{message}");
    }
    ended
}

async fn serve(
    settings: &Settings,
    Launch { start, is_supervised, joins_late, standby }: Launch,
    prepare: Prepare<'_>,
    shutdown: impl Future<Output = ()>,
) -> Result {
    cpus::set_budget(settings.memory.total());
    let mut shutdown = std::pin::pin!(shutdown);
    let overview = Arc::new(Overview::new(start));
    let _notifier = SystemdNotifier::start(&overview).unwrap_or_else(|error| {
        warn!("cannot send status notifications to systemd: {error}");
        None
    });
    let settings = &match standby {
        Some(standby) => tokio::select! {
            settings = standby(settings.clone(), Arc::clone(&overview)) => settings?,
            () = &mut shutdown => return Ok(()),
        },
        None => settings.clone(),
    };
    // Bind the ports before joining, so that health probes get a response meanwhile.
    let frontends = api::Frontends::bind(settings, Arc::clone(&overview)).map_err(bind_failure)?;
    tokio::select! {
        prepared = prepare(Arc::clone(&overview)) => prepared?,
        () = &mut shutdown => return Ok(()),
    }
    // `quicraft cluster` maintains the client.toml that its nodes share.
    if !is_supervised {
        task::spawn(follow_endpoints(settings.certs.clone(), Arc::clone(&overview)));
    }
    task::spawn(file_check::run(settings.clone(), Arc::clone(&overview)));
    if joins_late {
        task::spawn(bootstrap::watch_bootstrap(settings.clone(), Arc::clone(&overview)));
    }
    run_server(settings, &overview, &frontends, joins_late, shutdown).await
}

/// Runs the server, and starts it again after each repair.
async fn run_server(
    settings: &Settings,
    overview: &Overview,
    frontends: &api::Frontends,
    joins_late: bool,
    mut shutdown: impl Future<Output = ()> + Unpin,
) -> Result {
    let rejoin = join::rejoin_callback(settings);
    let peers = Workers::start("peer", settings.threads.peers()).map_err(server::Error::Threads)?;
    let mut restarts = 0;
    let mut port_tries = PORT_TRIES;
    while restarts < RESTARTS_MAX {
        let mut open = None;
        let open_frontends =
            |service, endpoint, keyring| open = Some(frontends.open(service, endpoint, keyring));
        let ended =
            server::run(settings, overview, peers.handle(), open_frontends, &mut shutdown, &rejoin)
                .await;
        drop(open);
        // Do not restart for a repair during a shutdown: the next start repairs the data.
        let is_stopping = overview.activity().phase() == Phase::Stopping;
        let may_join = joins_late && restarts == 0 && !is_stopping;
        match ended {
            Ok(RunOutcome::Stopped) => return Ok(()),
            Ok(_) if is_stopping => return Ok(()),
            Ok(RunOutcome::WithSnapshot | RunOutcome::RetryRepair) => {
                (restarts, port_tries) = (restarts.max(1), PORT_TRIES)
            }
            Ok(RunOutcome::Restart) => (restarts, port_tries) = (restarts + 1, PORT_TRIES),
            Err(error) if error.is_port_in_use() && restarts > 0 && port_tries > 0 => {
                port_tries -= 1;
                tokio::select! {
                    () = tokio::time::sleep(PORT_PAUSE) => {}
                    () = &mut shutdown => return Ok(()),
                }
            }
            Err(error) if may_join && can_rejoin(&error) => {
                overview.activity().enter(Phase::Joining);
                tokio::select! {
                    joined = bootstrap::join_late(settings, error) => joined?,
                    () = &mut shutdown => return Ok(()),
                }
                restarts += 1;
            }
            Err(error) => return Err(error.into()),
        }
    }
    Err(Error::Failed(format!(
        "the data was corrupted {RESTARTS_MAX} times in a row while the node was running: \
             check the disk"
    )))
}

/// Keeps a generated `client.toml` in the node's certificate directory up to date. Clients refresh
/// it too, but only while one of its endpoints still works.
async fn follow_endpoints(certs: PathBuf, overview: Arc<Overview>) {
    let mut known = Vec::new();
    loop {
        tokio::time::sleep(ENDPOINTS_POLL).await;
        let is_running = overview.activity().phase() == Phase::Running;
        let service = overview.service().filter(|_| is_running);
        let Some(members) = service.map(|service| service.members()) else { continue };
        let is_dialable = members.iter().all(|it| check_address(&it.client_address).is_ok());
        if is_dialable && members != known {
            known.clone_from(&members);
            let certs = certs.clone();
            // The task fails only while the process exits.
            let _ = task::spawn_blocking(move || client_file::refresh(&certs, &members, &[])).await;
        }
    }
}

/// Whether `--init-or-join` can recover from this error by joining again: the other nodes rejected
/// this one, or its WAL is empty.
fn can_rejoin(error: &server::Error) -> bool {
    matches!(
        error,
        server::Error::Superseded { .. }
            | server::Error::Removed { .. }
            | server::Error::LostEntries { .. }
            | server::Error::Outgrown { .. }
            | server::Error::Data(crate::node::Error::Empty(_))
    )
}

/// An address that is not assigned yet may be available at the next start.
fn bind_failure(error: io::Error) -> Error {
    match error.kind() {
        io::ErrorKind::AddrNotAvailable => Error::Failed(error.to_string()),
        _ => Error::Invalid(error.to_string()),
    }
}

/// Maximum attempts to bind the ports after an in-process restart. The ports stay in use until all
/// tasks of the previous run have exited, and one may still be installing a large snapshot.
const PORT_TRIES: u32 = 1200;
const PORT_PAUSE: Duration = Duration::from_millis(50);
/// Maximum number of in-process restarts for repair. Beyond that, the disk is presumed faulty.
const RESTARTS_MAX: usize = 10;
/// How often `client.toml` is compared with the membership.
const ENDPOINTS_POLL: Duration = Duration::from_millis(250);

//! Handles the requests of `quicraft backup`.
//!
//! To enable backups, the client has one node prepare the target and all members check it, and only
//! then replaces the schedule. The leader authorizes the client before a node accesses a target.

use std::sync::Arc;
use std::time::Duration;

use serde_json::{Value as Json, json};
use tokio::time::{Instant, sleep};

use super::archiver;
use super::job::{Job, call_target, open};
use crate::backup::{Error, Location, Options, Timeline};
use crate::proto::backup::{
    BackupIdentity, BackupRequest, Destination, Lineage, Schedule, TARGET_BYTES_MAX,
};
use crate::proto::client::Refusal;
use crate::proto::command::{Op, Outcome};
use crate::proto::users::MetadataOp;
use crate::random;
use crate::server::service::caller::invalid;
use crate::server::{Caller, Service};

/// Handles a backup request whose caller has the required role.
///
/// # Errors
/// [`Refusal::Invalid`] if the target cannot be used, or another refusal without a quorum.
pub(crate) async fn manage_backups(
    service: &Arc<Service>,
    caller: &Caller,
    request: BackupRequest,
) -> Result<Json, Refusal> {
    service.confirm_access(caller).await?;
    service.catch_up(caller, Instant::now() + TIMEOUT).await?;
    let current = service.metadata().and_then(|metadata| metadata.backup.clone());
    Ok(match request {
        BackupRequest::Identity => json!(backup_identity(service, current.as_ref())),
        BackupRequest::Prepare(target) => json!(prepare(service, target, current.as_ref()).await?),
        BackupRequest::Check(destination) => {
            let is_current = current.is_some_and(|it| it.destination == destination);
            let Destination { target, lineage, nonce } = destination;
            let timeline = Timeline { cluster: service.status().cluster, id: lineage.timeline };
            let target = open(&target, options()).await.map_err(invalid)?;
            let checked = call_target(move || match target.check(&timeline, nonce) {
                Err(Error::Full { .. }) if is_current => Ok(()),
                checked => checked,
            });
            json!(checked.await.map_err(invalid)?)
        }
        BackupRequest::Enable { destination, interval_s, retention } => {
            check_target(&destination.target)?;
            let (cluster, origin) = (service.status().cluster, origin(service).unwrap_or_default());
            let is_enabled = true;
            let schedule =
                Schedule { is_enabled, destination, interval_s, retention, cluster, origin };
            json!(set_schedule(service, caller, schedule).await?)
        }
        BackupRequest::Disable => json!(disable_backups(service, caller, current).await?),
        BackupRequest::ForceDisable => {
            tracing::warn!("disabling backups without archiving the last writes");
            json!(stop_schedule(service, caller, current).await?)
        }
        BackupRequest::Now => json!(request_backup(service, current)?),
    })
}

/// The origin of this cluster's bootstrap; `None` until a joining node has received it.
pub(super) fn origin(service: &Service) -> Option<[u8; 16]> {
    service.membership.admission.borrow().bootstrap().map(|bootstrap| bootstrap.origin)
}

/// Whether this cluster has set the schedule, rather than one that it was restored from.
pub(super) fn owns(service: &Service, schedule: &Schedule) -> bool {
    origin(service) == Some(schedule.origin) && service.status().cluster == schedule.cluster
}

/// Until the cluster has a schedule of its own, its timeline is derived from its origin.
fn backup_identity(service: &Service, schedule: Option<&Schedule>) -> BackupIdentity {
    let lineage = match schedule {
        Some(schedule) if owns(service, schedule) => schedule.destination.lineage,
        inherited => {
            let origin = u128::from_le_bytes(origin(service).unwrap_or_default());
            let parent = inherited.map(|schedule| schedule.destination.lineage.timeline);
            Lineage { timeline: (origin >> 64) as u64 ^ origin as u64, parent }
        }
    };
    let target = schedule.map(|schedule| schedule.destination.target.clone());
    let settings = schedule.map(|schedule| (schedule.interval_s, schedule.retention));
    let cluster = service.status().cluster;
    BackupIdentity { cluster, lineage, target, settings }
}

/// Creates this cluster's directory in the target.
pub(super) async fn prepare(
    service: &Service,
    target: String,
    schedule: Option<&Schedule>,
) -> Result<Destination, Refusal> {
    check_target(&target)?;
    let BackupIdentity { cluster, mut lineage, .. } = backup_identity(service, schedule);
    // Two restores of one backup have the same origin, but their entries must never be mixed.
    if !schedule.is_some_and(|schedule| owns(service, schedule)) {
        let parent = lineage.parent.or(Some(lineage.timeline));
        lineage = Lineage { timeline: random::number(), parent };
    }
    let timeline = Timeline { cluster, id: lineage.timeline };
    let opened = open(&target, options()).await.map_err(invalid)?;
    let current = schedule.filter(|it| owns(service, it) && it.destination.target == target);
    let current = current.map(|schedule| schedule.destination.nonce);
    // A full target must accept the shorter retention that frees space in it.
    let prepared = call_target(move || match (opened.prepare(&timeline), current) {
        (Err(Error::Full { .. }), Some(nonce)) => Ok(nonce),
        (prepared, _) => prepared,
    });
    let nonce = prepared.await.map_err(invalid)?;
    Ok(Destination { target, lineage, nonce })
}

/// Archives the writes that precede the request, and only then disables the schedule, so that the
/// WAL is retained for the upload, and a request that fails or is interrupted can be repeated.
async fn disable_backups(
    service: &Arc<Service>,
    caller: &Caller,
    schedule: Option<Schedule>,
) -> Result<(), Refusal> {
    if let Some(schedule) = schedule.as_ref().filter(|it| it.is_enabled && owns(service, it)) {
        let archived = complete_archive(&Job::new(Arc::clone(service), schedule.clone())).await;
        if super::schedule_of(service).as_ref() != Some(schedule) {
            // The client repeats the request, which then applies to the new schedule.
            return Err(Refusal::BUSY);
        }
        archived.map_err(|why| invalid(format!("the last writes cannot be archived: {why}")))?;
    }
    stop_schedule(service, caller, schedule).await
}

async fn stop_schedule(
    service: &Service,
    caller: &Caller,
    schedule: Option<Schedule>,
) -> Result<(), Refusal> {
    let Some(schedule) = schedule.filter(|it| it.is_enabled) else { return Ok(()) };
    set_schedule(service, caller, Schedule { is_enabled: false, ..schedule }).await
}

/// Archives the applied entries. Retries for a while, because a full backup that they need may be
/// in progress.
async fn complete_archive(job: &Job) -> Result<(), String> {
    let deadline = Instant::now() + FLUSH_RETRY_PERIOD;
    while let Err(why) = archiver::with_timeout(FLUSH_TIMEOUT, archiver::flush_and_check(job)).await
    {
        if Instant::now() >= deadline {
            return Err(why);
        }
        sleep(super::EXCHANGE_INTERVAL).await;
    }
    if let Err(why) = archiver::with_timeout(FILL_TIMEOUT, archiver::fill_closed_gaps(job)).await {
        tracing::warn!("cannot fill the gaps before the newest backup: {why}");
    }
    Ok(())
}

async fn set_schedule(
    service: &Service,
    caller: &Caller,
    schedule: Schedule,
) -> Result<(), Refusal> {
    let op = Op::Users(MetadataOp::SetBackupSchedule(Box::new(schedule)));
    if service.apply(caller, &op, Instant::now() + TIMEOUT).await? != Outcome::Done {
        return Err(invalid("the backup schedule is invalid"));
    }
    // Let the members notice the change, so that the client's next command sees it.
    sleep(super::SCHEDULE_POLL * 2).await;
    Ok(())
}

/// Has this node take a full backup, and returns the number of the request.
fn request_backup(service: &Service, schedule: Option<Schedule>) -> Result<u64, Refusal> {
    let schedule = schedule.filter(|schedule| schedule.is_enabled && owns(service, schedule));
    let schedule = schedule.ok_or_else(|| invalid("backups are not enabled"))?;
    let known = &mut service.monitoring.backups.lock().known;
    // The backup tasks may not have noticed a new schedule yet.
    if known.schedule != schedule {
        return Err(Refusal::BUSY);
    }
    known.requested += 1;
    Ok(known.requested)
}

/// Checks that a target may enter the log: only its canonical form is sure to have no credentials,
/// and to mean the same on every node.
fn check_target(target: &str) -> Result<(), Refusal> {
    let location = Location::parse(target).map_err(invalid)?;
    if location.to_string() != target || target.len() > TARGET_BYTES_MAX {
        let rule = format!("an absolute path or an S3 URL of at most {TARGET_BYTES_MAX} bytes");
        return Err(invalid(format!("the backup target must be {rule}")));
    }
    Ok(())
}

/// The options for a request that a client waits for.
fn options() -> Options {
    Options { retry_timeout: Duration::from_secs(15), ..Options::default() }
}

/// The timeout for each step that needs a quorum.
const TIMEOUT: Duration = Duration::from_secs(5);
const FLUSH_TIMEOUT: Duration = Duration::from_secs(60);
const FLUSH_RETRY_PERIOD: Duration = Duration::from_secs(10);
const FILL_TIMEOUT: Duration = Duration::from_secs(30);

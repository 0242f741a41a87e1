//! Enables the backups to the node's `backup_target` setting, once after each start.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::{Instant, sleep};

use super::requests::{manage_backups, owns, prepare};
use crate::pki::{Identity, Role};
use crate::proto::backup::{BackupRequest, Retention, Schedule};
use crate::proto::client::Refusal;
use crate::server::{Action, Caller, Service};

/// Retries until the cluster's schedule has this target, or somebody else has changed it.
pub(crate) async fn enable(service: Arc<Service>, target: Option<String>) {
    let Some(target) = target else { return };
    let caller = service.caller(Identity::client(&service.status().cluster, WRITER, Role::Admin));
    let initial = loop {
        match current(&service, &caller).await {
            Ok(schedule) => break schedule,
            Err(_) => sleep(RETRY_INTERVAL).await,
        }
    };
    let is_wanted = |it: &Schedule| it.is_enabled && it.destination.target == target;
    if initial.as_ref().is_some_and(|it| is_wanted(it) && owns(&service, it)) {
        return;
    }
    // Members that start together take turns, so that they do not each start a timeline.
    let earlier = service.members().iter().filter(|it| it.id < service.node_id()).count();
    if service.status().leader != Some(service.node_id()) {
        sleep(TURN * (1 + earlier as u32)).await;
    }
    while let Err(refusal) = attempt(&service, &caller, &target, initial.as_ref()).await {
        if let Refusal::Invalid { reason } = refusal {
            let previous = service.monitoring.backup_target_error.lock().replace(reason.clone());
            if previous.is_none() {
                tracing::warn!("cannot enable the backups to backup_target; retrying: {reason}");
            }
            sleep(TARGET_RETRY_INTERVAL).await;
        }
        sleep(RETRY_INTERVAL).await;
    }
    *service.monitoring.backup_target_error.lock() = None;
}

async fn attempt(
    service: &Arc<Service>,
    caller: &Caller,
    target: &str,
    known: Option<&Schedule>,
) -> Result<(), Refusal> {
    if current(service, caller).await?.as_ref() != known {
        return Ok(());
    }
    let destination = prepare(service, target.to_owned(), known).await?;
    if current(service, caller).await?.as_ref() != known {
        return Ok(());
    }
    let (interval_s, retention) =
        known.map_or((INTERVAL_S, Retention::INITIAL), |it| (it.interval_s, it.retention));
    let request = BackupRequest::Enable { destination, interval_s, retention };
    manage_backups(service, caller, request).await?;
    let action = Action::change("backup.enable", format!("{target}, from backup_target"));
    service.auditor.record_own(&action, None);
    Ok(())
}

async fn current(service: &Service, caller: &Caller) -> Result<Option<Schedule>, Refusal> {
    service.catch_up(caller, Instant::now() + TIMEOUT).await?;
    Ok(service.metadata().ok_or(Refusal::BUSY)?.backup.clone())
}

/// The client name under which nodes write the schedule.
const WRITER: &str = "backup-target";
/// The interval between the full backups of a new schedule, as in `quicraft backup enable`.
const INTERVAL_S: u64 = 3600;
const TURN: Duration = Duration::from_secs(5);
const TIMEOUT: Duration = Duration::from_secs(5);
const RETRY_INTERVAL: Duration = Duration::from_millis(200);
const TARGET_RETRY_INTERVAL: Duration = Duration::from_secs(5);

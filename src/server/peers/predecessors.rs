//! Removes the data that this node had before it rejoined its cluster, if it needs the disk space.
//!
//! That data may have the last copy of a value. It is therefore removed only after the leader has
//! proved that it has all values, by verifying its whole snapshot.

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use tokio::time::sleep;

use super::fetch_snapshot;
use crate::datadir;
use crate::proto::peer::FetchSnapshot;
use crate::server::Service;
use crate::server::service::former_data::FormerData;
use crate::task::spawn_blocking;

/// Runs until the former data has been removed, if there is any.
pub(crate) async fn run(service: Arc<Service>) {
    let Some(former) = &service.former_data else { return };
    let dirs = until_removable(former, &service).await;
    former.release().await;
    for dir in dirs {
        tracing::warn!(
            "removing {}: this node needs the disk space, and the leader has all of the data",
            dir.display()
        );
        let disk = service.disk.clone();
        if let Ok(Err(error)) = spawn_blocking(move || datadir::remove_lost(&disk, &dir)).await {
            tracing::warn!("{error}");
        }
    }
}

/// Waits until the node lacks disk space, and has directories that the leader's data supersedes.
async fn until_removable(former: &Arc<FormerData>, service: &Service) -> Vec<PathBuf> {
    loop {
        sleep(CHECK_INTERVAL).await;
        if service.published().status.applied_index > 0 {
            former.release().await;
        }
        let blocks_snapshot = former.blocks_snapshot.swap(false, Ordering::Relaxed);
        let lacks_space = || blocks_snapshot || service.published().status.is_disk_full;
        if lacks_space() {
            match superseded_dirs(Arc::clone(former), service).await {
                Some(dirs) if lacks_space() => return dirs,
                Some(_) | None => sleep(RETRY_PAUSE).await,
            }
        }
    }
}

async fn superseded_dirs(former: Arc<FormerData>, service: &Service) -> Option<Vec<PathBuf>> {
    let (leader, _) = service.membership.leader()?;
    let connection = service.monitoring.traffic.link(leader)?;
    let cluster = service.membership.admission.borrow().clone();
    let find = move || {
        let dirs = former.predecessors.dirs(&cluster);
        Some((dirs.iter().map(|dir| former.predecessors.snapshot_index(dir)).max()?, dirs))
    };
    let (at_least, dirs) = spawn_blocking(find).await.ok()??;
    fetch_snapshot::verify(&connection, FetchSnapshot { at_least }).await?;
    Some(dirs)
}

const CHECK_INTERVAL: Duration = Duration::from_secs(1);
const RETRY_PAUSE: Duration = Duration::from_secs(5);

//! Decides when a node that has lost its data directory may stop.
//!
//! The mistake that deletes one member's files often deletes those of all members, so the memory of
//! such a node may hold the last copy of the data. It withdraws from Raft, and keeps running until
//! the data is known to exist elsewhere.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use tokio::time::sleep;

use crate::disk::ReadDisk;
use crate::health::has_intact_quorum;
use crate::raft::Index;
use crate::server::error::{Restart, Stop};
use crate::server::peers::reports::collect_reports;
use crate::server::{Error, Service};
use crate::task::spawn_blocking;
use crate::{datadir, node};

/// Runs until dropped.
pub(super) async fn run(service: Arc<Service>, node_dir: PathBuf) {
    while !service.is_displaced() {
        service.pulse.sleep(POLL_INTERVAL).await;
    }
    tracing::error!(
        "the data directory {} was deleted, moved or replaced, so this node serves only local \
         reads and snapshots. It may hold the only copy of the data: before you stop it, see \
         `quicraft manual recover.md#the-data-directory-was-deleted-or-moved`",
        node_dir.display()
    );

    let mut confirmations = 0;
    loop {
        let facts = collect_reports(&service, Duration::ZERO).await;
        let has_quorum = has_intact_quorum(&facts, service.status().applied_index);
        confirmations = if has_quorum { confirmations + 1 } else { 0 };

        let (own, dir) = (Arc::clone(&service), node_dir.clone());
        let found = spawn_blocking(move || stop_for_files(&own, &dir)).await.ok().flatten();
        if let Some(stop) = found {
            service.membership.shut_down(stop);
        } else if confirmations >= CONFIRMATIONS_MIN {
            tracing::info!("stopping, because the other members have a quorum and all data");
            service.membership.shut_down(Error::Displaced(node_dir.clone()));
        }
        sleep(POLL_INTERVAL).await;
    }
}

/// Whether a node that has lost its data directory stops for this reason.
pub(super) fn permits(stop: &Stop) -> bool {
    matches!(stop, Stop::Restart(Restart::OwnFiles) | Stop::Failure(Error::Displaced(_)))
}

/// The reason to stop, if a start would find data at the path that the operator has put there.
fn stop_for_files(service: &Service, node_dir: &Path) -> Option<Stop> {
    let snapshots = node::snapshots_dir(&(Arc::new(ReadDisk::default()) as _), node_dir).list();
    let newest = snapshots.ok().and_then(|all| Some(all.first()?.0)).unwrap_or_default();
    if service.disk.guard().has_own_files() && newest >= Index(service.status().snapshot_index) {
        return Some(Restart::OwnFiles.into());
    }

    let data = service.membership.admission.borrow().data();
    // The restore may have other members and certificates, which only a new process reads.
    datadir::has_completed_restore(node_dir, data).then(|| Error::Displaced(node_dir.into()).into())
}

const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The other members need about 2 seconds to notice that their files are gone too.
const CONFIRMATIONS_MIN: u32 = 4;

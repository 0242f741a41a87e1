//! Keeps a node from bootstrapping an empty cluster beside the backups of its CA's cluster.
//!
//! Such a node has probably lost its volume. The empty cluster would serve no keys, and would
//! admit the clients that the former cluster had revoked or confined.

use std::fmt;
use std::path::Path;
use std::time::Duration;

use crate::backup::{self, Location, Target};
use crate::pki;
use crate::startup::error::{Error, Result};
use crate::task;

/// Why the backup target does not permit a bootstrap.
pub(super) enum Evidence {
    /// The URL of the cluster's backups.
    Backups(String),
    /// Why the target cannot be read.
    Unreadable(String),
}

impl fmt::Display for Evidence {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Evidence::Backups(url) => write!(
                f,
                "refusing to bootstrap an empty cluster, because {url} has backups of a cluster \
                 with this CA. If other members still have their data, start them, and then run \
                 `quicraft node --init-or-join`. Otherwise, restore the backups (see `quicraft \
                 manual restore`). To start without them, use a new CA or another backup_target"
            ),
            Evidence::Unreadable(why) => write!(
                f,
                "waiting to bootstrap, because backup_target cannot be read, and may have backups \
                 of a cluster with this CA: {why}"
            ),
        }
    }
}

/// Searches `target` for backups of the cluster whose CA is in `certs`.
pub(super) async fn inspect(target: Option<&str>, certs: &Path) -> Result<Option<Evidence>> {
    let (Some(target), Some(cluster)) = (target.map(str::to_owned), pki::cluster_in(certs)) else {
        return Ok(None);
    };
    let find = move || {
        let options =
            backup::Options { retry_timeout: RETRY_TIMEOUT, ..backup::Options::default() };
        Target::open(&Location::parse(&target)?, options)?.find_cluster(&cluster)
    };
    let found = task::spawn_blocking(find).await;
    Ok(match found.map_err(|error| Error::Failed(error.to_string()))? {
        Ok(url) => url.map(Evidence::Backups),
        Err(error) => Some(Evidence::Unreadable(error.to_string())),
    })
}

/// Waits until `target` can be read, and fails if it has backups of the CA in `certs`.
pub(in crate::startup) async fn check(
    target: Option<&str>,
    certs: &Path,
    warn: impl Fn(&dyn fmt::Display),
) -> Result {
    let mut is_reported = false;
    while let Some(evidence) = inspect(target, certs).await? {
        if let Evidence::Backups(_) = evidence {
            return Err(Error::Refused(evidence.to_string()));
        }
        if !is_reported {
            warn(&evidence);
            is_reported = true;
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    Ok(())
}

/// How often a waiting node reads the target again.
pub(super) const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// How long a request to the target is repeated before its error is reported.
const RETRY_TIMEOUT: Duration = Duration::from_secs(3);

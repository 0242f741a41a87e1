//! How a node that `quicraft etcd` started reports the end of its membership.

use tracing::warn;

use crate::cli::console::start_errors::add_again;
use crate::cli::console::{Failure, Result};
use crate::node::Error as DataError;
use crate::server::Error;

/// The result of a node that stopped with this error, with advice for an operator who uses
/// `etcdctl`. A removed member exits successfully, as in etcd, with two log lines that scripts
/// search for.
pub(super) fn on_stopped(error: Error, name: &str) -> Result {
    let cause = match error {
        Error::Removed { .. } => {
            warn!("the member has been permanently removed from the cluster");
            warn!("data-dir used by this member must be removed");
            return Ok(());
        }
        Error::Superseded { by } => format!(
            "according to {by}, {name} has already been bootstrapped with other data, or was \
             omitted from a restore. Check --data-dir, and that its volume is mounted. If the \
             other members have just been restored, move the data directory of {name} away, and \
             restore {name} from the same backup. If a majority has lost its data, see \
             `quicraft manual membership-rules.md#majority-without-its-data`"
        ),
        Error::Outgrown { by, .. } => format!(
            "the data directory was emptied or rolled back after the member at {by} joined, and \
             must not form a second cluster. It keeps any writes made since then (see `quicraft \
             manual membership-rules.md#first-member-without-its-data`)"
        ),
        Error::LostEntries { .. } | Error::Data(DataError::Outdated(_)) => {
            format!("the data of {name} is an outdated copy that lacks acknowledged entries")
        }
        Error::Diverged { index, .. } => {
            format!("{name}'s state diverged from its peers after entry {index}")
        }
        Error::Data(DataError::Empty(_)) => format!("{name} has lost its WAL"),
        error => return Err(error.into()),
    };
    Err(Failure::refused(format!("{cause}. {}", add_again(name))))
}

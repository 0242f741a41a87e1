//! How a node that `quicraft etcd` started reports the end of its membership. Its administrator
//! uses `etcdctl`, so the advice in the usual messages does not apply.

use crate::cli::console::{EXIT_DATA_REJECTED, Failure, Result};
use crate::node::Error as Data;
use crate::server::{Error, Settings};

/// The result of a node that stopped with this error. Under `quicraft etcd`, a removed member exits
/// successfully, as in etcd, with two log lines that scripts search for.
pub(super) fn exit(settings: &Settings, error: Error) -> Result {
    if settings.etcd_member.is_none() {
        return Err(error.into());
    }
    if !matches!(error, Error::Removed { .. }) {
        return Err(explain(error));
    }
    tracing::warn!("the member has been permanently removed from the cluster");
    tracing::warn!("data-dir used by this member must be removed");
    Ok(())
}

/// Converts an error, replacing advice to run `quicraft node`.
pub(crate) fn explain(error: Error) -> Failure {
    let cause = match error {
        Error::Superseded { by } => {
            format!("according to {by}, this member has already been bootstrapped with other data")
        }
        Error::LostEntries { .. } | Error::Outgrown { .. } | Error::Data(Data::Outdated(_)) => {
            "the data directory is an outdated copy that lacks acknowledged entries".to_owned()
        }
        Error::Diverged { index, .. } => {
            format!("this member's state diverged from its peers after entry {index}")
        }
        Error::Data(Data::Empty(_) | Data::WasMember { .. }) => {
            "this member has lost its WAL".to_owned()
        }
        Error::Joining(data) => {
            return Failure::refused(format!(
                "{} belongs to a member that has started to join a cluster: use \
                 --initial-cluster-state=existing, or an empty --data-dir",
                data.display()
            ));
        }
        error => return error.into(),
    };
    let advice = "remove the member with `etcdctl member remove`, add it again with `etcdctl \
                  member add`, and start it with an empty --data-dir and \
                  --initial-cluster-state=existing";
    Failure::new(EXIT_DATA_REJECTED, format!("{cause}: {advice}"))
}

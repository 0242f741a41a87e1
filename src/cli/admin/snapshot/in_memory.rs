//! Saves the data of a cluster without a leader from a member that has lost its files.

use std::fs::File;
use std::time::Duration;

use tokio::task::JoinSet;

use super::download_once;
use crate::cli::console::{Failure, Result, eprint_line, terminal_text};
use crate::client::{Client, Error, Status};
use crate::proto::client::SnapshotKind;

/// Downloads the latest state that such a member has in memory. Returns false if there is none.
pub(super) async fn download(client: &Client, staged: &mut File) -> Result<bool> {
    let members = members_without_leader(client).await;
    let mut first_failure = None;
    for member in &members {
        match download_once(client, staged, SnapshotKind::InMemory, Some(member.node_id)).await {
            Ok(()) => {
                warn(member, &members[0]);
                return Ok(true);
            }
            Err(Failure::Client(Error::Invalid { reason }))
                if reason == SnapshotKind::HAS_FILES => {}
            // The cluster may only be in an election.
            Err(Failure::Client(Error::Timeout { .. })) => {}
            Err(Failure::Client(error)) => _ = first_failure.get_or_insert(error),
            Err(failure) => return Err(failure),
        }
    }
    first_failure.map_or(Ok(false), |error| Err(error.into()))
}

/// The members that respond, the most advanced one first; none if any of them knows a leader.
async fn members_without_leader(client: &Client) -> Vec<Status> {
    let requests = client.members().into_iter().map(|member| {
        let client = client.with_timeout(STATUS_TIMEOUT.min(client.timeout()));
        async move { client.status(member.id).await }
    });
    let responses = JoinSet::from_iter(requests).join_all().await;
    let mut members: Vec<Status> = responses.into_iter().flatten().collect();
    if members.iter().any(|member| member.leader.is_some()) {
        return Vec::new();
    }
    members.sort_by_key(|member| std::cmp::Reverse(member.applied_index));
    members
}

fn warn(source: &Status, latest: &Status) {
    let name = |member: &Status| terminal_text(member.name.as_bytes());
    eprint_line(format_args!(
        "warning: the cluster has no quorum, so this is the state in the memory of {}, which has \
         lost its files",
        name(source)
    ));
    if latest.revision > source.revision {
        let revision = latest.revision;
        eprint_line(format_args!(
            "warning: {} has later writes, up to revision {revision}",
            name(latest)
        ));
    }
}

const STATUS_TIMEOUT: Duration = Duration::from_secs(2);

//! Makes a node a new member of a running cluster, through the native port or through peer URLs.
//!
//! The cluster being joined is authoritative for membership, whatever the node's data directory
//! says about another cluster. Existing data is left untouched until the node has been admitted.

pub(super) mod removal;

use std::time::{Duration, Instant};

use tracing::info;

use super::directory::preview;
use super::error::{Error, Result};
use super::local_member::other_endpoints;
use super::plan::{Action, Intent};
use super::{etcd_peers, native_peers};
use crate::datadir::{Joined, MemberFile};
use crate::disk::OsDisk;
use crate::node;
use crate::pki::CA_CERT_FILE;
use crate::proto::client::Manage;
use crate::proto::mode::Mode;
use crate::server::{self, JoinFuture, JoinResponse, Settings};

/// Performs [`Action::Join`], [`Action::Replace`] or [`Action::Verify`] through the node at `via`,
/// or else through the known members.
pub(super) async fn join_natively(
    settings: &Settings,
    intent: &Intent,
    action: Action,
    via: Option<&str>,
) -> Result {
    let rejoins = *intent != Intent::Join;
    let endpoints = via.map_or_else(|| other_endpoints(settings), |via| vec![via.to_owned()]);
    let authorities = settings.certs.join(CA_CERT_FILE);
    if matches!(authorities.try_exists(), Ok(false)) {
        return Err(Error::Invalid(format!(
            "{} does not exist, and a joining node needs its cluster's certificates: run the \
             command that `quicraft token node NAME` prints, or copy ca.crt and this node's \
             certificate and key from the machine that has ca.key",
            authorities.display()
        )));
    }
    let credentials = server::load_credentials(settings)?;
    server::check_writable(settings)?;
    if action == Action::Verify && !needs_replacement(settings, &endpoints, rejoins).await? {
        info!("{} is already a member; starting with its existing data", settings.name);
        return Ok(());
    }
    if endpoints.is_empty() {
        if *intent == Intent::BootstrapOrJoin {
            // There is no cluster to join, so report what prevents a bootstrap.
            preview(&settings.data, &Intent::Bootstrap)?;
        }
        let text = "--rejoin requires --join HOST:PORT, or the other members listed in [[members]]";
        return Err(Error::Invalid(text.to_owned()));
    }
    removal::check_can_renew(settings, &credentials)?;
    let data = if action == Action::Join {
        record_request(settings)?
    } else {
        server::generate_data_id().0
    };
    native_peers::check_paths(settings, &endpoints).await?;
    let request = server::join_request(settings, data, rejoins)?;
    let deadline = Some(Instant::now() + native_peers::JOIN_TIMEOUT);
    let admitted = native_peers::request_join(settings, endpoints, &request, deadline).await;
    let admitted = admitted.map_err(native_peers::refused)?;
    let id = admitted.id;
    become_member(settings, data, admitted)?;
    info!("joined the cluster as member {id}");
    if *intent == Intent::Rejoin {
        info!(
            "keys of {} that are older than its current one are no longer valid. If the current \
             key was on a lost disk, see `quicraft manual membership.md#retire-a-lost-machine`",
            settings.name
        );
    }
    Ok(())
}

/// Whether the cluster cannot use the member's data. That is an error unless the node `rejoins`.
async fn needs_replacement(
    settings: &Settings,
    endpoints: &[String],
    rejoins: bool,
) -> Result<bool> {
    let is_foreign = native_peers::has_foreign_data(settings, endpoints).await?;
    if is_foreign && !rejoins {
        let at = endpoints.concat();
        return Err(Error::Rejected(format!(
            "{} contains data that does not belong to the cluster at {at}: it is from another \
             cluster or from a former membership of this node. To join and move that data aside, \
             run `quicraft node --join {at} --rejoin`. If clients wrote to it, save their keys \
             first with `quicraft export`",
            settings.data.display()
        )));
    }
    Ok(is_foreign || rejoins && node::is_superseded(server::load_options(settings)?)?)
}

/// Becomes the member that was added with this node's peer URLs. `pending` has the directory to use
/// until then, and each of `others` lists the peer URLs of one member.
pub(super) async fn join_by_urls(
    settings: &Settings,
    pending: &Settings,
    others: &[String],
) -> Result {
    let data = record_request(pending)?;
    let request = server::join_request(pending, data, false)?;
    let deadline = Some(Instant::now() + URL_JOIN_TIMEOUT);
    let joined = etcd_peers::request_join(pending, others, &request, deadline).await;
    let (etcd_peers::JoinedCluster { name: cluster, etcd_ids }, admitted) =
        joined.map_err(|why| Error::Failed(format!("cannot join the cluster: {why}")))?;
    MemberFile { cluster, etcd_ids, ..MemberFile::read(&pending.data)? }.write(&settings.data)?;
    become_member(settings, data, admitted)?;
    info!("joined the cluster as {}", settings.name);
    Ok(())
}

/// Returns the data directory ID for a join request. It is stored, so that the request is identical
/// when it is repeated after a crash.
fn record_request(settings: &Settings) -> Result<u64> {
    if let Some(joined) = Joined::read(&OsDisk, &settings.data)? {
        return Ok(joined.data);
    }
    let data = server::generate_data_id().0;
    Joined { data, ..Joined::default() }.write(&OsDisk, &settings.data)?;
    Ok(data)
}

fn become_member(settings: &Settings, data: u64, admitted: JoinResponse) -> Result {
    admitted.record(data).write(&OsDisk, &settings.data)?;
    Ok(server::finish_replacing(settings, &server::load_credentials(settings)?)?)
}

/// Returns the callback that rejoins a node after data loss. It retries without a deadline.
pub(super) fn rejoin_callback(settings: &Settings) -> impl Fn(Manage, Vec<String>) -> JoinFuture {
    move |request, endpoints| -> JoinFuture {
        let settings = settings.clone();
        Box::pin(async move {
            if settings.mode() == Mode::EtcdFlags {
                let others = etcd_peers::other_urls(&settings);
                return Ok(etcd_peers::request_join(&settings, &others, &request, None).await?.1);
            }
            let result = native_peers::request_join(&settings, endpoints, &request, None).await;
            result.map_err(|error| error.to_string())
        })
    }
}

/// Checks that this member is not already running elsewhere, for example from the original of a
/// copied data directory. If no node responds, this one may start.
pub(super) async fn check_not_running(settings: &Settings) -> Result {
    let (found, advice) = if settings.mode() == Mode::EtcdFlags {
        (etcd_peers::running_at(settings).await?, "member")
    } else {
        let advice = "node; a new node needs its own name and certificate, and `--join`";
        (native_peers::running_at(settings).await?, advice)
    };
    let Some(at) = found else { return Ok(()) };
    Err(Error::Refused(format!(
        "{} is already running at {at}, and a member must run only once: stop the other process \
         first. A copy of a data directory is not a new {advice}",
        settings.name
    )))
}

/// How long a node tries to join through peer URLs, whose host names may not resolve immediately.
const URL_JOIN_TIMEOUT: Duration = Duration::from_secs(60);

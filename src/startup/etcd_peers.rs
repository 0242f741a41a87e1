//! The requests that a starting node of `quicraft etcd` sends to the peer URLs of its cluster.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use tokio::time::timeout;

use super::error::Result;
use super::local_member::{known_membership, member_id};
use super::retry::retry;
use crate::datadir::Joined;
use crate::disk::OsDisk;
use crate::proto::client::Manage;
use crate::proto::etcd_ids::EtcdIds;
use crate::proto::peer::{StartRequest, StartResponse};
use crate::raft::NodeId;
use crate::server::{self, JoinResponse, Settings, StartClient};
use crate::text;

#[derive(Debug, thiserror::Error)]
enum JoinError {
    #[error("{0}")]
    Rejected(String),
    #[error("{urls}: {why}")]
    Unavailable { urls: String, why: String },
}

/// The cluster that has admitted a node.
pub(super) struct JoinedCluster {
    pub(super) name: String,
    pub(super) etcd_ids: Option<EtcdIds>,
}

/// Sends a join request to each of the members in turn until one responds.
pub(super) async fn request_join(
    settings: &Settings,
    others: &[String],
    add: &Manage,
    deadline: Option<Instant>,
) -> Result<(JoinedCluster, JoinResponse), String> {
    let Manage::Add { name, peer_address: urls, data, rejoins, .. } = add.clone() else {
        unreachable!("a join request adds a member");
    };
    let client = StartClient::new(settings).map_err(|error| error.to_string())?;
    let rejoins = rejoins.then(|| client.cluster.clone());
    let request = StartRequest::Join { name, urls, data, rejoins };
    let mut others = others.iter().cycle();
    let attempt = async || {
        let alone = "no other member is known: list the current members in --initial-cluster";
        let urls = others.next().ok_or_else(|| JoinError::Rejected(alone.to_owned()))?;
        let why = match timeout(StartClient::TIMEOUT, client.send(&request, urls)).await {
            Ok(Ok(StartResponse::Member { cluster, id, members })) => {
                let cluster =
                    JoinedCluster { name: cluster, etcd_ids: etcd_ids(&client, urls).await };
                return Ok((cluster, JoinResponse { id, members }));
            }
            Ok(Ok(
                StartResponse::Standby(_)
                | StartResponse::StandbyContent(..)
                | StartResponse::Successor(_)
                | StartResponse::Offer(_)
                | StartResponse::EtcdIds(_)
                | StartResponse::Supervisor { .. },
            )) => "unexpected response".to_owned(),
            Ok(Ok(StartResponse::Rejected(why))) => {
                return Err(JoinError::Rejected(text::sanitize_line(&why)));
            }
            Ok(Ok(StartResponse::Unavailable(why))) => text::sanitize_line(&why),
            Ok(Err(error)) => error.to_string(),
            Err(_) => "timed out".to_owned(),
        };
        Err(JoinError::Unavailable { urls: urls.clone(), why })
    };
    let is_permanent = |error: &JoinError| matches!(error, JoinError::Rejected(_));
    retry(deadline, is_permanent, attempt).await.map_err(|error| error.to_string())
}

/// Asks a member for the IDs, which a new member needs if it stops before they are replicated.
async fn etcd_ids(client: &StartClient, urls: &str) -> Option<EtcdIds> {
    let response = client.send_until_connected(&StartRequest::EtcdIds, urls);
    match timeout(StartClient::TIMEOUT, response).await {
        Ok(Ok(StartResponse::EtcdIds(ids))) => ids,
        _ => None,
    }
}

/// The peer URLs of each other member that the data directory or the flags list.
pub(super) fn other_urls(settings: &Settings) -> Vec<String> {
    let joined = Joined::read(&OsDisk, &settings.data).ok().flatten().unwrap_or_default();
    let known = known_membership(settings).contacts.into_values().chain(joined.members);
    let known = known.map(|it| (it.name, it.peer_address));
    let known = known.chain(settings.members.iter().cloned().map(|it| (it.name, it.peer_address)));
    let others = known.filter(|(name, _)| *name != settings.name).map(|(_, urls)| urls);
    others.collect::<BTreeSet<_>>().into_iter().collect()
}

/// This member's peer URLs, if another process responds there as this member. The only member of a
/// cluster may be copied, as it has no peers to harm.
pub(super) async fn running_at(settings: &Settings) -> Result<Option<String>> {
    let (id, membership) = (member_id(settings)?, known_membership(settings));
    if membership.members().len() < 2 {
        return Ok(None);
    }
    let logged = membership.contacts.get(&NodeId(id)).map(|it| &it.peer_address);
    let at = logged.unwrap_or(&server::own_member(settings)?.peer_address);
    let client = StartClient::new(settings)?;
    let identify = client.send_until_connected(&StartRequest::Identify, at);
    let is_running = matches!(
        timeout(PROBE_TIMEOUT, identify).await,
        Ok(Ok(StartResponse::Member { cluster, id: found, .. }))
            if cluster == client.cluster && found == id
    );
    Ok(is_running.then(|| at.clone()))
}

/// A slow response must not be mistaken for none, because a clone would then start.
const PROBE_TIMEOUT: Duration = Duration::from_secs(3);

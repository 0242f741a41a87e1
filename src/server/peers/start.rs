//! The requests that a node of `quicraft etcd` sends before it runs as a member: to join, to
//! replace itself after data corruption, and to find another process of the same member.
//!
//! Such a cluster has no native port, so the requests go to the peer URLs (`etcd_members`).

use std::collections::BTreeSet;
use std::time::Duration;

use quinn::Endpoint;
use tokio::time::{Instant, sleep, timeout};

use super::etcd_members::JOIN_TIMEOUT;
use super::streams::{self, framed};
use crate::disk::OsDisk;
use crate::proto::client::Manage;
use crate::proto::closing::Closing;
use crate::proto::frame::FrameKind;
use crate::proto::peer::{MEMBERS_BYTES_MAX, StartRequest, StartResponse};
use crate::quic::{self, EtcdPeers, Purpose};
use crate::raft::{Contact, NodeId};
use crate::server::joined::Joined;
use crate::server::members::joining::{self, known_membership};
use crate::server::settings::setup::{etcd_peers, load_credentials, own_member};
use crate::server::{Error, JoinResponse, KnownMember, MemberFile, Settings};
use crate::{proto, text};

/// Becomes the member that was added with this node's peer URLs, unless the node has data. Each of
/// `others` lists the peer URLs of one member.
///
/// # Errors
/// [`Error::JoinFailed`] if the cluster rejects the node or does not respond, and disk errors.
pub async fn join_etcd_cluster(settings: &Settings, others: &[String]) -> Result<(), Error> {
    let Some(joiner) = joining::prepare_join(settings, false, false)? else { return Ok(()) };
    let deadline = Instant::now() + JOIN_DEADLINE;
    let joined = Requester::new(settings)?.join(&joiner.request, others, Some(deadline)).await;
    let (cluster, admitted) = joined.map_err(Error::JoinFailed)?;
    MemberFile { cluster, ..MemberFile::load(&settings.data)? }.write(&settings.data)?;
    joining::init_joined(settings, &joiner, admitted)?;
    tracing::info!("joined the cluster as {}", settings.name);
    Ok(())
}

/// Requests a new member that replaces this one, retrying without a deadline.
///
/// # Errors
/// Why the request was rejected.
pub async fn rejoin_etcd_cluster(settings: Settings, add: Manage) -> Result<JoinResponse, String> {
    let joined = Joined::read(&OsDisk, &settings.data).ok().flatten().unwrap_or_default();
    let logged = known_membership(&settings).contacts.into_values();
    let known = logged.map(|it| (it.name, it.peer_address));
    let known = known.chain(joined.members.into_iter().map(|it| (it.name, it.peer)));
    let known = known.chain(settings.members.iter().cloned().map(|it| (it.name, it.peer_address)));
    let others: BTreeSet<String> =
        known.filter(|(name, _)| *name != settings.name).map(|(_, urls)| urls).collect();
    let requester = Requester::new(&settings).map_err(|error| error.to_string())?;
    Ok(requester.join(&add, &Vec::from_iter(others), None).await?.1)
}

/// Checks that this member is not running at its peer URLs, for example from the original of a
/// copied data directory. The only member of a cluster may be copied, as it has no peers to harm.
///
/// # Errors
/// [`Error::AlreadyRunning`], and disk errors.
pub async fn check_etcd_member_stopped(settings: &Settings) -> Result<(), Error> {
    let Some((id, _)) = joining::local_member(settings)? else { return Ok(()) };
    let membership = known_membership(settings);
    if membership.members().len() < 2 {
        return Ok(());
    }
    let logged = membership.contacts.get(&NodeId(id)).map(|it| &it.peer_address);
    let at = logged.unwrap_or(&own_member(settings)?.peer_address).clone();
    let requester = Requester::new(settings)?;
    let identify = async {
        loop {
            match requester.send(&StartRequest::Identify, &at).await {
                Err(quic::Error::TimedOut { .. }) => {}
                response => return response,
            }
        }
    };
    match timeout(PROBE_TIMEOUT, identify).await {
        Ok(Ok(StartResponse::Member { cluster, id: found, .. }))
            if cluster == requester.cluster && found == id =>
        {
            Err(Error::AlreadyRunning { name: settings.name.clone(), at })
        }
        _ => Ok(()),
    }
}

/// Saves this member's current peer URLs in its file and in `settings`. A forced recovery discards
/// the membership, and with it the result of `MemberUpdate`.
///
/// # Errors
/// On a disk error.
pub fn keep_peer_urls(settings: &mut Settings) -> Result<(), Error> {
    let mut contacts = known_membership(settings).contacts.into_values();
    let Some(own) = contacts.find(|it| it.name == settings.name) else { return Ok(()) };
    let mut file = MemberFile::load(&settings.data)?;
    for (saved, member) in file.members.iter_mut().zip(&mut settings.members) {
        if member.name == own.name {
            saved.peer.clone_from(&own.peer_address);
            member.peer_address.clone_from(&own.peer_address);
        }
    }
    Ok(file.write(&settings.data)?)
}

/// Sends requests from an ephemeral port.
struct Requester {
    cluster: String,
    peers: EtcdPeers,
    endpoint: Endpoint,
}

impl Requester {
    fn new(settings: &Settings) -> Result<Requester, Error> {
        let credentials = load_credentials(settings)?;
        let peers = etcd_peers(settings, &credentials)?.expect("the node has peer URLs");
        let cluster = credentials.identity().cluster.clone();
        Ok(Requester { cluster, peers, endpoint: quic::client_endpoint()? })
    }

    /// Tries each of the members in turn until one responds. Also returns the cluster's name.
    async fn join(
        &self,
        add: &Manage,
        others: &[String],
        deadline: Option<Instant>,
    ) -> Result<(String, JoinResponse), String> {
        let Manage::Add { name, peer_address: urls, data, rejoins, .. } = add.clone() else {
            unreachable!("a join request adds a member");
        };
        let rejoins = rejoins.then(|| self.cluster.clone());
        let request = StartRequest::Join { name, urls, data, rejoins };
        let mut reported = BTreeSet::new();
        for urls in others.iter().cycle() {
            let why = match timeout(3 * JOIN_TIMEOUT, self.send(&request, urls)).await {
                Ok(Ok(StartResponse::Member { cluster, id, members })) => {
                    let members = members.into_iter().map(known_member).collect();
                    return Ok((cluster, JoinResponse { id, members }));
                }
                Ok(Ok(StartResponse::Rejected(why))) => return Err(text::sanitize_line(&why)),
                Ok(Ok(StartResponse::Unavailable(why))) => text::sanitize_line(&why),
                Ok(Err(error)) => format!("{error}{}", quic::udp_hint(&error).unwrap_or_default()),
                Err(_) => "timed out".to_owned(),
            };
            let why = format!("{urls}: {why}");
            if deadline.is_some_and(|deadline| Instant::now() >= deadline) {
                return Err(why);
            }
            if reported.insert(why.clone()) {
                tracing::warn!("not yet joined: {why}");
            }
            sleep(RETRY_INTERVAL).await;
        }
        Err("no other member is known: list the current members in --initial-cluster".to_owned())
    }

    async fn send(&self, request: &StartRequest, urls: &str) -> Result<StartResponse, quic::Error> {
        let lists = [urls.to_owned()];
        let connection = self.peers.dial(&self.endpoint, &lists, Purpose::Start).await?;
        let request = framed(FrameKind::StartRequest, request);
        let response = streams::request(&connection, &request, MEMBERS_BYTES_MAX).await;
        connection.close(Closing::Done.into(), b"asked");
        Ok(proto::decode(&response?.body, "start response")?)
    }
}

fn known_member(Contact { name, peer_address, client_address }: Contact) -> KnownMember {
    KnownMember { name, peer: peer_address, client: client_address }
}

/// How long a node tries to join. The other members' host names may not resolve immediately.
const JOIN_DEADLINE: Duration = Duration::from_secs(60);
const RETRY_INTERVAL: Duration = Duration::from_millis(250);
/// A slow response must not be mistaken for none, because a clone would then start.
const PROBE_TIMEOUT: Duration = Duration::from_secs(3);

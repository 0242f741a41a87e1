//! Admits connections to the peer port of a node that `quicraft etcd` started, and responds to the
//! requests of starting nodes (`start`).

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::time::Duration;

use quinn::Connection;
use tokio::time::{Instant, timeout};

use super::streams::{self, Frames, framed};
use crate::pki::{Identity, Role};
use crate::proto::client::{Manage, MemberInfo, Refusal};
use crate::proto::closing::Closing;
use crate::proto::frame::FrameKind;
use crate::proto::peer::{StartRequest, StartResponse};
use crate::quic::EtcdPeers;
use crate::quic::network::canonical;
use crate::raft::{Contact, NodeId};
use crate::server::admin::members::submit_change;
use crate::server::admission::RemotePeer;
use crate::server::{Service, check_member_name, retry_until};
use crate::{proto, text};

/// Responds to the one request of a starting node.
pub(super) async fn serve_start(connection: &Connection, peers: &EtcdPeers, service: &Service) {
    // On timeout, the node sends its request again.
    let _ = timeout(2 * JOIN_TIMEOUT, respond(connection, peers, service)).await;
    connection.close(Closing::Done.into(), b"answered");
}

/// Closes a connection from a cluster with another name.
pub(super) fn refuse_other_cluster(
    connection: &Connection,
    code: Closing,
    peer: &str,
    service: &Service,
) {
    let why = format!(
        "cluster ID mismatch: {peer} and {} were bootstrapped with a different --initial-cluster \
         or --initial-cluster-token, or from different snapshots",
        service.name()
    );
    refuse(connection, code, &why, service);
}

/// Closes the connection and returns `false`, unless its certificate is valid for the member.
pub(super) async fn check_host(
    connection: &Connection,
    source: IpAddr,
    peer: &RemotePeer,
    peers: &EtcdPeers,
    service: &Service,
) -> bool {
    let id = peer.hello.from;
    let admission = service.membership.admission.borrow().clone();
    // The log has the URLs of the initial members only after the first membership change.
    let listed = service.members().into_iter().find(|member| member.id == id.0);
    let listed = listed.map(|member| member.peer_address).unwrap_or_default();
    let urls: Vec<&str> = admission.addresses_of(id).chain([listed.as_str()]).collect();
    let is_proven = peers.proves(connection, source, &urls.join(",")).await;
    if !is_proven {
        let why = format!("the peer certificate of {} is not valid for {listed}", peer.name);
        refuse(connection, Closing::CertificateInvalid, &why, service);
    }
    is_proven
}

fn refuse(connection: &Connection, code: Closing, why: &str, service: &Service) {
    let text =
        format!("rejected a connection from {}: {why}", canonical(connection.remote_address()));
    service.limits.gates.peer.refusals.warn(why, text);
    connection.close(code.into(), why.as_bytes());
}

async fn respond(connection: &Connection, peers: &EtcdPeers, service: &Service) -> Option<()> {
    let source = connection.remote_address().ip();
    let (send, receive) = connection.accept_bi().await.ok()?;
    let mut frames = Frames::of(receive, REQUEST_BYTES_MAX);
    let frame = frames.next().await.ok();
    let frame = frame.filter(|frame| frame.kind == FrameKind::StartRequest)?;
    let response = match proto::decode(&frame.body, "start request").ok()? {
        StartRequest::Bootstrap { .. } | StartRequest::Restore
            if super::successor::is_successor(service) =>
        {
            StartResponse::Rejected("has taken over from etcd".to_owned())
        }
        StartRequest::Bootstrap { cluster, members, .. }
            if has_new_token(service, &cluster, &members) =>
        {
            member(service, service.node_id())
        }
        StartRequest::Bootstrap { cluster, name, .. } => match conflict(service, &cluster, &name) {
            Some(why) => StartResponse::Rejected(why),
            None => member(service, service.node_id()),
        },
        StartRequest::Identify | StartRequest::Restore => member(service, service.node_id()),
        StartRequest::EtcdIds => StartResponse::EtcdIds(service.assigned_ids().cloned()),
        StartRequest::Standby(query)
        | StartRequest::StandbyContent(query)
        | StartRequest::Offer(query) => {
            let mut rest = Vec::new();
            frames.next_batch(&mut rest).await.ok()?;
            let end = rest.first().map(|frame| proto::decode(&frame.body, "log end"));
            let end = end.transpose().ok()?.unwrap_or_default();
            super::successor::successor(service, query, end).await
        }
        StartRequest::Join { rejoins: Some(cluster), .. }
            if cluster != service.status().cluster =>
        {
            StartResponse::Unavailable(format!("{} belongs to another cluster", service.name()))
        }
        StartRequest::Join { name, urls, data, rejoins } => {
            let rejoins = rejoins.is_some();
            // A member that is being replaced may not know its current URLs.
            let replaced = service.members().into_iter().find(|it| rejoins && it.name == name);
            let urls = replaced.map_or(urls, |member| member.peer_address);
            let is_proven = peers.proves(connection, source, &urls).await;
            match check_join(&name, &urls, data, is_proven) {
                Ok(()) => {
                    let (peer_address, client_address, stays) = (urls, String::new(), false);
                    let add =
                        Manage::Add { name, peer_address, client_address, data, stays, rejoins };
                    join(service, add).await
                }
                Err(why) => StartResponse::Rejected(why),
            }
        }
    };
    streams::respond(send, &framed(FrameKind::StartResponse, &response)).await;
    Some(())
}

/// Whether `cluster` differs from this one only in `--initial-cluster-token`, by which an operator
/// asks for a new cluster. Another member list is no such request, because launchers update it, and
/// the name of a restored cluster does not derive from its flags.
fn has_new_token(service: &Service, cluster: &str, members: &[Contact]) -> bool {
    let key = |name: &str, urls: &str| {
        (name.to_owned(), urls.split(',').map(str::to_owned).collect::<BTreeSet<_>>())
    };
    let own = service.configured_members.iter().map(|it| key(&it.name, &it.peer_address));
    service.credentials().identity().cluster != cluster
        && service.membership.admission.borrow().bootstrap().is_some_and(|it| !it.has_origin())
        && own.eq(members.iter().map(|it| key(&it.name, &it.peer_address)))
}

/// Why the member `name` must not bootstrap `cluster` with an empty data directory.
fn conflict(service: &Service, cluster: &str, name: &str) -> Option<String> {
    let id = NodeId(service.members().iter().find(|member| member.name == name)?.id);
    let admission = service.membership.admission.borrow().clone();
    if admission.data_of(id).is_some() {
        Some(format!("reports that {name} has started before"))
    } else if service.credentials().identity().cluster == cluster {
        None
    } else if admission
        .bootstrap()
        .is_some_and(|it| it.has_origin() && it.members.contains_key(&id))
    {
        Some(format!("was restored from a backup, and {name} only needs the same restore"))
    } else if admission.is_bootstrapping() {
        None
    } else {
        Some(format!("lists {name}, but has another --initial-cluster (cluster ID mismatch)"))
    }
}

/// Checks that the request can only take a reservation or replace a member, and never add one.
fn check_join(name: &str, urls: &str, data: u64, is_proven: bool) -> Result<(), String> {
    check_member_name(name)?;
    if data == 0 || !urls.contains("://") {
        return Err("the request is invalid".to_owned());
    }
    if !is_proven {
        let urls = text::sanitize_fragment(urls);
        return Err(format!("the peer certificate of {name} is not valid for {urls}"));
    }
    Ok(())
}

async fn join(service: &Service, add: Manage) -> StartResponse {
    let caller = service.caller(Identity::client(&service.status().cluster, CALLER, Role::Admin));
    let until = Instant::now() + JOIN_TIMEOUT;
    match retry_until(until, || submit_change(service, &caller, add.clone())).await {
        Ok(id) => member(service, id.0),
        Err(Refusal::Invalid { reason } | Refusal::Change { reason, .. }) => {
            StartResponse::Rejected(reason)
        }
        Err(_) => StartResponse::Unavailable("the cluster has no leader or is busy".to_owned()),
    }
}

fn member(service: &Service, id: u64) -> StartResponse {
    let contact = |MemberInfo { name, peer_address, client_address, .. }| Contact {
        name,
        peer_address,
        client_address,
    };
    let members = service.members().into_iter().map(contact).collect();
    StartResponse::Member { cluster: service.credentials().identity().cluster.clone(), id, members }
}

/// The client name under which a member passes a join request to the leader.
const CALLER: &str = "etcd-join";
/// How long a member waits for the leader to commit a join request.
pub(super) const JOIN_TIMEOUT: Duration = Duration::from_secs(3);
const REQUEST_BYTES_MAX: usize = 16 << 10;

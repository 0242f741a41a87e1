//! Validates a node that presents a join token, before the token is used up.
//!
//! The leader validates the membership change again later. The checks here exist so that a mistake
//! costs neither the token nor leaves files on the joining machine.

use std::net::{Ipv4Addr, SocketAddr};
use std::time::Duration;

use tokio::time::Instant;

use super::join_tokens::{enroll, redeem};
use super::members::manage_members;
use crate::enrollment::{JoinPlan, Listeners, NodeRequest, NodeResponse, Step, check_clock};
use crate::pki::{IdentityKind, token_digest};
use crate::proto::client::{Manage, MemberInfo, Refusal};
use crate::proto::users::JoinTokenRecord;
use crate::raft::NodeId;
use crate::server::admission::check_contact;
use crate::server::service::Service;
use crate::server::service::retry::retry_until;
use crate::server::{EtcdTls, EtcdUrl, Settings};
use crate::tls::{ExternalFiles, TlsPolicy};

/// Handles one step of a node's enrollment.
pub(crate) async fn enroll_node(service: &Service, node: &NodeRequest) -> NodeResponse {
    try_enroll_node(service, node).await.unwrap_or_else(|why| {
        let is_removed = node.request.name.as_deref().is_some_and(|it| is_removed(service, it));
        if is_removed && join_token(service, node).is_some() {
            NodeResponse::Removed(why)
        } else {
            NodeResponse::Refused(why)
        }
    })
}

async fn try_enroll_node(service: &Service, node: &NodeRequest) -> Result<NodeResponse, String> {
    check_clock(&node.request)?;
    check_contact([&node.peer_address, &node.client_address])?;
    let until = Instant::now() + TIMEOUT;
    let (IdentityKind::Node { name }, _) = redeem(service, &node.request, until, true).await?
    else {
        let login = "`quicraft login HOST:PORT --token TOKEN`";
        return Err(format!("this is a client token: use it with {login}"));
    };
    for member in service.members() {
        check_conflict(service, node, &name, &member).await?;
    }
    let is_removed = is_removed(service, &name);
    // Only an unused token readmits a name, or a removed node could undo its own removal.
    if is_removed && join_token(service, node).is_none_or(|it| it.joiner.is_some()) {
        return Err(format!(
            "{name} was removed from the cluster: to add it again, run the command that \
             `quicraft token node {name}` prints"
        ));
    }
    if is_removed && node.step == Step::Query && !node.rejoins {
        return Err(format!(
            "{name} was removed from the cluster: to add it again, add --rejoin to this command"
        ));
    }
    let send_error = match node.step {
        Step::Query => None,
        Step::Check { nonce } => {
            service.enrollment.dial_back.send_nonce(&node.peer_address, nonce).await.err()
        }
        Step::Redeem => {
            if is_removed {
                readmit(service, node, name, until).await?;
            }
            return enroll(service, &node.request).await.map(NodeResponse::Enrolled);
        }
    };
    let peers = running_peers(service, &name);
    let listeners = service.enrollment.listeners.clone();
    Ok(NodeResponse::Plan(JoinPlan { name, peers, send_error, listeners }))
}

/// Rejects a node that has the addresses of a member, or a name that it may not take over.
async fn check_conflict(
    service: &Service,
    node: &NodeRequest,
    name: &str,
    member: &MemberInfo,
) -> Result<(), String> {
    let MemberInfo { id, name: owner, peer_address, client_address, .. } = member;
    if owner != name {
        let mut wanted = [&node.peer_address, &node.client_address].into_iter();
        let taken = wanted.find(|it| [peer_address, client_address].contains(it));
        return taken.map_or(Ok(()), |address| {
            Err(format!(
                "the address {address} is already used by {owner}: choose another address. To \
                 replace {owner}, run the command that `quicraft token node {owner}` prints"
            ))
        });
    }
    let admission = service.membership.admission.borrow().clone();
    if !admission.committed().membership.data.contains_key(&NodeId(*id)) {
        // An administrator has added the member, and this node is the first to claim it.
        return Ok(());
    }
    if !node.rejoins {
        return Err(format!(
            "{name} is already a member: to replace it, add --rejoin to this command"
        ));
    }
    let credentials = service.credentials();
    let dial_back = &service.enrollment.dial_back;
    if *id == service.node_id() || dial_back.reach(&credentials, name, peer_address).await.is_ok() {
        return Err(format!(
            "{name} is running at {peer_address} and cannot be replaced: stop it first. To add \
             another node, run the command that `quicraft token node` prints"
        ));
    }
    Ok(())
}

/// Adds a removed name again, as `quicraft member add` does.
async fn readmit(
    service: &Service,
    node: &NodeRequest,
    name: String,
    until: Instant,
) -> Result<(), String> {
    let add = Manage::Add {
        name,
        peer_address: node.peer_address.clone(),
        client_address: node.client_address.clone(),
        data: 0,
        stays: false,
        rejoins: false,
    };
    let registrar = service.registrar();
    match retry_until(until, || manage_members(service, &registrar, add.clone())).await {
        Ok(_) => Ok(()),
        Err(Refusal::Invalid { reason } | Refusal::Change { reason, .. }) => Err(reason),
        Err(_) => Err("the membership cannot change now: run the same command again".to_owned()),
    }
}

/// The names and peer addresses of this node and the members that it can reach.
fn running_peers(service: &Service, except: &str) -> Vec<(String, String)> {
    let traffic = &service.monitoring.traffic;
    let members = service.members().into_iter().filter(|it| it.name != except);
    let running = members.filter(|it| traffic.unreachable_reason(NodeId(it.id)).is_none());
    running.map(|it| (it.name, it.peer_address)).collect()
}

fn is_removed(service: &Service, name: &str) -> bool {
    service.membership.is_fenced(&IdentityKind::Node { name: name.to_owned() })
}

fn join_token(service: &Service, node: &NodeRequest) -> Option<JoinTokenRecord> {
    service.metadata()?.enrollment.join_tokens.get(&token_digest(node.request.secret)).cloned()
}

/// The listeners that joining nodes adopt from a node with these settings.
pub(crate) fn listeners(Settings { etcd, http, .. }: &Settings) -> Listeners {
    // A joining node adopts no TLS files or policy, so its etcd port would be less restricted.
    let is_plain = etcd.external == ExternalFiles::default() && etcd.policy == TlsPolicy::default();
    let first = etcd.listen.first().filter(|_| is_plain);
    let etcd_tls = match etcd.tls {
        _ if first.is_some_and(|first| !etcd.is_tls(first)) => "off",
        EtcdTls::Mutual => "mutual",
        EtcdTls::Server => "server",
        EtcdTls::Off => "off",
    };
    // A joining node lacks the metrics token, so it must not expose its metrics to the network.
    let on_loopback = |listen: SocketAddr| SocketAddr::from((Ipv4Addr::LOCALHOST, listen.port()));
    let is_protected = http.metrics_token.is_some();
    Listeners {
        etcd: first.and_then(EtcdUrl::socket_address),
        etcd_tls: etcd_tls.to_owned(),
        etcd_insecure: etcd.is_insecure,
        http: if is_protected { http.listen.map(on_loopback) } else { http.listen },
        http_tls: http.is_tls,
    }
}

/// Timeout for the steps that need a quorum.
const TIMEOUT: Duration = Duration::from_secs(5);

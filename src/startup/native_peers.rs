//! The requests that a starting node sends to the native ports of its cluster.

use std::time::{Duration, Instant};

use tracing::warn;

use super::error::{Error, Result};
use super::local_member::{all_endpoints, is_foreign, member_id, other_endpoints};
use super::retry::{RETRY_INTERVAL, retry};
use crate::client::{Client, DetailedError, Error as ClientError, Manage, Options};
use crate::proto::address::{check_address, is_loopback};
use crate::proto::inspect::{AdminRequest, CLIENT_ADDRESS, CheckResult, PEER_ADDRESS};
use crate::raft::Contact;
use crate::server::{self, JoinListener, JoinResponse, Member, PathError, PathProbe, Settings};

/// Checks that the leader reaches this node at its advertised address, and that this node reaches
/// every running member.
pub(super) async fn check_paths(settings: &Settings, endpoints: &[String]) -> Result {
    let own = server::own_member(settings)?;
    for address in [&own.peer_address, &own.client_address] {
        if check_address(address).is_err() {
            return Err(Error::Invalid(format!(
                "cannot join with the address {address}, which other nodes cannot connect to: set \
                 a reachable address in this node's [[members]] entry"
            )));
        }
    }
    check_addresses(settings, own, endpoints).await?;
    check_peers(settings, endpoints).await
}

pub(super) fn refused(error: DetailedError) -> Error {
    if error.is_revoked() {
        return Error::Rejected(
            "cannot join: the cluster has revoked this node's certificate, as it does after a \
             restore, after a forced recovery, and once the node's name has a newer key. To add \
             this machine, run the command that `quicraft token node NAME` prints, or issue a new \
             key and certificate with `quicraft cert renew NAME --new-key`"
                .to_owned(),
        );
    }
    Error::Failed(format!("cannot join: {error}"))
}

/// Whether the node's data does not belong to the cluster at `endpoints`. If that cluster is
/// unreachable, the data is assumed to belong to it.
pub(super) async fn has_foreign_data(settings: &Settings, endpoints: &[String]) -> Result<bool> {
    if endpoints.is_empty() {
        return Ok(false);
    }
    let client = match probe(settings, endpoints.to_vec()).await {
        Ok(client) => client,
        Err(error) if error.is_revoked() => return Err(refused(error)),
        Err(_) => return Ok(false),
    };
    let mark = client.cluster_fingerprint();
    let members = client.members();
    client.close().await;
    // Member IDs only grow, so this directory's member was removed and its name added again.
    let id = member_id(settings)?;
    let is_former = members.iter().all(|member| member.id != id)
        && members.iter().any(|member| member.name == settings.name && member.id > id);
    Ok(is_former || is_foreign(settings, &mark)?)
}

/// Checks that this node can reach the peer port of every running member.
async fn check_peers(settings: &Settings, endpoints: &[String]) -> Result {
    let probe = PathProbe::open(settings.peer_listen)?;
    let deadline = Instant::now() + DIAL_BACK_TIMEOUT;
    loop {
        let options = options(settings, endpoints.to_vec());
        let survey = async |client: &Client| Ok(client.status_all().await);
        let all = retry_until(options, Some(deadline), survey).await.map_err(refused)?;
        let running = all.into_iter().filter(|it| it.status.is_ok()).map(|it| it.member);
        let others = running.filter(|member| member.name != settings.name);
        let peers: Vec<_> = others.map(|member| (member.name, member.peer_address)).collect();
        match reach_peers(settings, &probe, &peers).await {
            Ok(()) => return Ok(()),
            Err(PathError { why, is_permanent }) if is_permanent || Instant::now() >= deadline => {
                return Err(Error::Failed(format!("cannot join: {why}. Nothing was changed")));
            }
            Err(_) => tokio::time::sleep(RETRY_INTERVAL).await,
        }
    }
}

/// Probes each peer, given by name and address, at that address or at the configured one.
pub(super) async fn reach_peers(
    settings: &Settings,
    probe: &PathProbe,
    peers: &[(String, String)],
) -> Result<(), PathError> {
    // A member that advertises a wildcard address cannot be probed.
    for (name, address) in peers.iter().filter(|(_, address)| check_address(address).is_ok()) {
        let configured = settings.members.iter().find(|member| member.name == *name);
        let configured = configured.map(|it| it.peer_address.as_str()).filter(|it| it != address);
        // This node would receive its own probe, and take it for the member's response.
        let listen = settings.peer_listen;
        let has_own_port = address.ends_with(&format!(":{}", listen.port()));
        if configured.is_none()
            && is_loopback(address)
            && has_own_port
            && listen.ip().is_unspecified()
        {
            let why = format!(
                "{name} advertises the loopback address {address}: put the address of its machine \
                 in its [[members]] entry, and restart {name}"
            );
            return Err(PathError { why, is_permanent: true });
        }
        probe.reach(address, configured).await.map_err(|error| {
            let why = format!("this node cannot reach the peer port of {name}: {}", error.why);
            PathError { why, ..error }
        })?;
    }
    Ok(())
}

/// Listens on this node's advertised addresses and has the leader dial them. Retries for a while,
/// because a new DNS name may not resolve immediately.
async fn check_addresses(settings: &Settings, own: &Member, endpoints: &[String]) -> Result {
    let listener = JoinListener::open(settings).await?;
    let request = AdminRequest::DialBack {
        name: own.name.clone(),
        peer_address: own.peer_address.clone(),
        client_address: own.client_address.clone(),
        nonce: listener.nonce,
    };
    let mut reported = None;
    let mut deadline = None;
    let tried = loop {
        let options = options(settings, endpoints.to_vec());
        let retry_deadline = Instant::now() + JOIN_TIMEOUT;
        let result = retry_until(options, Some(retry_deadline), async |client: &Client| {
            client.dial_back(&request).await
        });
        let findings = match result.await {
            Ok(findings) => findings,
            // The leader's version is too old to test this node's addresses, so skip the check.
            Err(DetailedError { error: ClientError::Invalid { .. }, .. }) => break Ok(()),
            Err(error) => break Err(refused(error)),
        };
        let problem = |check: &str| {
            let found = findings.iter().find(|finding: &&CheckResult| finding.check == check);
            found.and_then(|finding| finding.problem.clone())
        };
        let Some(unreached) = problem(PEER_ADDRESS) else {
            if let Some(problem) = problem(CLIENT_ADDRESS) {
                warn!(
                    "the leader cannot reach this node's advertised client address {problem}. If \
                     clients cannot reach it either, correct `client` in this node's [[members]] \
                     entry"
                );
            }
            break Ok(());
        };
        if Instant::now() >= *deadline.get_or_insert_with(|| Instant::now() + DIAL_BACK_TIMEOUT) {
            let text = format!(
                "cannot join: the leader cannot reach this node at {unreached}. Nothing was \
                 changed. Correct `peer` in this node's [[members]] entry, or allow traffic \
                 to that address"
            );
            break Err(Error::Failed(text));
        }
        if reported.as_ref() != Some(&unreached) {
            warn!("not yet joined: the leader cannot reach this node at {unreached}");
            reported = Some(unreached);
        }
        tokio::time::sleep(RETRY_INTERVAL).await;
    };
    listener.close().await;
    tried
}

/// The address at which another process runs as this member, according to the known nodes.
pub(super) async fn running_at(settings: &Settings) -> Result<Option<String>> {
    let (id, endpoints) = (member_id(settings)?, all_endpoints(settings));
    // Skip the check if this node's ports are in use: binding them later gives a clearer error.
    if endpoints.is_empty() || !server::has_free_ports(settings) {
        return Ok(None);
    }
    let Ok(client) = probe(settings, endpoints).await else { return Ok(None) };
    let address = client.reachable_address(id).await;
    client.close().await;
    Ok(address)
}

/// Whether any other known node has a leader.
pub(super) async fn has_leader(settings: &Settings) -> bool {
    let others = other_endpoints(settings);
    if others.is_empty() {
        return false;
    }
    let Ok(client) = Client::connect(options(settings, others)).await else { return false };
    let members = client.current_members().await;
    client.close().await;
    members.is_ok()
}

/// Connects with a short timeout, to find out whether a cluster is running at `endpoints`.
pub(super) async fn probe(
    settings: &Settings,
    endpoints: Vec<String>,
) -> Result<Client, DetailedError> {
    Client::open(Options { timeout: PROBE_TIMEOUT, ..options(settings, endpoints) }.into()).await
}

fn options(settings: &Settings, endpoints: Vec<String>) -> Options {
    Options {
        endpoints,
        certs: settings.certs.clone(),
        name: settings.name.clone(),
        timeout: REQUEST_TIMEOUT,
    }
}

/// Requests a membership change, retrying until it succeeds, fails permanently, or times out.
pub(super) async fn request_join(
    settings: &Settings,
    endpoints: Vec<String>,
    request: &Manage,
    deadline: Option<Instant>,
) -> Result<JoinResponse, DetailedError> {
    // Retrying is safe, because the join request is idempotent.
    retry_until(options(settings, endpoints), deadline, async |client: &Client| {
        let id = client.manage(request).await?;
        let members = client.members().into_iter().map(|member| Contact {
            name: member.name,
            peer_address: member.peer_address,
            client_address: member.client_address,
        });
        Ok(JoinResponse { id, members: members.collect() })
    })
    .await
}

/// Retries a request on a new connection until it succeeds, fails permanently, or times out.
async fn retry_until<T>(
    options: Options,
    deadline: Option<Instant>,
    send: impl AsyncFn(&Client) -> Result<T, ClientError>,
) -> Result<T, DetailedError> {
    let attempt = async || {
        let client = Client::open(options.clone().into()).await?;
        let response = send(&client).await.map_err(|error| client.detail(error));
        client.close().await;
        response
    };
    retry(deadline, is_permanent, attempt).await
}

fn is_permanent(DetailedError { error, .. }: &DetailedError) -> bool {
    !matches!(
        error,
        ClientError::Unknown | ClientError::Timeout { .. } | ClientError::Unreachable { .. }
    )
}

const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);
pub(super) const JOIN_TIMEOUT: Duration = Duration::from_secs(30);
/// How long to retry while the leader cannot reach this node's peer address.
const DIAL_BACK_TIMEOUT: Duration = Duration::from_secs(10);
/// Timeout for checking whether the other nodes are running a cluster. A slow response must not be
/// mistaken for none, because a clone would then start.
const PROBE_TIMEOUT: Duration = Duration::from_secs(2);

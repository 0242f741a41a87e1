//! `quicraft node --init`, `--join`, `--rejoin` and `--init-or-join`: establishes a node's
//! membership before the node starts.
//!
//! The cluster being joined is authoritative for membership, whatever the node's data directory
//! says about another cluster. The membership is not changed until the leader has reached the node
//! at its advertised address, and the node has reached every running member.

use std::sync::Arc;
use std::time::{Duration, Instant};

use tracing::{info, warn};

use crate::cli::console::{EXIT_DATA_REJECTED, Failure, Result, client_file};
use crate::client::{Client, Error as ClientError, Manage, Options};
use crate::disk::OsDisk;
use crate::node;
use crate::proto::address::check_address;
use crate::proto::inspect::{AdminRequest, CLIENT_ADDRESS, Finding, PEER_ADDRESS};
use crate::server::{
    self, JoinFuture, JoinListener, JoinResponse, KnownMember, Member, Overview, PathError,
    PathProbe, Phase, Settings,
};
use crate::task::LocalBoxed;

/// Joins the cluster via the node at `via` and creates the data directory, unless already a member.
pub(crate) fn join(
    settings: &Settings,
    via: Option<String>,
    rejoins: bool,
) -> LocalBoxed<'_, Result> {
    Box::pin(async move {
        let known = || or_client_file(settings, server::other_endpoints(settings));
        let endpoints = via.map_or_else(known, |via| vec![via]);
        let is_foreign = has_foreign_data(settings, &endpoints).await?;
        if is_foreign && !rejoins {
            let at = endpoints.concat();
            let text = format!(
                "{} contains data that does not belong to the cluster at {at}: it is from another \
             cluster or from a former membership of this node. To join and move that data aside, \
             run `quicraft node --join {at} --rejoin`. If clients wrote to it, save their keys \
             first with `quicraft export`",
                settings.data.display()
            );
            return Err(Failure::new(EXIT_DATA_REJECTED, text));
        }
        let Some(node) = server::prepare_join(settings, rejoins, is_foreign)? else {
            info!("{} is already a member; starting with its existing data", settings.name);
            return Ok(());
        };
        if endpoints.is_empty() {
            return Err(Failure::usage(
                "--rejoin requires --join HOST:PORT, or the other members listed in [[members]]",
            ));
        }
        for own in settings.members.iter().filter(|member| member.name == settings.name) {
            for address in [&own.peer_address, &own.client_address] {
                if check_address(address).is_err() {
                    return Err(Failure::usage(format!(
                        "cannot join with the address {address}, which other nodes cannot connect \
                         to: set a reachable address in this node's [[members]] entry"
                    )));
                }
            }
            check_addresses(settings, own, &endpoints).await?;
        }
        check_peers(settings, &endpoints).await?;
        let deadline = Instant::now() + JOIN_TIMEOUT;
        let admitted =
            request_join(options(settings, endpoints), &node.request, Some(deadline)).await;
        let admitted = admitted.map_err(refused)?;
        let id = admitted.id;
        server::init_joined(settings, &node, admitted)?;
        info!("joined the cluster as member {id}");
        Ok(())
    })
}

fn refused(error: ClientError) -> Failure {
    if is_revoked(&error) {
        return Failure::new(
            EXIT_DATA_REJECTED,
            "cannot join: the cluster has revoked this node's certificate, as it does after a \
             restore or forced recovery. To add this machine, run the command that `quicraft token \
             node NAME` prints, or issue a new certificate with `quicraft cert renew NAME`",
        );
    }
    Failure::new(1, format!("cannot join: {error}"))
}

fn is_revoked(error: &ClientError) -> bool {
    let ClientError::Rejected { reason, .. } = error else { return false };
    reason.contains("our certificate was revoked")
}

/// Whether the node's data does not belong to the cluster at `endpoints`. If that cluster is
/// unreachable, the data is assumed to belong to it.
async fn has_foreign_data(settings: &Settings, endpoints: &[String]) -> Result<bool> {
    let holds_data = node::holds_data(&OsDisk, &settings.data).map_err(server::Error::from)?;
    if !holds_data || endpoints.is_empty() {
        return Ok(false);
    }
    let client = match probe(settings, endpoints.to_vec()).await {
        Ok(client) => client,
        Err(error) if is_revoked(&error) => return Err(refused(error)),
        Err(_) => return Ok(false),
    };
    let mark = client.cluster_fingerprint();
    let members = client.members();
    client.close().await;
    // Member IDs only grow, so this directory's member was removed and its name added again.
    let is_former = server::local_member(settings)?.is_some_and(|(id, _)| {
        members.iter().all(|member| member.id != id)
            && members.iter().any(|member| member.name == settings.name && member.id > id)
    });
    Ok(is_former || server::is_foreign(settings, &mark)?)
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
                return Err(Failure::new(1, format!("cannot join: {why}. Nothing was changed")));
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
            Err(ClientError::Invalid { .. }) => break Ok(()),
            Err(error) => break Err(refused(error)),
        };
        let problem = |check: &str| {
            let found = findings.iter().find(|finding: &&Finding| finding.check == check);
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
                 changed. Correct `peer` in this node's [[members]] entry, or allow UDP traffic \
                 to that address"
            );
            break Err(Failure::new(1, text));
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

/// Checks with the other members that this member is not already running elsewhere, for example
/// from a copy of its data directory. If no member responds, the node may start.
pub(crate) async fn check_not_running(settings: &Settings) -> Result {
    let Some((id, others)) = server::local_member(settings)? else { return Ok(()) };
    // Skip the check if this node's ports are in use: binding them later gives a clearer error.
    if others.is_empty() || !server::has_free_ports(settings) {
        return Ok(());
    }
    let Ok(client) = probe(settings, others).await else { return Ok(()) };
    let running_at = client.reachable_address(id).await;
    client.close().await;
    running_at.map_or(Ok(()), |at| {
        Err(Failure::refused(format!(
            "{} is already running at {at}, and a member must run only once: stop the other \
             process first. A copy of a data directory is not a new node; a new node needs its \
             own name and certificate, and `--join`",
            settings.name
        )))
    })
}

/// Checks that the configured members do not already form a running cluster. Bootstrapping a second
/// one would split the clients' writes between two clusters.
pub(crate) fn check_bootstrap(settings: &Settings) -> LocalBoxed<'_, Result> {
    Box::pin(async move {
        if node::holds_data(&OsDisk, &settings.data).map_err(server::Error::from)? {
            // The node already has data, so nothing will be bootstrapped.
            return Ok(());
        }
        check_solo_bootstrap(settings)?;
        let others = or_client_file(settings, others(settings));
        if others.is_empty() {
            return Ok(());
        }
        let client = match probe(settings, others).await {
            Ok(client) => client,
            Err(error @ ClientError::OtherCluster { .. }) => return Err(refused(error)),
            Err(_) => return Ok(()),
        };
        let members = client.members();
        let leader = client.leader();
        let is_formed = leader.is_some() || client.cluster_fingerprint().bootstrap != 0;
        client.close().await;
        let others = members.iter().filter(|member| member.name != settings.name);
        match others.max_by_key(|member| leader == Some(member.id)) {
            Some(member) if is_formed => {
                let at = &member.client_address;
                let is_member = members.iter().any(|member| member.name == settings.name);
                let next = if is_member {
                    format!(
                        "it already has a member named {}; if that is this node and it has lost \
                         its data, start it with `quicraft node --rejoin`",
                        settings.name
                    )
                } else {
                    format!("to join it, run `quicraft node --join {at}`")
                };
                Err(Failure::refused(format!(
                    "refusing to bootstrap a new cluster, because {} at {at} is a member of a \
                     running one: {next}",
                    member.name
                )))
            }
            Some(_) | None => Ok(()),
        }
    })
}

/// Only the node with ID 1 may bootstrap alone. Any other node would create a second cluster.
fn check_solo_bootstrap(settings: &Settings) -> Result {
    match &settings.members[..] {
        [Member { id, name, .. }] if *id != 1 => Err(Failure::usage(format!(
            "{name} has ID {id} and no other members are configured: to join a running cluster, \
             run `quicraft node --join HOST:PORT` or list the other members in [[members]]; only \
             a node with ID 1 can bootstrap a single-node cluster"
        ))),
        _ => Ok(()),
    }
}

/// Initializes a node that has no data: joins if another configured node has a leader, and
/// bootstraps otherwise. If the other nodes have meanwhile bootstrapped without it, they reject it,
/// and [`join_late`] makes it a member.
pub(crate) fn init_or_join(settings: &Settings) -> LocalBoxed<'_, Result> {
    Box::pin(async move {
        if node::holds_data(&OsDisk, &settings.data).map_err(server::Error::from)? {
            return Ok(());
        }
        check_solo_bootstrap(settings)?;
        if has_leader(settings).await {
            return join(settings, None, true).await;
        }
        match server::init(settings) {
            // This node had begun to join a cluster: resume the join instead of bootstrapping.
            Err(server::Error::Joining(_)) => return join(settings, None, true).await,
            result => result?,
        }
        info!(
            "no node has a leader; {} is bootstrapping a new cluster as an initial member",
            settings.name
        );
        Ok(())
    })
}

/// Recovers an `--init-or-join` node that the other nodes rejected, or whose interrupted start left
/// an empty WAL. Data that belongs to the cluster is kept.
pub(crate) async fn join_late(settings: &Settings, ended: server::Error) -> Result {
    if has_leader(settings).await {
        return join(settings, None, true).await;
    }
    match ended {
        server::Error::Data(node::Error::Empty(_)) => Ok(server::init(settings)?),
        server::Error::LostEntries { .. } | server::Error::Data(node::Error::Outdated(_)) => {
            Err(Failure::new(1, format!("{ended}; there is no leader to admit it yet")))
        }
        server::Error::Superseded { .. } => Err(Failure::new(
            1,
            "this member is registered with a different data directory, and there is no leader to \
             admit it again; it will retry on the next start",
        )),
        // Keep the original exit code, so that a removed node is not restarted in a loop.
        ended => Err(ended.into()),
    }
}

/// Stops a bootstrapping node if the other nodes have formed the cluster without it. It polls them,
/// because nodes that have a different initial member list never contact this node.
pub(crate) async fn watch_bootstrap(settings: Settings, overview: Arc<Overview>) {
    let mut is_formed = false;
    loop {
        tokio::time::sleep(BOOTSTRAP_POLL).await;
        // A node that is repairing its data does not know the membership.
        let is_running = overview.activity().phase() == Phase::Running;
        let Some(service) = overview.service().filter(|_| is_running) else { continue };
        if !service.membership.is_bootstrapping() {
            return;
        }
        if is_formed {
            return service.membership.missed_bootstrap();
        }
        drop(service);
        // A leader exists, but this node may have just voted for it, so decide on the next poll.
        is_formed = has_leader(&settings).await;
    }
}

/// Whether any other configured node has a leader.
async fn has_leader(settings: &Settings) -> bool {
    has_leader_at(settings, others(settings)).await
}

/// Like [`has_leader`], but also finds the members of a cluster that was built with join tokens.
pub(super) async fn finds_leader(settings: &Settings) -> bool {
    has_leader_at(settings, or_client_file(settings, server::other_endpoints(settings))).await
}

async fn has_leader_at(settings: &Settings, others: Vec<String>) -> bool {
    if others.is_empty() {
        return false;
    }
    let Ok(client) = Client::connect(options(settings, others)).await else { return false };
    let members = client.current_members().await;
    client.close().await;
    members.is_ok()
}

/// Returns the callback that rejoins a node after data loss. It retries without a deadline.
pub(crate) fn rejoin_callback(settings: &Settings) -> impl Fn(Manage, Vec<String>) -> JoinFuture {
    let settings = settings.clone();
    move |request, endpoints| -> JoinFuture {
        if settings.etcd_member.is_some() {
            return Box::pin(server::rejoin_etcd_cluster(settings.clone(), request));
        }
        let options = options(&settings, endpoints);
        Box::pin(async move {
            let result = request_join(options, &request, None).await;
            result.map_err(|error| error.to_string())
        })
    }
}

/// The client addresses of the other configured members.
fn others(settings: &Settings) -> Vec<String> {
    let others = settings.members.iter().filter(|member| member.name != settings.name);
    others.map(|member| member.client_address.clone()).collect()
}

/// Returns `endpoints`, or the other members' endpoints in `client.toml` if there are none. That
/// file is the only record of the members once a node that joined with a token has lost its data.
fn or_client_file(settings: &Settings, endpoints: Vec<String>) -> Vec<String> {
    match settings.members.iter().find(|member| member.name == settings.name) {
        Some(own) if endpoints.is_empty() => {
            client_file::peers_of(&settings.certs, &own.client_address)
        }
        Some(_) | None => endpoints,
    }
}

/// Connects with a short timeout, to find out whether a cluster is running at `endpoints`.
async fn probe(settings: &Settings, endpoints: Vec<String>) -> Result<Client, ClientError> {
    Client::connect(Options { timeout: PROBE_TIMEOUT, ..options(settings, endpoints) }).await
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
async fn request_join(
    options: Options,
    request: &Manage,
    deadline: Option<Instant>,
) -> Result<JoinResponse, ClientError> {
    // Retrying is safe, because the join request is idempotent.
    retry_until(options, deadline, async |client: &Client| {
        let id = client.manage(request).await?;
        let members = client.members().into_iter().map(|member| KnownMember {
            name: member.name,
            peer: member.peer_address,
            client: member.client_address,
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
) -> Result<T, ClientError> {
    let mut reported = None;
    loop {
        let result = async {
            let client = Client::connect(options.clone()).await?;
            let response = send(&client).await;
            client.close().await;
            response
        };
        match result.await {
            Ok(response) => return Ok(response),
            Err(error)
                if is_permanent(&error) || deadline.is_some_and(|at| Instant::now() >= at) =>
            {
                return Err(error);
            }
            Err(error) => {
                let text = error.to_string();
                if reported.as_ref() != Some(&text) {
                    warn!("not yet joined: {text}");
                    reported = Some(text);
                }
            }
        }
        tokio::time::sleep(RETRY_INTERVAL).await;
    }
}

fn is_permanent(error: &ClientError) -> bool {
    !matches!(
        error,
        ClientError::Unknown | ClientError::Timeout { .. } | ClientError::Unreachable { .. }
    )
}

const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);
const JOIN_TIMEOUT: Duration = Duration::from_secs(30);
/// How long to retry while the leader cannot reach this node's peer address.
const DIAL_BACK_TIMEOUT: Duration = Duration::from_secs(10);
/// Timeout for checking whether the other nodes are running a cluster. A slow response must not be
/// mistaken for none, because a clone would then start.
const PROBE_TIMEOUT: Duration = Duration::from_secs(2);
const RETRY_INTERVAL: Duration = Duration::from_millis(500);
/// How often a bootstrapping node checks whether the other nodes have formed a cluster.
const BOOTSTRAP_POLL: Duration = Duration::from_secs(3);

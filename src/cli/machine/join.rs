//! `quicraft node --init`, `--join`, `--rejoin` and `--init-or-join`: a node gets its place in a
//! cluster before it starts.
//!
//! **Always:** the cluster that is joined decides who is a member. What the node's own directory
//! says of another cluster does not count. No cluster is changed before a member has reached the
//! node at its own address.

use std::sync::Arc;
use std::time::{Duration, Instant};

use tracing::{info, warn};

use crate::cli::tools::{EXIT_NO_PLACE, Failure, Result};
use crate::client::{Client, Error as ClientError, Manage, Options};
use crate::disk::OsDisk;
use crate::node;
use crate::proto::address::check_address;
use crate::proto::inspect::{CLIENT_ADDRESS, Finding, Inspect, PEER_ADDRESS};
use crate::server::{self, Admitted, Asked, Known, Member, Overview, Phase, Settings, Waiting};
use crate::task::LocalBoxed;

/// Makes the data directory of a new member, unless it is there; `via` is a node of the cluster.
pub(crate) fn join(
    settings: &Settings,
    via: Option<String>,
    rejoins: bool,
) -> LocalBoxed<'_, Result> {
    Box::pin(async move {
        let endpoints = via.map_or_else(|| others(settings), |via| vec![via]);
        let is_foreign = has_foreign_data(settings, &endpoints).await?;
        if is_foreign && !rejoins {
            let at = endpoints.concat();
            let text = format!(
                "{} holds data that has no place in the cluster at {at}: it is of another cluster, or \
             of this node's former life. `quicraft node --join {at} --rejoin` joins and keeps that \
             data beside. Did clients write to it? Then save their keys first: `quicraft export`",
                settings.data.display()
            );
            return Err(Failure::new(EXIT_NO_PLACE, text));
        }
        let Some(node) = server::ask_to_join(settings, rejoins, is_foreign)? else {
            info!("{} is a member already: it starts with the data that it has", settings.name);
            return Ok(());
        };
        if endpoints.is_empty() {
            return Err(Failure::usage(
                "--rejoin needs --join HOST:PORT, or the other members in [[members]]",
            ));
        }
        for own in settings.members.iter().filter(|member| member.name == settings.name) {
            for address in [&own.peer_address, &own.client_address] {
                if check_address(address).is_err() {
                    return Err(Failure::usage(format!(
                        "cannot join with {address} as its address: other nodes cannot reach that; \
                     give this node's own entry in [[members]] the address where they can"
                    )));
                }
            }
            try_addresses(settings, own, &endpoints).await?;
        }
        let give_up = Instant::now() + PATIENCE;
        let admitted = ask_until(options(settings, endpoints), &node.question, Some(give_up)).await;
        let admitted = admitted.map_err(refused)?;
        let id = admitted.id;
        server::init_joined(settings, &node, admitted)?;
        info!("joined the cluster as member {id}");
        Ok(())
    })
}

fn refused(error: ClientError) -> Failure {
    Failure::new(1, format!("cannot join: {error}"))
}

/// Whether the node's data has no place in the cluster at these addresses. Unless a node there says
/// so, the data counts.
async fn has_foreign_data(settings: &Settings, endpoints: &[String]) -> Result<bool> {
    let holds_data = node::holds_data(&OsDisk, &settings.data).map_err(server::Error::from)?;
    if !holds_data || endpoints.is_empty() {
        return Ok(false);
    }
    let Ok(client) = look(settings, endpoints.to_vec()).await else { return Ok(false) };
    let mark = client.cluster_mark();
    client.close().await;
    Ok(server::is_foreign(settings, &mark)?)
}

/// Lets the leader dial this node at its own addresses, while it waits there. An address that is
/// found only a little later, such as a new name, is good, too.
async fn try_addresses(settings: &Settings, own: &Member, endpoints: &[String]) -> Result {
    let waiting = Waiting::open(settings).await?;
    let question = Inspect::DialBack {
        name: own.name.clone(),
        peer_address: own.peer_address.clone(),
        client_address: own.client_address.clone(),
        number: waiting.number,
    };
    let mut reported = None;
    let mut give_up = None;
    let tried = loop {
        let (options, patience) =
            (options(settings, endpoints.to_vec()), Instant::now() + PATIENCE);
        let asked = repeat(options, Some(patience), async |client: &Client| {
            client.dial_back(&question).await
        });
        let findings = match asked.await {
            Ok(findings) => findings,
            // The leader runs an older version, and cannot do this.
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
                    "clients are told to find this node at {problem} (as the leader sees it). If \
                     they do not find it either, correct `client` in its own [[members]] entry"
                );
            }
            break Ok(());
        };
        if Instant::now() >= *give_up.get_or_insert_with(|| Instant::now() + REACH_PATIENCE) {
            let text = format!(
                "cannot join: the leader does not reach this node at {unreached}. Nothing was \
                 changed. Correct `peer` in this node's own [[members]] entry, or let UDP through \
                 to that address"
            );
            break Err(Failure::new(1, text));
        }
        if reported.as_ref() != Some(&unreached) {
            warn!("not yet joined: the leader does not reach this node at {unreached}");
            reported = Some(unreached);
        }
        tokio::time::sleep(PAUSE).await;
    };
    waiting.close().await;
    tried
}

/// Checks that no other process acts for this node: its data directory may be a copy. The others
/// know where the member is found. If nobody answers, the node starts.
pub(crate) async fn check_single(settings: &Settings) -> Result {
    let Some((id, others)) = server::own_place(settings)? else { return Ok(()) };
    // A process with the same ports is on this machine. The start names the port.
    if others.is_empty() || !server::has_free_ports(settings) {
        return Ok(());
    }
    let Ok(client) = look(settings, others).await else { return Ok(()) };
    let place = client.place_of(id).await;
    client.close().await;
    place.map_or(Ok(()), |at| {
        Err(Failure::refused(format!(
            "{} runs already: it answers at {at}. Two processes must not act for one member. Stop \
             the other one first; a copy of its directory is no second node, which needs a name, a \
             certificate and `--join`",
            settings.name
        )))
    })
}

/// Checks that no cluster runs already that this node shall be a member of. Its clients would write
/// to two clusters.
pub(crate) fn may_found(settings: &Settings) -> LocalBoxed<'_, Result> {
    Box::pin(async move {
        if node::holds_data(&OsDisk, &settings.data).map_err(server::Error::from)? {
            // Nothing will be founded.
            return Ok(());
        }
        check_alone(settings)?;
        let others = others(settings);
        if others.is_empty() {
            return Ok(());
        }
        let client = match look(settings, others).await {
            Ok(client) => client,
            Err(error @ ClientError::OtherCluster { .. }) => return Err(refused(error)),
            Err(_) => return Ok(()),
        };
        let (members, leader) = (client.members(), client.leader());
        let is_founded = leader.is_some() || client.cluster_mark().founding != 0;
        client.close().await;
        let others = members.iter().filter(|member| member.name != settings.name);
        match others.max_by_key(|member| leader == Some(member.id)) {
            Some(member) if is_founded => {
                let at = &member.client_address;
                let is_member = members.iter().any(|member| member.name == settings.name);
                let next = match is_member {
                    true => format!(
                        "it has a member {}; if that is this node and has lost its data, start it with \
                     `quicraft node --rejoin`",
                        settings.name
                    ),
                    false => format!("this node joins it with `quicraft node --join {at}`"),
                };
                Err(Failure::refused(format!(
                    "no new cluster is founded, because {} answers at {at} as a member of a running \
                 one: {next}",
                    member.name
                )))
            }
            Some(_) | None => Ok(()),
        }
    })
}

/// The first node of a cluster may begin alone. Another one would split the data of its clients.
fn check_alone(settings: &Settings) -> Result {
    match &settings.members[..] {
        [Member { id, name, .. }] if *id != 1 => Err(Failure::usage(format!(
            "{name} knows no other member and has the id {id}: to join a running cluster, start it \
             with `quicraft node --join HOST:PORT`, or list the others in [[members]]; a node that \
             founds a cluster of its own has the id 1"
        ))),
        _ => Ok(()),
    }
}

/// Makes the data directory of a node without data: as a member if one of the others has a leader,
/// and as a founder otherwise. A founder that comes too late is refused by the others, and
/// [`join_late`] makes it a member.
pub(crate) fn init_or_join(settings: &Settings) -> LocalBoxed<'_, Result> {
    Box::pin(async move {
        if node::holds_data(&OsDisk, &settings.data).map_err(server::Error::from)? {
            return Ok(());
        }
        check_alone(settings)?;
        if has_leader(settings).await {
            return join(settings, None, true).await;
        }
        match server::init(settings) {
            // It has asked a cluster for a place before, and that cluster may be back soon.
            Err(server::Error::Joining(_)) => return join(settings, None, true).await,
            made => made?,
        }
        info!("no node has a leader: {} is a founder of a new cluster", settings.name);
        Ok(())
    })
}

/// Makes a place for a node whose run ended like this: the others have refused it, or an
/// interrupted start has left an empty log. Data that has a place in the cluster stays.
pub(crate) async fn join_late(settings: &Settings, ended: server::Error) -> Result {
    if has_leader(settings).await {
        return join(settings, None, true).await;
    }
    match ended {
        server::Error::Data(node::Error::Empty(_)) => Ok(server::init(settings)?),
        server::Error::OtherData { .. } => Err(Failure::new(
            1,
            "another data directory acts for this node, and no node has a leader that could take \
             it in: the next start tries again",
        )),
        // A removed node must not start again and again.
        ended => Err(ended.into()),
    }
}

/// Ends the run of a founder if the others have founded their cluster without it. Nodes with
/// another list of founders do not tell it so.
pub(crate) async fn watch_founder(settings: Settings, overview: Arc<Overview>) {
    let mut are_founded = false;
    loop {
        tokio::time::sleep(LATE_LOOK).await;
        // A node in repair does not know the members.
        let is_running = overview.activity().phase() == Phase::Running;
        let Some(service) = overview.service().filter(|_| is_running) else { continue };
        if !service.membership.is_founding() {
            return;
        }
        if are_founded {
            return service.membership.comes_too_late();
        }
        drop(service);
        // Perhaps this node has just voted for that leader, and hears it soon.
        are_founded = has_leader(&settings).await;
    }
}

/// Whether one of the other nodes in the configuration has a leader.
async fn has_leader(settings: &Settings) -> bool {
    let others = others(settings);
    if others.is_empty() {
        return false;
    }
    let Ok(client) = Client::connect(options(settings, others)).await else { return false };
    let members = client.current_members().await;
    client.close().await;
    members.is_ok()
}

/// Asks for a new member in the place of a node that lost its data, for as long as it takes.
pub(crate) fn ask(settings: &Settings) -> impl Fn(Manage, Vec<String>) -> Asked {
    let settings = settings.clone();
    move |question, endpoints| {
        let options = options(&settings, endpoints);
        Box::pin(async move {
            let asked = ask_until(options, &question, None).await;
            asked.map_err(|error| error.to_string())
        })
    }
}

/// The addresses for clients of the other nodes in the configuration.
fn others(settings: &Settings) -> Vec<String> {
    let others = settings.members.iter().filter(|member| member.name != settings.name);
    others.map(|member| member.client_address.clone()).collect()
}

/// A connection to whoever answers at once.
async fn look(settings: &Settings, endpoints: Vec<String>) -> Result<Client, ClientError> {
    Client::connect(Options { timeout: LOOK_TIMEOUT, ..options(settings, endpoints) }).await
}

fn options(settings: &Settings, endpoints: Vec<String>) -> Options {
    Options {
        endpoints,
        certs: settings.certs.clone(),
        name: settings.name.clone(),
        timeout: ASK_TIMEOUT,
    }
}

/// Asks for a change of the members until it is made, the answer is final, or the time is up.
fn ask_until(
    options: Options,
    question: &Manage,
    give_up: Option<Instant>,
) -> LocalBoxed<'_, Result<Admitted, ClientError>> {
    Box::pin(async move {
        // The same request again is the same join.
        repeat(options, give_up, async |client: &Client| {
            let id = client.manage(question).await?;
            let members = client.members().into_iter().map(|member| Known {
                name: member.name,
                peer: member.peer_address,
                client: member.client_address,
            });
            Ok(Admitted { id, members: members.collect() })
        })
        .await
    })
}

/// Repeats a request until it succeeds, until the answer is final, or until the time is up.
async fn repeat<T>(
    options: Options,
    give_up: Option<Instant>,
    ask: impl AsyncFn(&Client) -> Result<T, ClientError>,
) -> Result<T, ClientError> {
    let mut reported = None;
    loop {
        let asked = async {
            let client = Client::connect(options.clone()).await?;
            let answer = ask(&client).await;
            client.close().await;
            answer
        };
        match asked.await {
            Ok(answer) => return Ok(answer),
            Err(error) if is_final(&error) || give_up.is_some_and(|at| Instant::now() >= at) => {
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
        tokio::time::sleep(PAUSE).await;
    }
}

fn is_final(error: &ClientError) -> bool {
    !matches!(
        error,
        ClientError::Unknown | ClientError::Timeout { .. } | ClientError::Unreachable { .. }
    )
}

const ASK_TIMEOUT: Duration = Duration::from_secs(5);
const PATIENCE: Duration = Duration::from_secs(30);
/// How long the node's own address may stay unknown to the others.
const REACH_PATIENCE: Duration = Duration::from_secs(10);
/// How long other nodes may take to say that they run a cluster.
const LOOK_TIMEOUT: Duration = Duration::from_millis(500);
const PAUSE: Duration = Duration::from_millis(500);
/// How often a founder looks for a cluster of the others.
const LATE_LOOK: Duration = Duration::from_secs(3);

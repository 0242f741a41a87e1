//! Fetches the status of all members at once.
//!
//! A client that reaches no member at its advertised address is behind a tunnel or a load balancer,
//! and has its requests relayed. So does a client on the etcd port. Any other client reports the
//! members that it cannot reach, because that is a fault.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tokio::sync::Notify;
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout};

use super::connections::connection::Link;
use super::connections::relay;
use super::connections::response::Response;
use super::connections::routes::{DIAL_ROUND_TRIPS, Routes};
use super::connections::send_once::{accepted, send_once};
use super::{Cause, Client, Error, MemberInfo, Status, unexpected};
use crate::proto::encode;
use crate::proto::frame::FrameKind;
use crate::proto::inspect::AdminRequest;
use crate::task::Boxed;

const STATUS_TIMEOUT: Duration = Duration::from_secs(1);
const FACTS_TIMEOUT: Duration = Duration::from_millis(500);
/// The round trips of a dial, a status request and a report.
const QUERY_ROUND_TRIPS: u32 = DIAL_ROUND_TRIPS + 2;
const STATUS: &str = "a status request";

/// One member of the cluster with its status.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct NodeStatus {
    /// The member.
    pub member: MemberInfo,
    /// The member's status, or the reason it could not be fetched.
    pub status: Result<Status, Error>,
}

/// A member's status, along with its view of the cluster.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct NodeReport {
    /// The member and its status.
    pub status: NodeStatus,
    /// The member's health report on itself and its peers, as JSON, if it has arrived in time.
    pub facts: Option<Bytes>,
    /// Whether the member is unreachable because nothing is listening on its port.
    pub is_closed: bool,
    /// Whether this client is confined, so that the member has withheld its report and has zeroed
    /// the numbers in its status that describe all keys.
    #[cfg_attr(not(interior), doc(hidden))]
    pub is_withheld: bool,
}

/// Why a member did not respond.
struct Silence {
    error: Error,
    /// Whether nothing is listening on the member's port.
    is_closed: bool,
}

impl From<Error> for Silence {
    fn from(error: Error) -> Silence {
        Silence { error, is_closed: false }
    }
}

impl Client {
    /// Fetches the status of all nodes, ordered by ID. Each node is queried once, with a timeout of
    /// one second plus the time that a slow link needs, but at most the client's timeout.
    pub async fn status_all(&self) -> Vec<NodeStatus> {
        self.status_within(self.timeout.min(STATUS_TIMEOUT)).await
    }

    pub(in crate::client) async fn status_within(&self, limit: Duration) -> Vec<NodeStatus> {
        self.survey(limit, false).await.into_iter().map(|report| report.status).collect()
    }

    /// Fetches the status of all nodes, along with each node's view of itself and its peers.
    pub async fn inspect_all(&self) -> Vec<NodeReport> {
        let limit = self.timeout.min(STATUS_TIMEOUT);
        let started = Instant::now();
        let reports = self.survey(limit, true).await;
        if started.elapsed() < limit / 4 + QUERY_ROUND_TRIPS * self.inner.routes.rtt() {
            return reports;
        }
        // The reports were made before a slow node timed out, so query again for fresher ones.
        let again = self.survey(limit / 4, true).await;
        let newest = |first: NodeReport| {
            let id = first.status.member.id;
            let later = again.iter().find(|report| report.status.member.id == id);
            let later = later.filter(|report| report.facts.is_some() || first.facts.is_none());
            later.filter(|it| it.status.status.is_ok() || it.is_closed).cloned().unwrap_or(first)
        };
        reports.into_iter().map(newest).collect()
    }

    /// Like [`Client::inspect_all`], for the connected nodes that the cluster does not list.
    #[cfg(feature = "server")]
    pub(crate) async fn inspect_non_members(&self) -> Vec<NodeReport> {
        let routes = &self.inner.routes;
        let members = self.members();
        let mut reports = Vec::new();
        for link in routes.links() {
            let own = link.hello.members.iter().find(|it| it.id == link.node_id()).cloned();
            let Some(own) = own else { continue };
            if members.iter().all(|member| member.id != own.id || member.name != own.name) {
                let queried = self.within(STATUS_TIMEOUT, query(routes, Some(link), &own, true));
                reports.extend(queried.await.and_then(Result::ok));
            }
        }
        reports
    }

    /// Waits for a query for `limit` plus its round trips, but at most for the client's timeout.
    async fn within<T>(&self, limit: Duration, query: impl Future<Output = T>) -> Option<T> {
        let queried = self.inner.routes.within(limit, QUERY_ROUND_TRIPS, query);
        timeout(self.timeout, queried).await.ok().flatten()
    }

    fn survey(&self, limit: Duration, wants_facts: bool) -> Boxed<'_, Vec<NodeReport>> {
        Box::pin(async move {
            let routes = &self.inner.routes;
            self.within(limit / 4, routes.refresh_members(&|| true)).await;
            if routes.uses_etcd_port() {
                self.within(limit / 4, dial_endpoints(routes)).await;
                return self.survey_through(&routes.links(), limit, wants_facts).await;
            }
            let direct = self.survey_through(&[], limit, wants_facts).await;
            let (members, mut links) = (self.members(), routes.links());
            links.retain(|link| members.iter().all(|it| it.client_address != link.address));
            if links.is_empty() || direct.iter().any(|report| report.status.status.is_ok()) {
                return direct;
            }
            self.survey_through(&links, limit, wants_facts).await
        })
    }

    /// Queries each member through one of `links`, or at its own address if there are none.
    async fn survey_through(
        &self,
        links: &[Arc<Link>],
        limit: Duration,
        wants_facts: bool,
    ) -> Vec<NodeReport> {
        let link_to = |id| links.iter().find(|link| Some(link.node_id()) == id);
        let mut pending = JoinSet::new();
        for member in self.members() {
            let client = self.clone();
            let link =
                link_to(Some(member.id)).or(link_to(self.leader())).or(links.first()).cloned();
            pending.spawn(async move {
                let queried = query(&client.inner.routes, link, &member, wants_facts);
                let queried = client.within(limit, queried).await;
                let timed_out = Error::Timeout { may_have_happened: false, last: None };
                queried.unwrap_or(Err(timed_out.into())).unwrap_or_else(
                    |Silence { error, is_closed }| {
                        let status = NodeStatus { member, status: Err(error) };
                        NodeReport { status, facts: None, is_closed, is_withheld: false }
                    },
                )
            });
        }
        let mut all = pending.join_all().await;
        all.sort_by_key(|one| one.status.member.id);
        all
    }
}

/// Opens a connection to each endpoint that responds.
async fn dial_endpoints(routes: &Arc<Routes>) {
    let mut dials = JoinSet::new();
    for endpoint in routes.endpoints() {
        let routes = Arc::clone(routes);
        dials.spawn(async move { routes.link_to(endpoint, None).await });
    }
    dials.join_all().await;
}

async fn query(
    routes: &Arc<Routes>,
    link: Option<Arc<Link>>,
    member: &MemberInfo,
    wants_facts: bool,
) -> Result<NodeReport, Silence> {
    let link = match link {
        Some(link) => link,
        None => routes.link_to_member(member).await.map_err(|error| Silence {
            is_closed: error.cause == Cause::NothingListening,
            error: error.into_error(),
        })?,
    };
    let has_status = Notify::new();
    let status = async {
        let response = send(&link, member, FrameKind::Status, &()).await?;
        has_status.notify_one();
        match response {
            Response::Status(status) if status.node_id == member.id => Ok(*status),
            _ => Err(Silence::from(unexpected(member.id, STATUS))),
        }
    };
    // The report is optional, because a hung disk may delay it.
    let is_late = async {
        has_status.notified().await;
        routes.within(FACTS_TIMEOUT, 2, std::future::pending::<()>()).await
    };
    let facts = async {
        if !wants_facts {
            return Ok(None);
        }
        let facts = send(&link, member, FrameKind::Inspect, &AdminRequest::Facts);
        tokio::select! {
            facts = facts => Ok(Some(facts)),
            _ = is_late => Ok(None),
        }
    };
    let (status, facts) = tokio::try_join!(status, facts)?;
    // The denial may have timed out.
    let is_withheld = matches!(facts, Some(Err(Silence { error: Error::Denied { .. }, .. })))
        || status.applied_index > 0 && (status.state_hash, status.store_bytes) == (0, 0);
    let facts = facts.and_then(Result::ok).and_then(Response::only_file);
    let status = NodeStatus { member: member.clone(), status: Ok(status) };
    Ok(NodeReport { status, facts, is_closed: false, is_withheld })
}

/// Sends one request to a member, which the node at `link` relays unless it is that member.
async fn send(
    link: &Link,
    member: &MemberInfo,
    kind: FrameKind,
    request: &(impl serde::Serialize + Sync),
) -> Result<Response, Silence> {
    if link.node_id() == member.id {
        return Ok(send_once(link, kind, request, STATUS).await?);
    }
    let unreachable =
        |cause| Error::Unreachable { tried: vec![(format!("via {}", link.address), cause)] };
    match relay::call(link, member.id, kind, &|body| encode(request, body)).await {
        Ok(Ok(response)) => Ok(accepted(link, response)?),
        Ok(Err(it)) => Err(Silence { error: unreachable(it.reason), is_closed: it.is_closed }),
        Err(failure) => Err(unreachable(failure.to_string()).into()),
    }
}

//! Publishes a standby's report and offer, and polls the other members for theirs.

use std::collections::BTreeMap;
use std::io::ErrorKind;
use std::net::{SocketAddr, TcpListener, UdpSocket};
use std::sync::Arc;
use std::time::{Duration, Instant};

use tokio::sync::{Notify, watch};
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use crate::lock::Mutex;
use crate::pki::Credentials;
use crate::proto::limits::MEMBERS_MAX;
use crate::proto::peer::{StartRequest, StartResponse};
use crate::proto::standby::{LogEnd, Offer, StandbyQuery, StandbyReport, StandbyStage};
use crate::quic;
use crate::server::{Settings, StandbyPort, StartClient};
use crate::startup::error::Result;

/// The result of the latest query to each member ID and its peer URLs.
pub(super) type Responses = BTreeMap<(u64, String), StartResponse>;

/// Offers by the member ID of their source.
pub(super) type Offers = BTreeMap<u64, Arc<Offer>>;

/// The tasks that talk to the other members.
pub(super) struct Peers {
    shared: Arc<Shared>,
    responses: watch::Receiver<Responses>,
    address: SocketAddr,
    tasks: JoinSet<()>,
}

struct Shared {
    client: StartClient,
    query: StandbyQuery,
    /// The response to other standbys; `None` until the data has been checked.
    report: Mutex<Option<StartResponse>>,
    /// The latest offer of each member, including this one.
    offers: Mutex<Offers>,
    /// How often each member has requested the report since the report or the offer has changed.
    queries: Mutex<BTreeMap<u64, usize>>,
    responses: watch::Sender<Responses>,
    /// Wakes the task that polls a member when that member sends a query.
    pollers: Mutex<BTreeMap<(u64, String), Arc<Notify>>>,
}

impl Peers {
    pub(super) fn start(
        settings: &Settings,
        credentials: &Credentials,
        query: StandbyQuery,
        log_end: LogEnd,
    ) -> Result<Peers> {
        let port = StandbyPort::bind(settings, credentials)?;
        let shared = Arc::new(Shared {
            client: StartClient::with_credentials(settings, credentials)?.with_log_end(log_end),
            query,
            report: Mutex::default(),
            offers: Mutex::default(),
            queries: Mutex::default(),
            responses: watch::Sender::default(),
            pollers: Mutex::default(),
        });
        let (mut tasks, server) = (JoinSet::new(), Arc::clone(&shared));
        tasks.spawn(port.serve(move |query, wants_offer| server.respond(query, wants_offer)));
        let responses = shared.responses.subscribe();
        Ok(Peers { shared, responses, address: settings.peer_listen, tasks })
    }

    /// Starts polling members, given their IDs and peer URLs.
    pub(super) fn discover(&mut self, members: impl IntoIterator<Item = (u64, String)>) {
        let mut pollers = self.shared.pollers.lock();
        for target in members {
            let is_new = target.0 != self.shared.query.member && !pollers.contains_key(&target);
            if is_new && pollers.len() < 2 * MEMBERS_MAX {
                let wake = Arc::clone(pollers.entry(target.clone()).or_default());
                self.tasks.spawn(Arc::clone(&self.shared).poll(target, wake));
            }
        }
    }

    /// Makes a report visible. Its stage must be durable.
    pub(super) fn publish(&self, report: StartResponse) {
        let old = self.shared.report.lock().replace(report.clone());
        if old.as_ref().and_then(report_in) != report_in(&report) {
            self.shared.queries.lock().clear();
        }
    }

    /// Adds an offer that is durable. Only this member's own offer is visible to other members.
    pub(super) fn add_offer(&self, offer: Offer) {
        self.shared.offers.lock().insert(offer.source.member, Arc::new(offer));
        self.shared.queries.lock().clear();
    }

    pub(super) fn offers(&self) -> Offers {
        self.shared.offers.lock().clone()
    }

    pub(super) fn responses(&mut self) -> Responses {
        self.responses.borrow_and_update().clone()
    }

    /// Completes when the responses differ from those that were last returned.
    pub(super) async fn changed(&mut self) {
        // Cannot fail, because `self` owns the sender.
        let _ = self.responses.changed().await;
    }

    /// Returns the responses once each member has been queried.
    pub(super) async fn first_round(&mut self) -> Responses {
        let count = self.shared.pollers.lock().len();
        while self.responses().len() < count {
            self.changed().await;
        }
        self.responses()
    }

    /// Stops all tasks, and waits until the node can bind the peer port.
    pub(super) async fn close(mut self) {
        // A standby that misses the offer or the last vote has to wait for a node.
        let deadline = Instant::now() + LINGER_TIMEOUT;
        while !self.shared.has_informed_all() && Instant::now() < deadline {
            sleep(Duration::from_millis(5)).await;
        }
        self.tasks.shutdown().await;
        let deadline = Instant::now() + CLOSE_TIMEOUT;
        // The UDP socket is this process's own, and is released once its connections have drained.
        // Another process may hold the TCP port, without which the node can run.
        while UdpSocket::bind(self.address).is_err_and(|it| it.kind() == ErrorKind::AddrInUse)
            || TcpListener::bind(self.address).is_err() && Instant::now() < deadline
        {
            sleep(Duration::from_millis(5)).await;
        }
    }
}

impl Shared {
    /// A member's second query shows that it has completed the first, and has fetched any offer.
    fn has_informed_all(&self) -> bool {
        let (queries, responses) = (self.queries.lock().clone(), self.responses.borrow());
        responses.values().filter_map(report_in).all(|it| queries.get(&it.member) > Some(&1))
    }

    fn respond(&self, query: StandbyQuery, wants_offer: bool) -> StartResponse {
        if query.cluster != self.query.cluster {
            return StartResponse::Unavailable("cluster ID mismatch".to_owned());
        }
        if wants_offer {
            // An offer contains data, so the sender must have proved a member's URLs.
            let offer = self.offers.lock().get(&self.query.member).cloned();
            return match offer {
                Some(it) if it.source.peer_urls.get(&query.member) == Some(&query.peer_urls) => {
                    StartResponse::Offer(Box::new(Offer::clone(&it)))
                }
                Some(_) | None => StartResponse::Unavailable("has no offer".to_owned()),
            };
        }
        if self.pollers.lock().keys().any(|(id, _)| *id == query.member) {
            *self.queries.lock().entry(query.member).or_default() += 1;
        }
        for (_, wake) in self.pollers.lock().iter().filter(|((id, _), _)| *id == query.member) {
            wake.notify_one();
        }
        // The member at an `http://` URL would not be verified.
        let is_secure =
            !query.peer_urls.contains("http://") || self.query.peer_urls.contains("http://");
        let sender = (query.member, query.peer_urls);
        if is_secure && self.report.lock().is_some() && !self.pollers.lock().contains_key(&sender) {
            // etcd has added or moved the sender since this member stopped.
            self.responses.send_if_modified(|all| {
                let pending = StartResponse::Unavailable("has not responded yet".to_owned());
                all.len() < 2 * MEMBERS_MAX && all.insert(sender, pending).is_none()
            });
        }
        let checking = || StartResponse::Unavailable("is checking its data".to_owned());
        self.report.lock().clone().unwrap_or_else(checking)
    }

    /// Fetches the offer that may accompany a response. Returns whether one has arrived.
    async fn update_offer(&self, target: &(u64, String), response: &StartResponse) -> bool {
        let StartResponse::StandbyContent(report, _) = response else { return false };
        let previous = self.responses.borrow().get(target).and_then(report_in).cloned();
        if previous.as_ref() != Some(report) {
            // The member's takeover may have been cancelled in the meantime.
            self.offers.lock().remove(&target.0);
        }
        let is_known = self.offers.lock().contains_key(&target.0);
        if is_known || report.stage != StandbyStage::Fenced {
            return false;
        }
        let request = StartRequest::Offer(self.query.clone());
        match timeout(QUERY_TIMEOUT, self.client.send(&request, &target.1)).await {
            Ok(Ok(StartResponse::Offer(offer))) if offer.source == *report => {
                self.offers.lock().insert(target.0, offer.into()).is_none()
            }
            _ => false,
        }
    }

    async fn poll(self: Arc<Self>, target: (u64, String), wake: Arc<Notify>) {
        let (mut responded, mut changed) = (None::<Instant>, Instant::now());
        let request = StartRequest::StandbyContent(self.query.clone());
        loop {
            let response = match timeout(QUERY_TIMEOUT, self.client.send(&request, &target.1)).await
            {
                Ok(Ok(other)) if report_in(&other).is_some_and(|it| it.member != target.0) => {
                    StartResponse::Unavailable("another member responds at its URLs".to_owned())
                }
                Ok(Ok(response)) => {
                    responded = Some(Instant::now());
                    response
                }
                Ok(Err(error)) if !is_absent(&error) => {
                    StartResponse::Unavailable(error.to_string())
                }
                Ok(Err(_)) | Err(_) => StartResponse::Unavailable(ABSENT.to_owned()),
            };
            let has_offer = self.update_offer(&target, &response).await;
            let has_changed = self.responses.send_if_modified(|all| {
                all.insert(target.clone(), response.clone()) != Some(response) || has_offer
            });
            if has_changed {
                changed = Instant::now();
            }
            let stage = self.report.lock().as_ref().and_then(report_in).map(|it| it.stage);
            let is_active = changed.elapsed()
                < if stage > Some(StandbyStage::Unfenced) { RECENT } else { ACTIVE };
            if responded.is_some_and(|at| at.elapsed() < RECENT) {
                sleep(if is_active { ACTIVE_INTERVAL } else { STANDBY_INTERVAL }).await;
            } else {
                // The member probably runs etcd, which may log each attempt.
                let _ = timeout(ETCD_INTERVAL, wake.notified()).await;
            }
        }
    }
}

pub(super) fn report_in(response: &StartResponse) -> Option<&StandbyReport> {
    match response {
        StartResponse::Standby(report) | StartResponse::StandbyContent(report, _) => Some(report),
        _ => None,
    }
}

/// Whether none of a member's addresses responded to QUIC, as is the case while it runs etcd.
fn is_absent(error: &quic::Error) -> bool {
    use quic::Error::{NoRoute, NothingListening, Nowhere, OtherFamily, TimedOut};
    let is_unusable = |error: &quic::Error| matches!(error, NoRoute { .. } | OtherFamily { .. });
    match error {
        NothingListening { .. } | TimedOut { .. } => true,
        Nowhere(errors) => {
            errors.iter().any(is_absent) && errors.iter().all(|it| is_absent(it) || is_unusable(it))
        }
        _ => false,
    }
}

pub(super) const ABSENT: &str = "runs etcd, or is unreachable";
/// How long after a change in a response the next one is expected.
const ACTIVE: Duration = Duration::from_millis(500);
const ACTIVE_INTERVAL: Duration = Duration::from_millis(25);
const STANDBY_INTERVAL: Duration = Duration::from_millis(100);
const ETCD_INTERVAL: Duration = Duration::from_secs(2);
/// How long a member is polled frequently after its last response, while it starts its node.
const RECENT: Duration = Duration::from_secs(60);
const QUERY_TIMEOUT: Duration = Duration::from_secs(5);
const LINGER_TIMEOUT: Duration = Duration::from_secs(1);
const CLOSE_TIMEOUT: Duration = Duration::from_secs(10);

#[cfg(test)]
mod tests {
    use super::*;
    use crate::quic::Error::{NothingListening, Nowhere, OtherFamily, TimedOut, Truncated};

    #[test]
    fn a_member_with_several_addresses_is_absent_if_none_responds() {
        let addr = SocketAddr::from(([127, 0, 0, 1], 2380));
        let unusable = || OtherFamily { addr, local: addr };
        assert!(is_absent(&Nowhere(vec![NothingListening { addr }, TimedOut { addr }])));
        assert!(is_absent(&Nowhere(vec![unusable(), NothingListening { addr }])));
        assert!(!is_absent(&Nowhere(vec![unusable(), unusable()])));
        assert!(!is_absent(&Nowhere(vec![NothingListening { addr }, Truncated])));
    }
}

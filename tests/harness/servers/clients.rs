//! Connects clients to a test cluster, and waits for a leader or for convergence.

use std::time::{Duration, Instant};

use quicraft::client::{Builder, Client, PeerStatus, RoleName, Status};
use quicraft::pki::{Authority, Issue, Role};

use crate::poll::Poll;
use crate::{Bootstrap, Cluster, POLL, WAIT_TIMEOUT, until};

impl Cluster {
    /// Connects a client to the endpoints of all nodes.
    pub async fn client(&self) -> Client {
        let endpoints = (0..self.len()).map(|i| self.endpoint(i)).collect();
        self.client_for(endpoints, WAIT_TIMEOUT).await
    }

    /// Connects a client with the given initial endpoints and request timeout.
    pub async fn client_for(&self, endpoints: Vec<String>, timeout: Duration) -> Client {
        // The timeout also applies to connecting, for which a short one may not be enough.
        let started = Instant::now();
        loop {
            match self.client_builder(endpoints.clone(), timeout).connect().await {
                Err(_) if started.elapsed() < WAIT_TIMEOUT => tokio::time::sleep(POLL).await,
                connected => return connected.unwrap(),
            }
        }
    }

    fn client_builder(&self, endpoints: Vec<String>, timeout: Duration) -> Builder {
        self.client_as("client").endpoints(endpoints).timeout(timeout)
    }

    /// The options of a client with the certificate `name`, without endpoints.
    pub fn client_as(&self, name: &str) -> Builder {
        let builder = Client::builder().timeout(WAIT_TIMEOUT);
        match self.bootstrap {
            Bootstrap::EtcdFlags => builder.etcd_port(self.etcd_credentials(name)),
            _ => builder.certs(self.path("certs"), name),
        }
    }

    /// Issues a client certificate. The certificates of an external CA have no role.
    pub fn issue_client(&self, name: &str, role: Role) {
        if self.bootstrap == Bootstrap::EtcdFlags {
            return self.issue_external(name);
        }
        let authority = Authority::load(&self.path("certs")).unwrap();
        authority.issue_client(name, role, Issue::default()).unwrap();
    }

    /// Returns the status of each reachable node, sorted by member ID.
    pub async fn statuses(&mut self) -> Vec<Status> {
        if self.monitor.is_none() {
            let endpoints = (0..self.len()).map(|i| self.endpoint(i)).collect();
            let monitor = self.client_builder(endpoints, Duration::from_secs(2));
            self.monitor = monitor.connect().await.ok();
        }
        let Some(monitor) = &self.monitor else { return Vec::new() };
        let all = monitor.status_all().await;
        // Reconnect next time, because the membership may have changed.
        if all.iter().any(|node| node.status.is_err()) {
            self.monitor = None;
        }
        let mut statuses: Vec<_> = all.into_iter().filter_map(|node| node.status.ok()).collect();
        statuses.sort_by_key(|status| status.node_id);
        statuses.dedup_by_key(|status| status.node_id);
        statuses
    }

    /// Returns the index of the leader that a majority currently follows, if any.
    pub async fn current_leader(&mut self) -> Option<usize> {
        let all = self.statuses().await;
        let leader = all.iter().filter(|s| s.role == RoleName::Leader).max_by_key(|s| s.term)?;
        let same = |s: &&Status| s.term == leader.term && s.leader == Some(leader.node_id);
        let followers = all.iter().filter(same).count();
        (followers > self.len() / 2).then(|| leader.node_id as usize - 1)
    }

    /// Waits for a leader and returns its index.
    pub async fn leader(&mut self) -> usize {
        let mut poll = Poll::start();
        loop {
            if let Some(leader) = self.current_leader().await {
                return leader;
            }
            assert!(!poll.has_timed_out(), "timed out without a leader");
            tokio::time::sleep(poll.next_pause()).await;
        }
    }

    /// Waits until a leader considers node `i` inactive, and so stops retaining log entries for it.
    pub async fn until_inactive(&mut self, i: usize) {
        let is_inactive = |peer: &PeerStatus| peer.id == i as u64 + 1 && !peer.alive;
        until("an inactive follower", async || {
            let all = self.statuses().await;
            all.iter().flat_map(|status| &status.peers).any(is_inactive).then_some(())
        })
        .await;
    }

    /// Waits until every node has applied, persisted and acknowledged the leader's entire log, and
    /// checks that the state hashes match.
    pub async fn converge(&mut self) -> Status {
        let mut poll = Poll::start();
        loop {
            let all = self.statuses().await;
            for a in &all {
                for b in all.iter().filter(|b| b.applied_index == a.applied_index) {
                    assert_eq!(a.state_hash, b.state_hash, "states differ: {a:?} {b:?}");
                }
            }
            if all.len() == self.len() && is_converged(&all) {
                return all.into_iter().next().unwrap();
            }
            assert!(!poll.has_timed_out(), "timed out without convergence: {all:#?}");
            tokio::time::sleep(poll.next_pause()).await;
        }
    }
}

/// Equal applied indexes are not sufficient: they are also equal before the first commit, and a
/// node may apply an entry that only its peers have persisted.
fn is_converged(all: &[Status]) -> bool {
    let leader = all.iter().filter(|s| s.role == RoleName::Leader).max_by_key(|s| s.term);
    let Some(leader) = leader else { return false };
    let last = leader.last_log_index;
    all.iter().all(|node| {
        let peer = leader.peers.iter().find(|peer| peer.id == node.node_id);
        let is_acknowledged = peer.is_none_or(|peer| peer.match_index >= last);
        node.applied_index == last && node.durable_index >= last && is_acknowledged
    })
}

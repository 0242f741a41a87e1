//! What the transport guarantees. Each function panics if its property is violated.

use std::time::Duration;

use super::cluster::{Cluster, Neighbor, Period, run_for};
use super::member::LEADER;
use super::network::link::LinkConfig;
use super::observations::Message;

/// The default election timeout.
pub(super) const ELECTION_TIMEOUT: Duration = Duration::from_secs(1);
/// The packets that a heartbeat may wait for, in addition to the link's queue: those that one
/// acknowledgment covers.
const FEW_PACKETS_BYTES: u64 = 10 * 1500;
/// A tunnel's backlog, one datagram, and the unsent data in the kernel.
const TUNNEL_BYTES: u64 = 64 << 10;
/// The time for which a receiver may withhold an acknowledgment.
const ACK_DELAY_MAX: Duration = Duration::from_millis(25);

impl Cluster {
    /// A follower's heartbeats pause for at most `gap_max`. Its requests, which take a round trip,
    /// pause for at most twice as long, and its bulk data advances.
    pub(super) fn check_progress(&self, follower: usize, period: &Period, gap_max: Duration) {
        let (is_forwarder, has_entries) = {
            let load = self.shared.load.lock();
            (load.forwarders.contains(&follower), load.entry_bytes.contains_key(&follower))
        };
        // A small write waits behind the large writes of the same follower, as it would in the log.
        let kinds = [Message::Heartbeat, Message::Report, Message::KeepAlive, Message::Write];
        for kind in kinds.into_iter().filter(|kind| !is_forwarder || *kind != Message::Write) {
            let gap = self.longest_gap(follower, kind, period);
            let limit = if kind == Message::Heartbeat { gap_max } else { 2 * gap_max };
            assert!(gap <= limit, "member {follower} completed no {kind:?} for {gap:?}");
        }
        if is_forwarder || has_entries {
            assert!(self.bulk_rate(follower, period) > 0.0, "member {follower} got no bulk data");
        }
    }

    /// Heartbeats wait only for the queue of the link that `connections` share, and a few packets.
    /// The slowest ones are left out, because they wait for a retransmission.
    pub(super) fn check_heartbeats(
        &self,
        follower: usize,
        period: &Period,
        link: &LinkConfig,
        connections: usize,
    ) {
        let own_bytes = if self.uses_only_udp() { FEW_PACKETS_BYTES } else { TUNNEL_BYTES };
        // A full send buffer accepts a datagram only when earlier ones have passed the queue.
        let send_buffer_bytes = self.change(LEADER, |host| host.send_buffer_bytes);
        let queues = if send_buffer_bytes < 2 * link.queue_bytes { 2 } else { 1 };
        let waiting = link.time_to_send(queues * link.queue_bytes + connections as u64 * own_bytes);
        let limit = link.delay + link.jitter + waiting + ACK_DELAY_MAX;
        let latency = self.heartbeat_latency(follower, 75, period);
        assert!(
            latency <= limit,
            "heartbeats to member {follower} took {latency:?}, not {limit:?}"
        );
    }

    /// The connections are on UDP and in their normal direction, and use the leader's whole uplink.
    pub(super) async fn check_recovery(&self, link: &LinkConfig) {
        self.wait_until("all connections use UDP", Cluster::uses_only_udp).await;
        self.wait_until("every member sends on its own connections", Cluster::has_dialed_links)
            .await;
        let mut shares = Vec::new();
        while shares.last().is_none_or(|share| *share < 0.85) {
            assert!(shares.len() < 30, "the link stays underused: {shares:.2?}");
            let period = run_for(Duration::from_secs(2)).await;
            shares.push(self.link_share(link, &period));
        }
    }

    /// The part of a link's rate that the bulk data of all followers has used.
    pub(super) fn link_share(&self, link: &LinkConfig, period: &Period) -> f64 {
        let rate: f64 = self.followers().map(|follower| self.bulk_rate(follower, period)).sum();
        rate / link.bytes_per_second as f64
    }

    /// Runs for `duration`, in which the neighbor gets a quarter of the link, divided by the number
    /// of connections that it competes with.
    pub(super) async fn check_fairness(
        &self,
        neighbor: &Neighbor,
        link: &LinkConfig,
        connections: usize,
        duration: Duration,
    ) -> Period {
        let before = neighbor.received_bytes();
        let period = run_for(duration).await;
        let rate = (neighbor.received_bytes() - before) as f64 / duration.as_secs_f64();
        let share = rate / link.bytes_per_second as f64;
        assert!(share >= 0.25 / connections as f64, "the neighbor got {share:.2} of the link");
        period
    }

    /// Makes `link` the leader's uplink. Its downlink gets the same delay and faults.
    pub(super) fn set_leader_link(&self, link: LinkConfig) {
        let LinkConfig { delay, jitter, loss_permille, .. } = link;
        self.change(LEADER, |host| {
            host.uplink.config = link;
            host.downlink.config = LinkConfig { delay, jitter, loss_permille, ..LinkConfig::FAST };
        });
    }
}

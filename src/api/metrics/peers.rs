//! Metrics for peer connections and replication lag.

use super::Families;
use super::family::Value;
use crate::proto::client::Status;
use crate::server::{PeerTraffic, Service};

pub(super) fn add(families: &mut Families, service: &Service, status: &Status) {
    let members = service.members();
    let name = |id: u64| {
        let member = members.iter().find(|member| member.id == id);
        member.map_or_else(|| format!("id {id}"), |member| member.name.clone())
    };
    let peers = service.monitoring.traffic.read();
    let mut add = |family, value: fn(&PeerTraffic) -> Value| {
        add_each(families, family, &peers, name, value);
    };
    add("quicraft_peer_connected", |peer| peer.is_connected.into());
    add("quicraft_peer_rtt_seconds", |peer| Value::times(peer.rtt, peer.rtt_sum));
    add("quicraft_peer_sent_bytes_total", |peer| peer.totals.sent_bytes.into());
    add("quicraft_peer_received_bytes_total", |peer| peer.totals.received_bytes.into());
    add("quicraft_peer_send_failures_total", |peer| peer.failures.into());
    add("quicraft_peer_lost_packets_total", |peer| peer.totals.lost_packets.into());
    add("quicraft_peer_congestion_window_bytes", |peer| peer.window_bytes.into());
    let lag = families.add("quicraft_peer_lag_entries");
    // Skip peers whose match index a new leader has not learned yet.
    for peer in status.peers.iter().filter(|peer| peer.match_index > 0) {
        lag.set([&name(peer.id)], status.commit_index.saturating_sub(peer.match_index));
    }
}

/// Adds a family with a series for each peer.
pub(super) fn add_each(
    families: &mut Families,
    family: &'static str,
    peers: &[PeerTraffic],
    name: impl Fn(u64) -> String,
    value: fn(&PeerTraffic) -> Value,
) {
    let family = families.add(family);
    for peer in peers {
        family.set([&name(peer.id.0)], value(peer));
    }
}

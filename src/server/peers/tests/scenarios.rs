//! One scenario for each rule of the transport.

use std::time::Duration;

use super::cluster::{Cluster, run_for, simulate};
use super::member::LEADER;
use super::network::link::LinkConfig;
use super::network::{Firewall, Host};
use super::observations::Message;
use super::properties::ELECTION_TIMEOUT;

const fn ms(milliseconds: u64) -> Duration {
    Duration::from_millis(milliseconds)
}

/// More than any window in these scenarios.
const BULK_BYTES: usize = 4 << 20;
const LONG_LINK: LinkConfig = LinkConfig { delay: ms(50), ..LinkConfig::new(48, ms(100)) };

/// A connected cluster whose leader sends bulk data to all followers.
async fn busy_cluster(size: usize, link: LinkConfig, firewall: Firewall) -> Cluster {
    let cluster = Cluster::new(size, 1);
    cluster.set_leader_link(link);
    cluster.set_firewalls(firewall);
    cluster.connect().await;
    cluster.followers().for_each(|follower| cluster.send_entries(follower, BULK_BYTES));
    cluster
}

#[test]
fn every_stream_advances_while_the_leader_sends_bulk_data() {
    simulate(async {
        let link = LinkConfig::new(24, ms(50));
        let cluster = busy_cluster(3, link, Firewall::Open).await;
        let period = run_for(ms(5000)).await;
        for follower in cluster.followers() {
            cluster.check_progress(follower, &period, ms(250));
            cluster.check_heartbeats(follower, &period, &link, 2);
        }
    });
}

#[test]
fn keep_alives_pass_the_large_writes_of_their_own_follower() {
    simulate(async {
        let cluster = Cluster::new(2, 1);
        cluster.change(1, |host| host.uplink.config = LinkConfig::new(8, ms(50)));
        cluster.connect().await;
        cluster.shared.load.lock().forwarders.push(1);
        cluster.check_progress(1, &run_for(ms(5000)).await, ms(250));
    });
}

#[test]
fn heartbeats_pass_bulk_data_in_a_tunnel() {
    simulate(async {
        let link = LinkConfig::new(3, ms(80));
        let cluster = busy_cluster(3, link, Firewall::NoUdp).await;
        let period = run_for(ms(10_000)).await;
        assert!(cluster.link_share(&link, &period) > 0.85);
        for follower in cluster.followers() {
            assert!(cluster.uses_tcp(LEADER, follower));
            cluster.check_progress(follower, &period, ELECTION_TIMEOUT);
            cluster.check_heartbeats(follower, &period, &link, 2);
        }
    });
}

#[test]
fn the_start_of_a_transfer_does_not_separate_two_heartbeats() {
    // The first ten datagrams are larger in a tunnel.
    for (firewall, gap_max) in [(Firewall::Open, ms(200)), (Firewall::NoUdp, ms(400))] {
        simulate(async {
            let cluster = busy_cluster(3, LinkConfig::new(40, ms(50)), firewall).await;
            run_for(ms(2000)).await;
            cluster.followers().for_each(|follower| cluster.send_entries(follower, 0));
            run_for(ms(4000)).await;

            cluster.set_leader_link(LinkConfig::new(4, ms(1000)));
            let idle = run_for(ms(500)).await;
            cluster.followers().for_each(|follower| cluster.send_entries(follower, BULK_BYTES));
            let period = idle.start..run_for(ms(3000)).await.end;
            for follower in cluster.followers() {
                let gap = cluster.longest_gap(follower, Message::Heartbeat, &period);
                assert!(gap <= gap_max, "{gap:?} with {firewall:?}");
            }
        });
    }
}

#[test]
fn the_backlog_of_a_tunnel_delays_no_other_connection() {
    simulate(async {
        let cluster = Cluster::new(3, 1);
        cluster.change(1, |host| {
            host.firewall = Firewall::NoUdp;
            host.downlink.config = LinkConfig::new(1, ms(100));
        });
        cluster.connect().await;
        cluster.send_entries(1, BULK_BYTES);
        let period = run_for(ms(5000)).await;
        assert!(cluster.uses_tcp(LEADER, 1) && cluster.bulk_rate(1, &period) > 100_000.0);
        assert!(cluster.heartbeat_latency(2, 100, &period) <= ms(2));
    });
}

#[test]
fn connections_take_turns_at_a_full_send_buffer() {
    for send_buffer_bytes in [16_384, 65_536, 425_984] {
        simulate(async {
            let cluster = busy_cluster(4, LinkConfig::new(24, ms(100)), Firewall::Open).await;
            cluster.change(LEADER, |host| host.send_buffer_bytes = send_buffer_bytes);
            let period = run_for(ms(5000)).await;
            cluster.followers().for_each(|it| cluster.check_progress(it, &period, ms(250)));
        });
    }
}

#[test]
fn followers_get_equal_shares_of_the_uplink_while_the_send_buffer_is_small() {
    simulate(async {
        let cluster = busy_cluster(3, LinkConfig::new(40, ms(50)), Firewall::Open).await;
        cluster.change(LEADER, |host| host.send_buffer_bytes = 65_536);
        let period = run_for(ms(10_000)).await;
        let ratio = cluster.bulk_rate(1, &period) / cluster.bulk_rate(2, &period);
        assert!((0.95..1.05).contains(&ratio), "{ratio:.2}");
    });
}

#[test]
fn an_abandoned_handshake_over_tcp_does_not_block_a_full_send_buffer() {
    simulate(async {
        let cluster = busy_cluster(3, LinkConfig::new(24, ms(100)), Firewall::Open).await;
        cluster.change(LEADER, |host| host.send_buffer_bytes = 65_536);
        run_for(ms(500)).await;
        cluster.abandon_handshake_over_tcp(1).await;
        let period = run_for(ms(4000)).await;
        cluster.followers().for_each(|it| cluster.check_progress(it, &period, ms(250)));
    });
}

#[test]
fn machines_without_power_delay_no_survivor_even_with_a_small_send_buffer() {
    for send_buffer_bytes in [425_984, 16_384] {
        simulate(async {
            let cluster = Cluster::new(7, 1);
            cluster.change(LEADER, |host| host.send_buffer_bytes = send_buffer_bytes);
            cluster.connect().await;
            (4..7).for_each(|dead| cluster.change(dead, |host| host.is_connected = false));
            run_for(ms(5000)).await;
            (4..7).for_each(|dead| cluster.change(dead, |host| host.is_resolved = false));
            let period = run_for(ms(10_000)).await;
            (1..4).for_each(|follower| cluster.check_progress(follower, &period, ms(60)));
        });
    }
}

#[test]
fn members_connect_if_a_firewall_passes_only_udp_between_the_peer_ports() {
    simulate(async {
        let cluster = Cluster::new(3, 1);
        cluster.set_firewalls(Firewall::OnlyPeerPort);
        cluster.connect().await;
    });
}

#[test]
fn a_connection_that_recovers_between_two_dials_is_used_again() {
    for outage in (1000..2600).step_by(200).map(ms) {
        simulate(async {
            let cluster = Cluster::new(2, 1);
            cluster.connect().await;
            cluster.set_firewalls(Firewall::NoHandshakes);
            cluster.change(1, |host| host.is_connected = false);
            run_for(outage).await;
            cluster.change(1, |host| host.is_connected = true);
            run_for(ms(1000)).await;
            assert!(cluster.has_dialed_links(), "after an outage of {outage:?}");
        });
    }
}

#[test]
fn a_neighbor_keeps_its_share_of_a_link_and_udp_stays_in_use() {
    for (megabits, queue, delay) in [(10, 24, 0), (20, 25, 5), (24, 25, 50)] {
        simulate(async {
            let link = LinkConfig { delay: ms(delay), ..LinkConfig::new(megabits, ms(queue)) };
            let cluster = busy_cluster(2, link, Firewall::Open).await;
            let neighbor = cluster.start_neighbor(1);
            run_for(ms(15_000)).await;
            let period = cluster.check_fairness(&neighbor, &link, 1, ms(10_000)).await;
            cluster.check_progress(1, &period, ELECTION_TIMEOUT);
            assert!(cluster.uses_only_udp());
        });
    }
}

#[test]
fn most_bytes_pass_a_policer() {
    simulate(async {
        let link = LinkConfig { is_policer: true, ..LinkConfig::new(20, ms(13)) };
        let cluster = busy_cluster(2, link, Firewall::Open).await;
        run_for(ms(5000)).await;
        let uplink =
            |host: &mut Host| host.uplink.overflow_bytes as f64 / host.uplink.offered_bytes as f64;
        let dropped = cluster.change(LEADER, uplink);
        assert!(dropped < 0.4 && cluster.uses_only_udp(), "{dropped:.2} of the bytes were dropped");
    });
}

#[test]
fn bulk_data_does_not_fill_a_deep_queue() {
    simulate(async {
        let cluster = busy_cluster(3, LinkConfig::new(12, ms(3000)), Firewall::Open).await;
        let period = run_for(ms(20_000)).await;
        assert!(cluster.heartbeat_latency(1, 100, &period) < ELECTION_TIMEOUT / 2);
    });
}

#[test]
fn heartbeats_resume_soon_after_a_partition_that_has_filled_the_window() {
    for outage in [300, 900, 1700, 2500].map(ms) {
        simulate(async {
            let cluster = busy_cluster(2, LinkConfig::new(16, ms(25)), Firewall::Open).await;
            run_for(ms(1000)).await;
            cluster.change(1, |host| host.is_connected = false);
            run_for(outage).await;
            cluster.change(1, |host| host.is_connected = true);
            let gap = cluster.longest_gap(1, Message::Heartbeat, &run_for(ms(1000)).await);
            assert!(gap <= ELECTION_TIMEOUT / 2, "{gap:?} after an outage of {outage:?}");
        });
    }
}

/// The share of the long link that a transfer uses once it has started up.
async fn long_link_share(cluster: &Cluster) -> f64 {
    run_for(ms(2000)).await;
    cluster.link_share(&LONG_LINK, &run_for(ms(10_000)).await)
}

#[test]
fn a_long_link_stays_full_despite_sporadic_loss() {
    simulate(async {
        let link = LinkConfig { loss_permille: 10, ..LONG_LINK };
        let share = long_link_share(&busy_cluster(2, link, Firewall::Open).await).await;
        assert!(share >= 0.9, "{share:.2}");
    });
}

#[test]
fn a_long_link_stays_full_despite_reordering() {
    simulate(async {
        let link = LinkConfig { jitter: ms(2), ..LONG_LINK };
        let share = long_link_share(&busy_cluster(2, link, Firewall::Open).await).await;
        assert!(share >= 0.9, "{share:.2}");
    });
}

#[test]
fn a_link_stays_full_when_its_route_becomes_longer() {
    simulate(async {
        let short = LinkConfig { delay: Duration::ZERO, ..LONG_LINK };
        let cluster = busy_cluster(2, short, Firewall::Open).await;
        run_for(ms(2000)).await;
        cluster.set_leader_link(LONG_LINK);
        let share = long_link_share(&cluster).await;
        assert!(share >= 0.75, "{share:.2}");
    });
}

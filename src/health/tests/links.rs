//! Tests the findings about links between voters, and about lost addresses.

use super::states::{check, healthy, render};
use crate::health::{ClusterState, evaluate};

/// Makes `from` report that it has been unable to reach `to` for this long.
fn cut(facts: ClusterState, (from, to): (u64, u64), for_ms: u64) -> ClusterState {
    facts.with(from, |report| {
        let peer = report.peers.iter_mut().flatten().find(|peer| peer.id == to).unwrap();
        (peer.is_reached, peer.unreachable_ms) = (false, Some(for_ms));
        peer.why = Some("timed out".to_owned());
    })
}

#[test]
fn followers_that_cannot_reach_each_other_leave_no_fault_tolerance() {
    check(
        &cut(healthy(3), (3, 2), 10_000),
        "Succeed 4\nWarning link_down: n2 and n3 are running but not connected: writes succeed\n  \
         n3 to n2: timed out\n  > quicraft member list (anywhere)\nNotice no_reserve: no fault \
         tolerance: one more voter failure blocks writes",
    );
}

#[test]
fn a_member_of_another_cluster_does_not_hide_a_broken_link() {
    let mut facts = cut(healthy(5).silenced(5), (3, 2), 10_000);
    facts.foreign_members.push("n5".to_owned());
    let text = render(&facts);
    assert!(text.contains("n2 and n3 are running but not connected"), "{text}");
}

#[test]
fn fault_tolerance_depends_on_the_best_connected_voters() {
    let tolerance = |links: &[(u64, u64)]| {
        let facts = links.iter().fold(healthy(5), |facts, link| cut(facts, *link, 10_000));
        evaluate(&facts).tolerance
    };
    assert_eq!(tolerance(&[(2, 3)]), 2);
    assert_eq!(tolerance(&[(2, 3), (4, 5)]), 1);
    assert_eq!(tolerance(&[(2, 3), (2, 4), (2, 5), (3, 4), (3, 5), (4, 5)]), 0);
}

#[test]
fn a_link_that_is_recovering_from_a_restart_is_not_reported() {
    let restarted = cut(healthy(3), (3, 2), 60_000).with(2, |it| it.uptime_ms = Some(100));
    for facts in [restarted, cut(healthy(3), (3, 2), 100)] {
        assert_eq!(render(&facts), render(&healthy(3)));
    }
}

#[test]
fn a_lost_address_is_reported_with_the_fix() {
    let lost = healthy(3).with(2, |it| it.lost_address = Some("10.0.0.2:7101".to_owned()));
    check(
        &lost,
        "Succeed 4\nWarning address_lost: the machine of n2 does not have the address \
         10.0.0.2:7101: restore the address, or set the current one in its [[members]] entry in \
         node.toml and restart n2",
    );
}

//! Tests of the output of `quicraft status`. The findings are tested in `src/health`, and
//! `tests/long/operations/status.rs` runs the command against real nodes.

use super::*;
use crate::client::{MemberInfo, Status};
use crate::health::Unreachable;

/// A two-voter cluster with a leader and an unreachable follower.
fn facts() -> ClusterState {
    let member = |id: u64| MemberInfo {
        id,
        name: format!("n{id}"),
        client_address: format!("127.0.0.1:700{id}"),
        peer_address: format!("127.0.0.1:710{id}"),
        kind: MemberKind::Voter,
    };
    let status = Status {
        node_id: 1,
        cluster: "orders-1f0c5e05".to_owned(),
        role: RoleName::Leader,
        term: 3,
        leader: Some(1),
        commit_index: 120,
        applied_index: 118,
        snapshot_index: 100,
        log_bytes: 1536,
        keys: 7,
        revision: 90,
        state_hash: u64::MAX,
        ..Status::default()
    };
    let report = Ok(Report { status, ..Report::default() });
    let gone = Err(Unreachable::closed("127.0.0.1:7002"));
    let seen = |id, report| MemberView { member: member(id), report, round_trip: None };
    ClusterState {
        observer: None,
        members: vec![seen(1, report), seen(2, gone)],
        ..ClusterState::default()
    }
}

#[test]
fn the_text_shows_lag_unreachable_nodes_and_the_next_step() {
    let evaluation = evaluate(&facts());
    let text = piped_text(&facts(), &evaluation, None);
    let lines: Vec<_> = text.lines().map(|line| line.split_whitespace().collect()).collect();
    let [header, first, second, problem, why, next]: [Vec<&str>; 6] = lines.try_into().unwrap();
    assert_eq!(header, PIPED_COLUMNS);
    assert_eq!(
        first,
        ["n1", "leader", "3", "120", "118", "2", "100", "1.5", "KiB", "7", "90", "1", "0", "0"]
    );
    assert_eq!(second, ["n2", "unreachable"]);
    assert_eq!(problem.join(" "), "no quorum: 1 of 2 voters is down (n2); writes are blocked");
    assert_eq!(why.join(" "), "n2: 127.0.0.1:7002: nothing is listening");
    let next = next.join(" ");
    assert_eq!(
        next,
        "next: quicraft node (on the machine of n2; \
         quicraft manual recover.md#there-is-no-leader)"
    );
}

#[test]
fn a_terminal_shows_the_cluster_and_its_health_before_the_nodes() {
    let text = overview(&facts(), &evaluate(&facts()), Some("staging"), Some(80));
    let lines = Vec::from_iter(text.lines());
    assert_eq!(lines[0], "Cluster orders-1f0c5e05 (context staging), leader n1");
    assert!(lines[1].starts_with("no quorum"), "{text}");
    let words = |line: usize| Vec::from_iter(lines[lines.len() - line].split_whitespace());
    assert_eq!(words(3)[..5], ["NODE", "ROLE", "ADDRESS", "KEYS", "SIZE"]);
    assert_eq!(words(1), ["n2", "unreachable", "127.0.0.1:7002"]);
}

#[test]
fn a_narrow_terminal_shows_what_matters_most() {
    let mut facts = facts();
    let status = &mut facts.members[0].report.as_mut().unwrap().status;
    (status.commit_index, status.applied_index) = (u64::MAX / 3, u64::MAX / 3);
    let narrow = overview(&facts, &evaluate(&facts), None, Some(40));
    assert!(narrow.lines().all(|line| line.chars().count() <= 40), "{narrow}");
    let header = narrow.lines().find(|line| line.starts_with("NODE")).unwrap();
    assert!(["NODE", "ROLE", "LAG", "KEYS"].iter().all(|name| header.contains(name)), "{narrow}");
}

#[test]
fn json_names_each_node_and_keeps_all_bits_of_the_hash() {
    let mut facts = facts();
    facts.members[0].report.as_mut().unwrap().status.doors.client.ignored = 3;
    let json = json_nodes(&facts, &evaluate(&facts));
    assert_eq!(json["nodes"][0]["state_hash"], "ffffffffffffffff");
    assert_eq!(json["nodes"][0]["lag"], 2);
    assert_eq!(json["nodes"][0]["doors"]["client"]["ignored"], 3);
    assert_eq!(json["nodes"][1]["reachable"], false);
    assert_eq!((&json["takes_writes"], &json["writes"]), (&false.into(), &"wait".into()));
    assert_eq!(json["problem"], "no quorum: 1 of 2 voters is down (n2); writes are blocked");
    assert_eq!(json["findings"][0]["name"], "majority_down");
}

//! Tests for the cluster status with an unreachable member and with skewed clocks.

use std::time::Duration;

use super::*;
use crate::health::{MemberView, Unreachable};
use crate::proto::client::{
    CertificateStatus, MemberInfo, MemberKind, PeerStatus, RoleName, Status,
};
use crate::proto::report::{self, Behind, Event, Peer, Report, Sample, Times};

fn report_of(id: u64, now_ms: u64, role: RoleName) -> MemberView {
    let certificate = |name: &str, days_left| CertificateStatus {
        name: name.to_owned(),
        not_after_s: 0,
        days_left,
    };
    let status = Status {
        node_id: id,
        role,
        term: 3,
        leader: Some(1),
        commit_index: 100 * id,
        applied_index: 90 * id,
        peers: vec![PeerStatus { id: 2, match_index: 0, alive: true }],
        certificates: vec![certificate("ca", 3000), certificate("n", 200)],
        ..Status::default()
    };
    let sample = |ago_ms: u64, lag: u64| Sample {
        at_ms: now_ms - ago_ms,
        leads: role == RoleName::Leader,
        writes: Times { count: 7, p50_us: 200, p99_us: 900 },
        lags: vec![(2, lag)],
        ..Sample::default()
    };
    let event = Event { at_ms: now_ms - 500, is_warning: true, text: "a\u{202e}b".to_owned() };
    let after = Some(Behind { left_ms: Some(4000), ..Behind::default() });
    let peers = Some(vec![Peer { id: 2, is_reached: true, behind: after, ..Peer::default() }]);
    let samples = vec![sample(2000, 50), sample(1000, 40)];
    let events = vec![event];
    let client = |name: &str, connections| report::Client {
        name: name.to_owned(),
        role: "admin".to_owned(),
        connections,
    };
    let clients = vec![client("ann", 3), client(&format!("bob{id}"), 4)];
    let report = Report { now_ms, status, samples, events, clients, peers, ..Report::default() };
    let client_address = String::new();
    let peer_address = String::new();
    let member = MemberInfo {
        id,
        name: format!("n{id}"),
        client_address,
        peer_address,
        kind: MemberKind::Voter,
    };
    let round_trip = (id != 1).then_some(Duration::from_micros(300));
    MemberView { member, report: Ok(report), round_trip }
}

#[test]
fn an_unreachable_member_keeps_its_last_values_and_times_use_the_local_clock() {
    let now = Instant::now();
    let mut all = vec![
        report_of(1, 1_000_000, RoleName::Leader),
        report_of(2, 5_000_000, RoleName::Follower),
        report_of(3, 9_000, RoleName::Follower),
    ];
    let gone = std::mem::replace(&mut all[2].report, Err(Unreachable::default()));
    let last_report = LastReport { at: now - Duration::from_secs(7), report: gone.unwrap() };
    let facts = ClusterState { observer: Some(1), members: all, ..ClusterState::default() };
    let view = view(&facts, &BTreeMap::from([(3, last_report)]), 1, now);
    assert_eq!((view.takes_writes, view.failure_tolerance), (true, 0));
    let [first, second, third] = &view.nodes[..] else { panic!("{view:?}") };
    assert_eq!((first.role, first.lag, first.round_trip_us), (Some("leader"), Some(110), None));
    assert_eq!((second.lag, second.round_trip_us), (Some(20), Some(300)));
    assert_eq!(second.caught_up_in_s, Some(5));
    assert_eq!((third.is_reachable, third.role, third.lag), (false, None, None));
    assert_eq!((third.term, third.heard_ms_ago), (Some(3), Some(7000)));
    assert_eq!(second.certificate.as_ref().map(|soonest| soonest.days_left), Some(200));
    let events: Vec<String> = view.events.iter().map(|event| format!("{event:?}")).collect();
    assert_eq!(events.len(), 2);
    assert!(events.iter().all(|event| event.contains("999500") && event.contains(r"a\\u{202e}b")));
    let json = serde_json::to_value(&view).unwrap();
    for node in 0..2 {
        assert_eq!(json["series"][node]["at_ms"], serde_json::json!([998_000, 999_000]));
    }
    assert_eq!(json["series"][0]["write_p99_us"], serde_json::json!([900, 900]));
    assert_eq!(json["series"][1]["lag"], serde_json::json!([50, 40]));
    assert_eq!(json["nodes"][2]["kind"], "voter");
    // Ann is connected to the two reachable members.
    assert_eq!(
        json["clients"][0],
        serde_json::json!({ "name": "ann", "role": "admin", "connections": [[1, 3], [2, 3]] })
    );
    assert_eq!(json["clients"].as_array().map(Vec::len), Some(3));
}

#[test]
fn lags_are_in_time_order_across_leader_changes() {
    let mut all = vec![
        report_of(1, 1_000_000, RoleName::Leader),
        report_of(2, 1_000_000, RoleName::Follower),
        report_of(3, 1_000_000, RoleName::Leader),
    ];
    for sample in &mut all[2].report.as_mut().unwrap().samples {
        sample.at_ms -= 10_000;
    }
    let series = serde_json::to_value(series::of(&all, 1, 0)).unwrap();
    assert_eq!(series[1]["lag_at_ms"], serde_json::json!([988_000, 989_000, 998_000, 999_000]));
}

#[test]
fn followers_report_leadership_and_writes_for_an_unreachable_leader() {
    let mut all = vec![
        report_of(1, 1_000_000, RoleName::Leader),
        report_of(2, 1_000_000, RoleName::Follower),
        report_of(3, 1_000_300, RoleName::Follower),
    ];
    for seen in &mut all[1..] {
        for sample in &mut seen.report.as_mut().unwrap().samples {
            (sample.led_by, sample.entries) = (Some(1), 70);
        }
    }
    let first = |all: &[MemberView]| serde_json::to_value(&series::of(all, 2, 0)[0]).unwrap();
    assert_eq!(first(&all)["writes"], serde_json::json!([7, 7]), "own samples take precedence");
    all[0].report = Err(Unreachable::default());
    let series = first(&all);
    assert_eq!(series["at_ms"], serde_json::json!([998_000, 999_000]));
    assert_eq!((&series["leads"], &series["writes"][0]), (&serde_json::json!([1, 1]), &70.into()));
    assert_eq!(series["memory_bytes"][0], serde_json::Value::Null);
}

//! Tests the status code of each probe endpoint in each node state.

use std::time::Duration;

use super::probe;
use super::query::Query;
use crate::server::{Activity, Alarms, CheckInputs, NodeCondition, Outage, Phase};

/// Returns the status codes of `/livez`, `/readyz`, `/health` and `/startupz`.
fn codes(facts: &CheckInputs) -> [u16; 4] {
    let activity = Activity::default();
    activity.enter(facts.phase);
    let responses = [
        probe::livez(facts, None, Query("")),
        probe::readyz(facts, None, Query("")),
        probe::health(facts, Query("")),
        probe::startupz(&activity),
    ];
    responses.map(|response| response.status().as_u16())
}

#[test]
fn only_a_hung_node_fails_livez_and_only_a_serving_node_is_ready() {
    let alarms = Alarms::default();
    let good = NodeCondition {
        has_leader: true,
        is_learner: false,
        local_read_ok: true,
        quorum_read_ok: true,
        outage: None,
        are_writes_stalled: false,
        is_displaced: false,
        alarms,
    };
    let alone = NodeCondition { has_leader: false, quorum_read_ok: false, ..good };
    let alarmed = |alarms| NodeCondition { alarms, ..good };
    let full = alarmed(Alarms { no_space: true, ..alarms });
    let corrupt = alarmed(Alarms { corrupt: true, ..alarms });
    let expired = alarmed(Alarms { certificate_expired: true, ..alarms });
    let learner = NodeCondition { is_learner: true, ..good };
    // A stuck node still knows its leader, but cannot complete a quorum read.
    let hung = NodeCondition { quorum_read_ok: false, ..good };
    let stalled = NodeCondition { are_writes_stalled: true, ..good };
    let displaced = NodeCondition { is_displaced: true, ..good };
    let rejecting = NodeCondition { outage: Some(Outage::DiskFull), ..full };
    let none = NodeCondition::default();
    use Phase::{Joining, Reading, Repairing, Replaying, Running, Stopping};
    for (state, phase, silence_s, condition, expected) in [
        ("running", Running, 0, good, [200, 200, 200, 200]),
        ("no quorum", Running, 0, alone, [200, 503, 503, 200]),
        ("learner", Running, 0, learner, [200, 503, 200, 200]),
        ("full disk", Running, 0, full, [200, 200, 503, 200]),
        ("only full disk", Running, 0, rejecting, [200, 503, 503, 200]),
        ("hung disks", Running, 0, stalled, [200, 503, 503, 200]),
        ("deleted directory", Running, 0, displaced, [200, 503, 503, 200]),
        ("data differs", Running, 0, corrupt, [200, 503, 503, 200]),
        ("expired certificate", Running, 0, expired, [200, 200, 503, 200]),
        ("slow event loop", Running, 29, hung, [200, 503, 503, 200]),
        ("hung event loop", Running, 30, hung, [503, 503, 503, 200]),
        ("stopping", Stopping, 0, good, [200, 503, 200, 200]),
        ("repair", Repairing, 0, none, [200, 503, 503, 200]),
        ("hung repair", Repairing, 60, none, [503, 503, 503, 200]),
        ("joining", Joining, 1000, none, [200, 503, 503, 503]),
        ("recovering", Reading, 59, none, [200, 503, 503, 503]),
        ("hung recovery", Reading, 60, none, [503, 503, 503, 503]),
        ("replaying", Replaying, 0, alone, [200, 503, 503, 503]),
        ("hung replay", Replaying, 30, alone, [503, 503, 503, 503]),
    ] {
        let facts = CheckInputs { phase, stall_time: Duration::from_secs(silence_s), condition };
        assert_eq!(codes(&facts), expected, "{state}");
    }
}

#[test]
fn checks_can_be_excluded_or_run_individually() {
    let condition =
        NodeCondition { local_read_ok: true, has_leader: true, ..NodeCondition::default() };
    let facts = CheckInputs { phase: Phase::Running, stall_time: Duration::ZERO, condition };
    let code = |only, query| probe::readyz(&facts, only, Query(query)).status().as_u16();
    assert_eq!(code(None, ""), 503);
    assert_eq!(code(None, "exclude=linearizable_read"), 200);
    assert_eq!(code(None, "exclude=started&exclude=linearizable_read&exclude=nothing"), 200);
    assert_eq!(code(Some("serializable_read"), "verbose"), 200);
    assert_eq!(code(Some("linearizable_read"), ""), 503);
    assert_eq!(code(Some("nothing"), ""), 404);
    let health = |query| probe::health(&facts, Query(query)).status().as_u16();
    assert_eq!((health(""), health("serializable=true")), (503, 200));
}

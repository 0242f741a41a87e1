//! Tests the evaluation of hung disks. The leader is n1.

use super::states::{check, healthy};
use crate::health::{ClusterState, evaluate};

fn waiting(all: u64, ids: &[u64], ms: u64) -> ClusterState {
    ids.iter().fold(healthy(all), |state, &id| state.with(id, |it| it.disk_wait_ms = Some(ms)))
}

fn hung(all: u64, ids: &[u64]) -> ClusterState {
    waiting(all, ids, 12_000)
}

#[test]
fn a_hung_disk_is_reported_and_provides_no_fault_tolerance() {
    check(
        &hung(3, &[3]),
        "Succeed 4\nWarning disk_hung: n3's disk has been hung for 12 s: writes succeed\n  > \
         quicraft status --watch (anywhere)\nNotice no_reserve: no fault tolerance: one more voter \
         failure blocks writes",
    );
    let first = evaluate(&hung(1, &[1])).findings.remove(0);
    assert_eq!(first.text, "n1's disk has been hung for 12 s: writes are blocked");
}

#[test]
fn writes_are_stalled_only_if_an_available_quorum_does_not_persist_them() {
    let uncommitted = || healthy(3).with(1, |it| it.uncommitted_ms = Some(12_000));
    for (name, state, expected) in [
        ("slow disks", waiting(3, &[1, 2, 3], 4900), (false, 0)),
        ("the leader", hung(3, &[1]), (false, 4)),
        ("two of five", hung(5, &[1, 4]), (false, 4)),
        ("one, during an election", hung(3, &[1]).leaderless(), (false, 3)),
        ("the only member", hung(1, &[1]), (true, 3)),
        ("both followers", hung(3, &[2, 3]), (true, 3)),
        ("all", hung(3, &[1, 2, 3]), (true, 3)),
        ("one, and another is down", hung(3, &[2]).dies(3), (true, 3)),
        ("older members, which do not report their disks", uncommitted(), (true, 3)),
        ("a full disk", uncommitted().with(2, |it| it.status.is_disk_full = true), (false, 3)),
    ] {
        let evaluation = evaluate(&state);
        assert_eq!((evaluation.are_writes_stalled, evaluation.code()), expected, "{name}");
    }
}

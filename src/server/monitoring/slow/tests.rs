//! Tests of slow-request classification, without a node.

use super::super::stages::Confirmation;
use super::*;

const MS: u64 = 1_000_000;

/// The cause for a write whose stages end at these times in milliseconds, given the member that
/// completed the quorum and its fsync time. The local node is 1.
fn cause([proposed, appended, committed, written]: [u64; 4], by: u64, disk_ms: u64) -> Cause {
    let stages = Stages {
        arrived_ns: 1000 * MS,
        proposed_ns: (1000 + proposed) * MS,
        appended_ns: (1000 + appended) * MS,
        committed_ns: (1000 + committed) * MS,
        decisive: Some(Confirmation { by: NodeId(by), disk_ns: disk_ms * MS }),
        written_ns: (1000 + written) * MS,
        ..Stages::default()
    };
    StageTimes::of(&stages, NodeId(1)).cause()
}

#[test]
fn the_longest_stage_is_the_cause() {
    for (stages, by, disk_ms, expected) in [
        ([200, 201, 203, 204], 2, 1, Cause::Queue),
        ([1, 300, 302, 304], 2, 1, Cause::Cpu),
        ([1, 2, 4, 300], 2, 1, Cause::Cpu),
        ([1, 2, 400, 402], 2, 398, Cause::Disk),
        ([1, 2, 400, 402], 2, 500, Cause::Disk),
        ([1, 2, 400, 402], 2, 3, Cause::Network),
        ([1, 2, 400, 402], 1, 398, Cause::Disk),
        // The local fsync finished quickly, but the next event-loop iteration started late.
        ([1, 2, 400, 402], 1, 3, Cause::Cpu),
    ] {
        assert_eq!(cause(stages, by, disk_ms), expected, "{stages:?}, {by}: {disk_ms} ms");
    }
}

#[test]
fn suppressed_requests_are_counted() {
    let mut lines = LineLimiter::default();
    let taken: Vec<_> = (0..2 * LINES_MAX).map(|_| lines.take(300 * MS, 3)).collect();
    assert_eq!(taken.iter().filter(|also| **also == Some(0)).count() as u32, LINES_MAX);
    assert_eq!(lines.take(2000 * MS, 3), Some(3 * u64::from(LINES_MAX)));
    assert_eq!(lines.take(2000 * MS, 3), Some(0));
}

#[test]
fn long_keys_are_truncated() {
    let key = |bytes: &[u8]| {
        key(&Command::WriteOnce {
            id: 1,
            since_index: 1,
            op: Op::Put { key: bytes, value: b"secret" },
        })
    };
    assert_eq!(key(b"k").as_deref(), Some("k"));
    assert_eq!(key(&[b'x'; 65]).unwrap(), "x".repeat(64) + "…");
}

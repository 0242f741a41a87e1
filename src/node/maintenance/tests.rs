//! The planner's decisions, without a node.

use super::*;
use crate::node::{MemoryLimits, Retention};
use crate::proto::client::Refusal;
use crate::proto::level::Levels;
use crate::proto::size::PlainBytes;
use crate::raft::Term;
use crate::store::snapshot::{KeyFileBytes, Remainder};
use crate::wal::FreeBytes;

const MIB: u64 = 1 << 20;

/// A store of 400 MiB, of which 100 MiB are in memory, shortly after its snapshot.
fn settled() -> (Maintenance, Usage) {
    let settings = Settings {
        name: String::new(),
        cluster: String::new(),
        configured: Default::default(),
        seeds: Default::default(),
        value_bytes_max: 1 << 20,
        txn_operations_max: 128,
        slice_keys: crate::batch_size::COMMAND_SLICE_KEYS.get(),
        store_bytes_max: 1000 * MIB,
        quota_bytes: None,
        memory: MemoryLimits::default(),
        snapshot_log_bytes: 256 * MIB,
        replay_bytes: Some(32 * MIB),
        snapshot_copies: None,
        retention: Retention { revisions: 1000, age_ms: 1000, interval_ms: 0 },
        levels: Levels::OWN,
    };
    let store = Measures {
        bytes: 400 * MIB,
        memory: 100 * MIB,
        mutable: 10 * MIB,
        capacity: u64::MAX,
        shards: 1,
        revision: Revision(100),
        shares_files: true,
        ..Measures::default()
    };
    let usage = Usage {
        store,
        store_bytes_max: settings.store_bytes_max,
        exempt_bytes: 300 * MIB,
        applied: Index(100),
        log_base: Index(50),
        ..Usage::default()
    };
    let newest = Some(SnapshotAt { index: Index(90), term: Term(1) });
    (Maintenance::new(settings, disk(100_000 * MIB), newest, 0, &store), usage)
}

fn disk(free_bytes: u64) -> DiskUsage {
    let free = FreeBytes { for_data: free_bytes, for_snapshot: free_bytes, segment: MIB };
    let key_files = KeyFileBytes { originals: 0, copies: 0 };
    DiskUsage::new(free, 400 * MIB, Remainder { older_bytes: 0, is_pinned: false, key_files })
}

fn compact_history(usage: &mut Usage, garbage: u64) {
    let store = &mut usage.store;
    (store.oldest, store.is_worth_compacting) = (store.revision, true);
    (store.estimated_garbage, store.cheap_superseded, store.superseded) =
        (garbage, garbage, garbage);
}

type Change = fn(&mut Maintenance, &mut Usage);

/// The reason for the round after a change, and whether the round ends with a snapshot.
const ROWS: &[(Option<Reason>, bool, Change)] = &[
    (None, false, |_, _| ()),
    (None, false, |_, usage| compact_history(usage, 30 * MIB)),
    (Some(Reason::Garbage), false, |planner, usage| {
        planner.disk = disk(40 * MIB);
        compact_history(usage, 30 * MIB);
    }),
    (Some(Reason::Garbage), true, |planner, usage| planner.defragment(usage)),
    (Some(Reason::Garbage), false, |_, usage| compact_history(usage, 100 * MIB)),
    (Some(Reason::Tombstones), false, |planner, usage| {
        compact_history(usage, MIB);
        usage.store.nodes = 10_000;
        planner.advance(3000);
    }),
    (Some(Reason::Idle), true, |planner, usage| {
        usage.store.changes = 40_000;
        planner.advance(300);
    }),
    (Some(Reason::Resharding), false, |_, usage| usage.store.needs_resharding = true),
    (None, false, |_, usage| {
        (usage.store.needs_resharding, usage.is_between_slices) = (true, true)
    }),
    (Some(Reason::Memory), false, |_, usage| {
        usage.store_bytes_max = 110 * MIB;
        compact_history(usage, 30 * MIB);
    }),
    (Some(Reason::LongLog), true, |_, usage| usage.applied = Index(9 << 20)),
    (Some(Reason::Requested), true, |_, usage| usage.is_snapshot_requested = true),
    (Some(Reason::Retry), true, |planner, _| planner.on_corruption()),
    (None, false, |planner, usage| planner.on_checkpoint_failed(usage)),
    (Some(Reason::Retry), true, |planner, usage| {
        planner.on_checkpoint_failed(usage);
        planner.advance(100);
    }),
    (Some(Reason::DiskSpace), true, |_, usage| {
        (usage.store.bytes, usage.exempt_bytes) = (100 * MIB, 0)
    }),
    (Some(Reason::SecondCopy), true, |_, usage| usage.is_sole_voter = true),
    (None, false, |planner, _| planner.on_activity(30 << 20)),
    (Some(Reason::Idle), true, |planner, _| {
        planner.on_activity(30 << 20);
        planner.advance(300);
    }),
    (Some(Reason::Eviction), true, |_, usage| usage.store.unevicted = 250 * MIB),
    (Some(Reason::Replay), true, |planner, _| planner.on_activity(32 << 20)),
    (Some(Reason::Replay), true, |_, usage| usage.store.changes = 140_000),
];

#[test]
fn writes_are_admitted_in_proportion_to_the_progress_of_a_snapshot() {
    let (mut planner, mut usage) = settled();
    (usage.is_leader, usage.is_snapshot_requested) = (true, true);
    planner.poll(&usage);
    planner.start_checkpoint(&usage);
    let admitted_mib = |planner: &Maintenance| {
        let pending = |mib| Growth { store_bytes: mib * MIB, ..Growth::default() };
        (0..).find(|mib| planner.must_delay(&usage, pending(*mib), 1))
    };
    assert_eq!(admitted_mib(&planner), Some(75));
    planner.on_progress(30 * MIB);
    assert_eq!(admitted_mib(&planner), Some(85));
}

#[test]
fn a_full_store_expects_space_until_its_round_has_ended() {
    let (mut planner, mut usage) = settled();
    (usage.store_bytes_max, usage.store.shards) = (90 * MIB, 2);
    compact_history(&mut usage, 30 * MIB);
    assert_eq!(planner.poll(&usage).map(|it| it.1), Some(Reason::Memory));
    planner.on_compaction_started(0, u64::MAX);
    planner.on_compacted(CopyReport::default(), Some(0));
    assert!(planner.will_free_space(&usage));
    planner.end_compactions();
    assert!(!planner.will_free_space(&usage));
}

#[test]
fn a_full_disk_gives_up_the_log_before_an_intact_snapshot() {
    let (mut planner, mut usage) = settled();
    (planner.older, usage.newest_frees_wal) = (Index(70), true);
    assert_eq!(planner.poll_purge(&usage), Some(Index(70)));
    planner.disk = disk(0);
    planner.update_disk_space(&usage);
    assert_eq!(planner.poll_purge(&usage), Some(Index(90)));
    planner.on_corruption();
    assert_eq!(planner.poll_purge(&usage), None);
}

#[test]
fn a_loaded_store_is_not_reported_full_before_its_compacted_values_are_counted() {
    let (mut planner, mut usage) = settled();
    usage.quota = Some(PlainBytes(390 * MIB));
    assert!(planner.is_known_full(&usage));
    compact_history(&mut usage, 30 * MIB);
    planner.poll(&usage);
    planner.on_compaction_started(0, u64::MAX);
    assert!(!planner.is_known_full(&usage));
    usage.store.compactions = 1;
    assert!(planner.is_known_full(&usage));
}

#[test]
fn active_readers_lose_their_files_only_when_writes_lack_disk_space() {
    let (mut planner, mut usage) = settled();
    usage.store.retired_files = 1_000_000 * MIB;
    let steps = [
        (100_000 * MIB, 49, ReaderEviction::None),
        (100_000 * MIB, 1, ReaderEviction::Stalled),
        (100_000 * MIB, 10_000, ReaderEviction::Stalled),
        (0, 199, ReaderEviction::Stalled),
        (0, 1, ReaderEviction::All),
    ];
    for (free_bytes, ticks, expected) in steps {
        planner.disk = disk(free_bytes);
        planner.update_disk_space(&usage);
        planner.count_pinned_ticks(&usage, ticks, 0, false);
        assert_eq!(planner.reader_eviction(), expected, "{free_bytes} bytes, {ticks} ticks");
    }
}

#[test]
fn each_state_has_its_reason() {
    for (row, &(reason, has_snapshot, change)) in ROWS.iter().enumerate() {
        let (mut planner, mut usage) = settled();
        change(&mut planner, &mut usage);
        planner.update_disk_space(&usage);
        assert_eq!(planner.poll(&usage).map(|it| it.1), reason, "row {row}");
        planner.end_compactions();
        let last = planner.poll(&usage).map(|it| it.0);
        assert_eq!(last, has_snapshot.then_some(Job::Snapshot), "row {row}");
    }
}

#[test]
fn the_log_for_a_snapshot_receiver_is_released_before_the_disk_counts_as_full() {
    let (mut planner, mut usage) = settled();
    (usage.newest_frees_wal, usage.store.reclaim_step) = (true, 8 * MIB);
    planner.disk = disk(MIB);
    planner.update_disk_space(&usage);
    let bytes = |planner: &Maintenance, claimant| planner.retention_bound(&usage, claimant).1;
    assert_eq!(bytes(&planner, Claimant::SnapshotReceiver), 8 * MIB);
    while bytes(&planner, Claimant::SnapshotReceiver) > 0 {
        planner.advance(10);
        planner.update_disk_space(&usage);
        assert_eq!(planner.disk.headroom.bytes(), THROTTLED);
    }
    assert_eq!(bytes(&planner, Claimant::Follower), 8 * MIB);
}

#[test]
fn a_disk_is_not_full_before_released_space_has_been_measured() {
    for (is_purge, is_pinned) in [(true, false), (false, true)] {
        let (mut planner, mut usage) = settled();
        (planner.disk, usage.store.reclaim_step) = (disk(MIB), 8 * MIB);
        (usage.newest_frees_wal, planner.disk.files.is_pinned) = (is_purge, is_pinned);
        planner.update_disk_space(&usage);
        (usage.newest_frees_wal, planner.disk.files.is_pinned) = (false, false);
        for (ticks, headroom) in [(0, THROTTLED), (100, THROTTLED), (100, 0)] {
            planner.advance(ticks);
            planner.update_disk_space(&usage);
            assert_eq!(planner.disk.headroom.bytes(), headroom, "pinned: {is_pinned}");
        }
    }
}

#[test]
fn an_installed_snapshot_does_not_prolong_the_wait_for_released_space() {
    let (mut planner, mut usage) = settled();
    planner.advance(10_000);
    (planner.disk, usage.store.reclaim_step) = (disk(MIB), 8 * MIB);
    planner.update_disk_space(&Usage { newest_frees_wal: true, ..usage });
    assert_eq!(planner.disk.headroom.bytes(), THROTTLED);
    planner.on_installed(&usage, SnapshotAt { index: usage.applied, term: Term(1) });
    planner.reclaim.has_unused_files = false;
    planner.advance(200);
    planner.update_disk_space(&usage);
    assert_eq!(planner.disk.headroom.bytes(), 0);
}

#[test]
fn a_write_that_fits_in_the_store_waits_for_the_memory_that_readers_hold() {
    let (mut planner, mut usage) = settled();
    for (retired, expected) in [(500 * MIB, Ok(())), (1000 * MIB, Err(Refusal::BUSY))] {
        usage.store.retired = retired;
        assert_eq!(planner.check_memory(&usage, Growth::default(), 100, 0), expected);
    }
}

//! Clusters whose members have different store limits and disk sizes.

#![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

use quicraft::node::{RequestBody, Stats};
use quicraft::proto::client::{Manage, Refusal};
use quicraft::proto::command::{Command, Op};
use quicraft::proto::compression::{CompressedValue, Compression};
use quicraft::proto::level::Levels;
use quicraft::proto::txn::{NewLease, NewValue, Step, Txn};
use quicraft::raft::NodeId;

use crate::cluster::Cluster;
use crate::responses::Response;

const SMALL: u64 = 1 << 20;
/// The default `store_max` of a node with the least memory.
const AUTO: u64 = 8 << 20;
const VALUE: &[u8] = &[7; 16 << 10];

/// A cluster of three nodes that exchange their resource reports.
struct Members {
    cluster: Cluster,
    leader: usize,
    followers: [usize; 2],
    writes: u64,
    keys: u64,
}

impl Members {
    fn new() -> Members {
        let mut cluster = Cluster::with_snapshots_every(3, 64 << 10);
        let leader = cluster.elect();
        Members { cluster, leader, followers: [1, 2].map(|n| (leader + n) % 3), writes: 0, keys: 0 }
    }

    /// A cluster whose value caches alone exceed [`AUTO`].
    fn with_large_caches() -> Members {
        let mut cluster = Cluster::with_limits(3, 4 << 20, 8 * AUTO);
        cluster.store.cache_bytes = 2 * AUTO;
        for node in 0..3 {
            cluster.crash(node);
            cluster.start(node);
        }
        let leader = cluster.elect();
        cluster.connect_to(leader);
        Members { cluster, leader, followers: [1, 2].map(|n| (leader + n) % 3), writes: 0, keys: 0 }
    }

    /// Restarts a node with a `store_max` of [`AUTO`].
    fn shrink_memory(&mut self, node: usize, cache_bytes: u64) {
        self.cluster.crash(node);
        self.cluster.smaller_stores.insert(node, AUTO);
        self.cluster.store.cache_bytes = cache_bytes;
        self.cluster.start(node);
        self.connect();
    }

    /// Announces the running nodes to each other, as their connections would.
    fn connect(&mut self) {
        let cells = &mut self.cluster.cells;
        let running: Vec<usize> = (0..3).filter(|&node| cells[node].running.is_some()).collect();
        for &to in &running {
            let others = running.iter().filter(|&&from| from != to);
            let levels = others.map(|&from| (NodeId(from as u64 + 1), Levels::OWN.highest));
            cells[to].input.levels.extend(levels);
        }
        self.pass(60);
    }

    fn shrink_store(&mut self, node: usize) {
        self.cluster.crash(node);
        self.cluster.smaller_stores.insert(node, SMALL);
        self.cluster.start(node);
    }

    fn shrink_disk(&mut self, node: usize) {
        let disk = &self.cluster.cells[node].disk;
        disk.set_capacity(Some(disk.used_bytes() + 2 * SMALL));
    }

    /// Lets another program take all free space on a node's disk.
    fn fill_disk(&mut self, node: usize) {
        self.cluster.cells[node].disk.set_capacity(Some(0));
        self.pass(60);
        assert!(self.stats(node).is_disk_full);
    }

    /// Advances the clocks by this many ticks, and lets the sync threads do their idle work.
    fn pass(&mut self, ticks: u64) {
        for _ in 0..ticks {
            for cell in &mut self.cluster.cells {
                let idle = cell.running.as_mut().and_then(|(_, writer)| writer.idle().unwrap());
                cell.input.persisted.extend(idle);
            }
            self.cluster.now_ms += 10;
            self.cluster.run(1);
        }
    }

    fn send(&mut self, op: Op<'_>) -> u64 {
        self.writes += 1;
        let command = Command::WriteOnce { id: self.writes, since_index: u64::MAX >> 1, op };
        self.cluster.send_write(self.leader, &command)
    }

    fn put(&mut self) -> Response {
        let request = self.send(Op::Put { key: b"new", value: VALUE });
        self.cluster.wait(self.leader, request)
    }

    /// Puts bursts of 32 keys. Returns whether a put was rejected before `keys` were sent.
    fn fill(&mut self, keys: u64) -> bool {
        while self.keys < keys {
            let names: Vec<String> = (self.keys..self.keys + 32).map(|n| n.to_string()).collect();
            self.keys += 32;
            let put = |name: &String| self.send(Op::Put { key: name.as_bytes(), value: VALUE });
            let requests: Vec<u64> = names.iter().map(put).collect();
            let wait = |request| self.cluster.wait(self.leader, request);
            let responses: Vec<Response> = requests.into_iter().map(wait).collect();
            if responses.contains(&Response::Refused(Refusal::NoSpace)) {
                return true;
            }
            let is_busy = responses.contains(&Response::Refused(Refusal::BUSY));
            self.pass(if is_busy { 20 } else { 1 });
        }
        false
    }

    /// Deletes all keys and their history, and waits until a put succeeds.
    fn empty(&mut self) {
        let keys = 0..self.keys;
        let delete = |key: u64| self.send(Op::Delete { key: key.to_string().as_bytes() });
        let mut requests: Vec<u64> = keys.map(delete).collect();
        self.pass(5);
        let revision = self.cluster.status(self.leader).revision;
        requests.push(self.send(Op::Compact { revision }));
        for request in requests {
            let response = self.cluster.wait(self.leader, request);
            assert!(matches!(response, Response::Outcome(_)), "{response:?}");
        }
        let is_accepted = |_| {
            self.pass(50);
            let request = self.send(Op::Put { key: b"again", value: VALUE });
            matches!(self.cluster.wait(self.leader, request), Response::Outcome(_))
        };
        assert!((0..100).any(is_accepted), "puts do not resume");
    }

    fn stats(&self, node: usize) -> Stats {
        self.cluster.cells[node].running.as_ref().unwrap().0.stats()
    }

    fn assert_within_limit(&self, node: usize) {
        let bytes = self.cluster.status(node).store_bytes;
        assert!(bytes <= SMALL + SMALL / 8, "{bytes} bytes");
    }
}

#[test]
fn the_smallest_voter_limits_the_store_even_while_it_is_down() {
    for is_down in [false, true] {
        let mut members = Members::new();
        let small = members.followers[0];
        members.shrink_store(small);
        members.connect();
        if is_down {
            members.cluster.crash(small);
            members.pass(200);
        }
        assert!(members.fill(1000));
        members.assert_within_limit(members.leader);
        let stats = members.stats(members.leader);
        assert_eq!((stats.is_store_full, stats.store_limited_by), (true, Some(small as u64 + 1)));
        members.empty();
    }
}

#[test]
fn a_voter_that_returns_too_small_catches_up_only_after_the_data_has_shrunk() {
    let mut members = Members::new();
    let small = members.followers[0];
    members.connect();
    members.cluster.crash(small);
    assert!(!members.fill(192));
    members.shrink_store(small);
    members.connect();
    members.assert_within_limit(small);
    assert!(members.stats(small).store_bytes_needed.is_some_and(|bytes| bytes > 2 * SMALL));
    members.empty();
    members.pass(100);
    members.cluster.expect_equal_states();
    members.assert_within_limit(small);
    assert_eq!(members.stats(small).store_bytes_needed, None);
}

#[test]
fn a_small_voter_is_limited_by_its_keys_and_not_by_the_cache_of_the_leader() {
    let mut members = Members::with_large_caches();
    let small = members.followers[0];
    members.cluster.crash(small);
    assert!(!members.fill(640));
    members.shrink_memory(small, AUTO / 4);
    assert_eq!(members.stats(small).store_bytes_needed, None);
    assert!(!members.fill(672));
    members.cluster.expect_equal_states();

    // The member is down, so only the leader's estimate protects it.
    members.cluster.crash(small);
    let key_bytes = (0..AUTO).step_by(32 * 4000).find(|burst| {
        let put = |n| {
            let key = format!("{:<4000}", burst + n);
            members.send(Op::Put { key: key.as_bytes(), value: b"" })
        };
        let last = (0..32).map(put).max().unwrap();
        members.cluster.wait(members.leader, last) == Response::Refused(Refusal::NoSpace)
    });
    assert!((AUTO / 2..AUTO / 5 * 4).contains(&key_bytes.unwrap()), "{key_bytes:?}");
}

#[test]
fn a_small_voter_that_caches_all_values_limits_them() {
    let mut members = Members::with_large_caches();
    let small = members.followers[0];
    members.shrink_memory(small, u64::MAX);
    assert!(members.fill(640));
    assert!(members.cluster.status(small).store_bytes <= AUTO + AUTO / 8);
    members.empty();
}

#[test]
fn the_reported_cache_of_a_small_voter_applies_while_it_is_down() {
    let mut members = Members::with_large_caches();
    let small = members.followers[0];
    members.shrink_memory(small, AUTO);
    members.cluster.crash(small);
    assert!(members.fill(640));
}

#[test]
fn deletes_commit_even_if_the_quorum_needs_a_voter_that_is_too_small() {
    let mut members = Members::new();
    let [small, other] = members.followers;
    members.connect();
    members.cluster.crash(small);
    assert!(!members.fill(192));
    members.shrink_store(small);
    members.connect();
    members.cluster.crash(other);
    members.pass(200);
    members.empty();
}

#[test]
fn one_full_disk_of_three_does_not_limit_the_cluster() {
    let mut members = Members::new();
    members.shrink_disk(members.followers[0]);
    members.connect();
    assert!(!members.fill(256));
    assert!(members.stats(members.followers[0]).is_disk_full);
}

#[test]
fn new_data_is_rejected_while_deletes_still_fit_on_a_quorum() {
    for is_other_down in [false, true] {
        let mut members = Members::new();
        let [small, other] = members.followers;
        members.shrink_disk(small);
        members.connect();
        if is_other_down {
            members.cluster.crash(other);
        } else {
            members.shrink_disk(other);
        }
        members.pass(200);
        assert!(members.fill(10_000));
        let limiting = members.stats(members.leader).disks_limited_by.unwrap() as usize - 1;
        assert!(members.stats(limiting).is_disk_full);
        members.empty();
    }
}

#[test]
fn the_leader_reports_a_full_disk_that_a_hung_member_cannot_replace() {
    let mut members = Members::new();
    let [full, hung] = members.followers;
    members.followers.into_iter().for_each(|node| members.shrink_disk(node));
    members.connect();
    members.cluster.hang_disk(hung);
    assert!(members.fill(10_000));
    assert!(!members.stats(hung).is_disk_full);
    assert_eq!(members.stats(members.leader).disks_limited_by, Some(full as u64 + 1));
}

#[test]
fn a_new_leader_responds_busy_until_the_voter_with_space_has_responded() {
    let mut members = Members::new();
    let (full, [successor, late]) = (members.leader, members.followers);
    members.connect();
    members.cluster.isolate(late);
    members.fill_disk(full);
    assert_eq!(members.cluster.elect(), successor);
    members.leader = successor;
    members.pass(1);
    assert_eq!(members.put(), Response::Refused(Refusal::BUSY));
    members.cluster.heal();
    members.pass(20);
    assert!(matches!(members.put(), Response::Outcome(_)));
}

#[test]
fn writes_are_throttled_and_then_rejected_if_one_voter_is_full_and_one_is_unreachable() {
    let mut members = Members::new();
    let [full, silent] = members.followers;
    members.connect();
    members.fill_disk(full);
    members.cluster.isolate(silent);
    for (ticks, expected) in [(50, Refusal::BUSY), (150, Refusal::NoSpace)] {
        members.pass(ticks);
        assert_eq!(members.put(), Response::Refused(expected));
    }
}

#[test]
fn members_that_report_nothing_impose_no_limit() {
    let mut members = Members::new();
    members.shrink_store(members.followers[0]);
    assert!(!members.fill(128));
    members.cluster.expect_equal_states();
}

#[test]
fn leadership_is_not_transferred_to_a_full_disk() {
    for position in 0..2 {
        let mut members = Members::new();
        members.connect();
        members.fill_disk(members.followers[position]);
        let Members { mut cluster, leader, followers, .. } = members;
        let manage = Manage::Transfer { to: followers[position] as u64 + 1 };
        let request = cluster.send(leader, RequestBody::Manage { manage, client: None });
        let response = format!("{:?}", cluster.wait(leader, request));
        assert!(response.contains("is full: free disk space"), "{response}");
        let term = cluster.status(leader).term;
        cluster.cells[leader].input.transfer = true;
        assert_eq!(cluster.elect(), followers[1 - position]);
        assert_eq!(cluster.status(leader).term, term + 1);
    }
}

#[test]
fn a_full_disk_that_wins_an_election_transfers_leadership_again_without_a_delay() {
    let mut members = Members::new();
    let full = members.leader;
    members.connect();
    members.pass(50);
    members.fill_disk(full);
    let cluster = &mut members.cluster;
    let successor = cluster.elect();
    let third = 3 - full - successor;
    cluster.crash(successor);
    for (node, ticks) in [(third, 10), (full, 20)] {
        cluster.cells[node].input.ticks = ticks;
        cluster.turns();
    }
    assert_eq!(cluster.elect(), full);
    cluster.start(successor);
    members.connect();
    assert_ne!(members.cluster.elect(), full);
}

#[test]
fn a_full_leader_whose_transfer_has_failed_responds_busy_while_a_quorum_has_space() {
    for has_quorum_space in [true, false] {
        let mut members = Members::new();
        let (full, [transferee, third]) = (members.leader, members.followers);
        members.connect();
        members.pass(50);
        if !has_quorum_space {
            members.fill_disk(third);
        }
        // The transferee is partitioned just before it would be told to campaign.
        members.cluster.isolate(transferee);
        let cell = &mut members.cluster.cells[full];
        cell.disk.set_capacity(Some(0));
        cell.input.persisted.extend(cell.running.as_mut().unwrap().1.idle().unwrap());
        members.pass(15);
        members.cluster.heal();
        members.pass(5);
        assert!(members.stats(full).is_disk_full);
        assert_eq!(members.cluster.elect(), full);

        let expected = if has_quorum_space { Refusal::BUSY } else { Refusal::NoSpace };
        assert_eq!(members.put(), Response::Refused(expected));
        members.pass(300);
        members.leader = members.cluster.elect();
        assert_ne!(members.leader, full);
        assert_eq!(matches!(members.put(), Response::Outcome(_)), has_quorum_space);
    }
}

#[test]
fn a_new_leader_stays_within_its_limit_when_its_backlog_copies_values() {
    let mut members = Members::new();
    (0..3).for_each(|node| members.shrink_store(node));
    let old = members.cluster.elect();
    members.leader = old;
    members.send(Op::Put { key: b"large", value: VALUE });
    members.pass(5);
    let send_appends = |members: &mut Members| {
        for _ in 0..50 {
            members.send(Op::Append { key: b"large", value: b"x" });
        }
        members.cluster.turn(members.leader);
    };
    send_appends(&mut members);
    members.cluster.crash(old);
    // Stop at the turn in which a node wins the election, before it has committed anything.
    let mut nodes = (0..3).filter(|&node| node != old).cycle().take(1000).enumerate();
    let winner = nodes.find(|&(step, node)| {
        members.cluster.cells[node].input.ticks = u32::from(step % 8 < 2);
        members.cluster.turn(node);
        members.cluster.status(node).leader == Some(node as u64 + 1)
    });
    members.leader = winner.unwrap().1;
    send_appends(&mut members);
    members.pass(5);
    let peak = members.cluster.store_bytes_peak;
    assert!((SMALL / 2..SMALL + SMALL / 8).contains(&peak), "{peak} bytes");
}

#[test]
fn the_quota_counts_the_plain_size_of_a_transaction() {
    let mut members = Members::new();
    members.cluster.quota_bytes = Some(SMALL);
    (0..3).for_each(|node| members.shrink_store(node));
    members.leader = members.cluster.elect();
    members.cluster.connect_to(members.leader);
    members.send(Op::AddDictionary { number: 0, content: VALUE });
    members.pass(5);
    let plain = &[7; 32 << 10];
    let frame = &zstd::bulk::compress(plain, 1).unwrap();
    let compression = Compression { dictionary: 0, plain_bytes: plain.len() as u32 };
    let compressed = NewValue::Compressed(CompressedValue { compression, frame });
    let keys: Vec<u8> = (0..100).collect();
    let mut transact = |keys: &[u8], value| {
        let put = |key| Step::Put { key, value, lease: NewLease::None, previous: false };
        let request = members.send(Op::Transact(Txn { steps: keys.chunks(1).map(put).collect() }));
        members.cluster.wait(members.leader, request)
    };
    for value in [NewValue::Set(plain), compressed] {
        assert_eq!(transact(&keys, value), Response::Refused(Refusal::NoSpace));
    }
    assert!(matches!(transact(&keys[..20], compressed), Response::Outcome(_)));
}

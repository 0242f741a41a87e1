//! Elections and leadership on slow disks. A vote takes two fsyncs, as in the WAL.

use std::collections::BTreeMap;

use harness::rng::Rng;
use quicraft::raft::{Body, Config, Event, NodeId, Raft, Restriction, RoleKind, Term};

use crate::cluster::Cluster;
use crate::script::config;

const ELECTION_TICKS: u32 = 30;

/// A cluster whose disks complete their writes after a random number of ticks.
struct SlowCluster {
    cluster: Cluster,
    /// The range of each node's fsync time.
    sync_ticks: Vec<(u64, u64)>,
    /// For each node with an fsync in progress, the ticks left and the number of writes it covers.
    syncing: BTreeMap<NodeId, (u64, usize)>,
    rng: Rng,
}

impl SlowCluster {
    fn new(sync_ticks: &[(u64, u64)], seed: u64) -> SlowCluster {
        let config = Config { election_ticks: ELECTION_TICKS, heartbeat_ticks: 5, ..config() };
        let mut cluster = Cluster::new(config, sync_ticks.len() as u64);
        cluster.nodes.values_mut().for_each(|node| node.is_manual = true);
        let sync_ticks = sync_ticks.to_vec();
        SlowCluster { cluster, sync_ticks, syncing: BTreeMap::new(), rng: Rng::new(seed) }
    }

    fn tick(&mut self) {
        for id in self.cluster.nodes.keys().copied().collect::<Vec<_>>() {
            self.cluster.step(id, Event::Tick);
            let node = self.cluster.node(id);
            if node.has_pending() && !self.syncing.contains_key(&id) {
                let (least, most) = self.sync_ticks[id.0 as usize - 1];
                let is_vote = node.log.hard != node.disk.hard;
                let syncs = (0..=u8::from(is_vote)).map(|_| self.rng.between(least, most));
                self.syncing.insert(id, (syncs.sum(), node.pending_writes()));
            }
            match self.syncing.remove(&id) {
                Some((0, writes)) => self.cluster.persist(id, writes),
                Some((left, writes)) => drop(self.syncing.insert(id, (left - 1, writes))),
                None => {}
            }
            self.cluster.stabilize();
        }
        self.cluster.take_trace();
    }

    fn leader(&self) -> Option<&Raft> {
        let all = self.cluster.nodes.values().map(|node| &node.raft);
        all.filter(|raft| raft.role() == RoleKind::Leader).max_by_key(|it| it.hard_state().term)
    }

    /// Runs until a leader has committed an entry of its term. Returns it, and the ticks taken.
    fn elect(&mut self) -> (NodeId, u64) {
        for ticks in 0..100_000 {
            let has_committed = |it: &&Raft| it.hard_state().commit_index == it.last_index();
            if let Some(leader) = self.leader().filter(has_committed) {
                return (leader.id(), ticks);
            }
            self.tick();
        }
        panic!("no leader with fsyncs of {:?} ticks", self.sync_ticks);
    }

    /// Proposes an entry every 7 ticks.
    fn write_for(&mut self, ticks: u64) {
        for tick in 0..ticks {
            if let Some(leader) = self.leader().map(Raft::id).filter(|_| tick % 7 == 0) {
                self.cluster.step(leader, Event::Propose(vec![1]));
            }
            self.tick();
        }
    }

    fn term(&self) -> Term {
        self.cluster
            .nodes
            .values()
            .map(|node| node.raft.hard_state().term)
            .max()
            .unwrap_or_default()
    }

    fn set_disk(&mut self, id: NodeId, sync_ticks: (u64, u64)) {
        self.sync_ticks[id.0 as usize - 1] = sync_ticks;
    }
}

const FAST: (u64, u64) = (0, 0);

#[test]
fn slow_disks_elect_a_leader_from_a_cold_start_and_after_its_loss() {
    let (half, any, worst) = ((40, 60), (40, 300), (300, 300));
    let clusters: [&[(u64, u64)]; 7] = [
        &[half; 3],
        &[any; 3],
        &[worst; 3],
        &[any; 5],
        &[FAST, worst, worst],
        &[FAST, FAST, worst, worst, worst],
        &[FAST, half, any, worst, worst],
    ];
    for (disks, seed) in clusters.into_iter().flat_map(|it| (0..4).map(move |seed| (it, seed))) {
        let mut cluster = SlowCluster::new(disks, seed);
        let slowest = disks.iter().map(|&(_, most)| most).max().unwrap_or(0);
        for _ in 0..2 {
            let before = cluster.term();
            let (leader, ticks) = cluster.elect();
            // An election and the first commit take five fsyncs. Allow for one split vote.
            assert!(ticks <= 14 * slowest, "{disks:?}, seed {seed}: {ticks} ticks");
            assert!(cluster.term().0 <= before.0 + 2, "{disks:?}, seed {seed}");
            cluster.cluster.nodes.remove(&leader);
        }
    }
}

#[test]
fn the_term_stays_while_all_disks_are_slow() {
    for (slow, seed) in [(40, 60), (40, 300), (300, 300)].into_iter().zip(0..) {
        let mut cluster = SlowCluster::new(&[FAST; 3], seed);
        let (leader, _) = cluster.elect();
        cluster.write_for(100);
        let term = cluster.term();
        cluster.sync_ticks = vec![slow; 3];
        cluster.write_for(6000);
        assert_eq!((cluster.elect().0, cluster.term()), (leader, term), "{slow:?}");
    }
}

#[test]
fn a_leader_transfers_leadership_only_if_its_disk_stays_slower() {
    for slow in [(40, 60), (300, 300), (1 << 30, 1 << 30)] {
        let mut cluster = SlowCluster::new(&[FAST; 3], 1);
        let (leader, _) = cluster.elect();
        for _ in 0..5 {
            cluster.set_disk(leader, (200, 200));
            cluster.write_for(100);
            cluster.set_disk(leader, FAST);
            cluster.write_for(200);
        }
        let term = cluster.term();
        assert_eq!(term, Term(1), "single slow fsyncs are tolerated");
        cluster.set_disk(leader, slow);
        cluster.write_for(2000);
        assert_ne!(cluster.elect().0, leader, "{slow:?}");
        assert_eq!(cluster.term(), term.next(), "{slow:?}");
    }
}

#[test]
fn a_leader_whose_hung_disk_blocks_writes_transfers_leadership_sooner() {
    let mut cluster = SlowCluster::new(&[FAST; 3], 1);
    let (leader, _) = cluster.elect();
    cluster.set_disk(leader, (1 << 30, 1 << 30));
    for _ in 0..4 * ELECTION_TICKS {
        cluster.cluster.step(leader, Event::DiskBlocking);
        cluster.write_for(1);
    }
    assert_eq!(cluster.term(), Term(2));
}

#[test]
fn a_faster_voter_without_space_does_not_take_over() {
    let mut cluster = SlowCluster::new(&[FAST; 2], 1);
    let (leader, _) = cluster.elect();
    let full = BTreeMap::from([(NodeId(3 - leader.0), Restriction::Unfit)]);
    cluster.cluster.step(leader, Event::Restrict(full));
    cluster.set_disk(leader, (50, 50));
    cluster.write_for(2000);
    assert_eq!(cluster.term(), Term(1));
}

#[test]
fn a_requested_transfer_completes_on_slow_disks() {
    let mut cluster = SlowCluster::new(&[(100, 150); 3], 1);
    let (leader, _) = cluster.elect();
    cluster.write_for(1000);
    let (term, to) = (cluster.term(), NodeId(leader.0 % 3 + 1));
    cluster.cluster.step(leader, Event::Transfer(Some(to)));
    cluster.write_for(2000);
    assert_eq!((cluster.elect().0, cluster.term()), (to, term.next()));
}

#[test]
fn failover_is_fast_again_as_soon_as_the_disks_are() {
    let mut cluster = SlowCluster::new(&[(300, 300); 3], 1);
    let (leader, _) = cluster.elect();
    (0..1000).for_each(|_| cluster.tick());
    cluster.sync_ticks = vec![FAST; 3];
    cluster.cluster.nodes.remove(&leader);
    let (_, ticks) = cluster.elect();
    assert!(ticks <= u64::from(2 * ELECTION_TICKS) + 5, "{ticks} ticks");
}

#[test]
fn elections_without_a_winner_become_rarer() {
    let mut cluster = Cluster::new(config(), 3);
    let ticks = 200 * config().election_ticks;
    for _ in 0..ticks {
        (1..=3).for_each(|id| cluster.step(NodeId(id), Event::Tick));
        // Pre-votes succeed, but every vote is lost.
        while cluster.deliver_one(|it| !matches!(it.body, Body::VoteReply { pre: false, .. })) {}
        cluster.in_flight.clear();
    }
    // Without backoff, the first of three nodes times out after 1.25 election timeouts on average.
    let term = cluster.node(NodeId(1)).raft.hard_state().term;
    assert!((40..120).contains(&term.0), "term {term}");
}

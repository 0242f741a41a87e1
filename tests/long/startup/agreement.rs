//! An exhaustive model of the agreement between standbys, which runs the real `next_step`.
//!
//! A fenced member takes no further step in etcd, and an unfenced standby is just a stopped etcd
//! member. Every interleaving of etcd, rollbacks and the agreement is therefore equivalent to a run
//! of etcd followed by the agreement on the final logs, with outdated reports of unfenced members.
//! The model enumerates both. Commits by leftover etcd members are part of etcd's run. A kill loses
//! only what is in memory, and each step may see any subset of all earlier reports and offers.
//!
//! Modes: etcd's flags only.

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::hash::{Hash, Hasher};

use quicraft::proto::standby::{StandbyReport, StandbyStage as Stage};
use quicraft::startup::takeover::{NewCluster, Step, View, next_step};

/// A set of members, one bit each.
type Set = u8;

struct Bounds {
    members: usize,
    voters: Set,
    /// The members that a leader may promote or remove.
    changing: Set,
    terms: u8,
    entries: u8,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct Member {
    /// The term of each entry, and the voters after it. Entry 0 is the initial state.
    terms: [u8; 4],
    voters: [Set; 4],
    last: u8,
    commit: u8,
    term: u8,
    is_leader: bool,
}

type Etcd = [Member; 5];

/// The possible sources for each shape of the logs.
type Results = BTreeMap<(Vec<Vec<Set>>, bool), Set>;

/// Hashes a member in one call, because the derived hash dominates an unoptimized run.
impl Hash for Member {
    fn hash<H: Hasher>(&self, state: &mut H) {
        let Member { terms: [_, a, b, c], voters: [_, d, e, f], commit, term, .. } = *self;
        state.write(&[a, b, c, d, e, f, commit, term]);
    }
}

impl Member {
    fn position(&self) -> (u8, u8) {
        (self.terms[self.last as usize], self.last)
    }

    fn has(&self, other: &Member, index: u8) -> bool {
        self.terms[index as usize] == other.terms[index as usize]
    }

    fn voter_sets(&self) -> Vec<Set> {
        let mut sets = self.voters[self.commit as usize..=self.last as usize].to_vec();
        sets.dedup();
        sets
    }
}

fn ids(set: Set) -> impl Iterator<Item = usize> {
    (0..5).filter(move |id| set >> id & 1 == 1)
}

fn is_majority(set: Set, voters: Set) -> bool {
    2 * (set & voters).count_ones() > voters.count_ones()
}

impl Bounds {
    fn select(&self, test: impl Fn(usize) -> bool) -> Set {
        (0..self.members).filter(|&id| test(id)).map(|id| 1 << id).sum()
    }

    fn elections(&self, etcd: &Etcd, id: usize, found: &mut Vec<Etcd>) {
        let term = etcd.iter().map(|it| it.term).max().unwrap() + 1;
        let voters = etcd[id].voters[etcd[id].commit as usize];
        if term > self.terms {
            return;
        }
        let willing = voters & self.select(|it| etcd[it].position() <= etcd[id].position());
        let is_minimal = |set: &Set| set.count_ones() == voters.count_ones() / 2 + 1;
        for set in
            (0..32).filter(|set| set & !willing == 0 && set >> id & 1 == 1).filter(is_minimal)
        {
            let mut next = *etcd;
            ids(set).for_each(|it| (next[it].term, next[it].is_leader) = (term, it == id));
            found.push(next);
        }
    }

    /// Appends, replicates and commits. As in etcd, a change takes effect when it is applied.
    fn leader_steps(&self, etcd: &Etcd, id: usize, found: &mut Vec<Etcd>) {
        let leader = etcd[id];
        let mut replace = |id: usize, member: Member| {
            let mut next = *etcd;
            next[id] = member;
            found.extend((member != etcd[id]).then_some(next));
        };
        let latest = leader.voters[leader.last as usize];
        let changing = if leader.voter_sets().len() == 1 { self.changing } else { 0 };
        let proposals = ids(changing).map(|it| latest ^ 1 << it).chain([latest]);
        for voters in proposals.filter(|_| leader.last < self.entries) {
            let mut next = Member { last: leader.last + 1, ..leader };
            (next.terms[next.last as usize], next.voters[next.last as usize]) =
                (leader.term, voters);
            replace(id, next);
        }
        for to in ids(self.select(|it| it != id && etcd[it].term <= leader.term)) {
            let commit = leader.commit.max(etcd[to].commit);
            replace(to, Member { is_leader: false, commit, ..leader });
        }
        // The leader may not have applied the last change in its log, even if it is committed.
        let previous = leader.voters[..leader.last as usize].iter().rfind(|it| **it != latest);
        let applied = leader.voters[leader.commit as usize];
        for commit in leader.commit + 1..=leader.last {
            let stored =
                self.select(|it| etcd[it].term == leader.term && etcd[it].has(&leader, commit));
            let is_stored =
                previous.into_iter().chain([&applied]).any(|it| is_majority(stored, *it));
            if is_stored && leader.terms[commit as usize] == leader.term {
                replace(id, Member { commit, ..leader });
            }
        }
    }

    /// Checks that each source that the `stored` state allows has all that `members` have
    /// committed.
    fn check_sources(&self, members: &[Member], stored: &[Member], results: &mut Results) {
        // The agreement is explored once for each shape: members are renamed in Raft's order.
        let mut order: Vec<usize> = (0..self.members).collect();
        order.sort_by_key(|&id| stored[id].position());
        let rename = |set: Set| self.select(|rank| set >> order[rank] & 1 == 1);
        let sets = |id: usize| Vec::from_iter(stored[id].voter_sets().into_iter().map(rename));
        let is_by_length = order.is_sorted_by_key(|&id| stored[id].last);
        let shape = (Vec::from_iter(order.iter().map(|&id| sets(id))), is_by_length);
        let sources = *results.entry(shape).or_insert_with(|| rename(sources(stored)));
        for source in ids(sources).map(|rank| order[rank]) {
            let is_complete = members.iter().all(|it| members[source].has(it, it.commit));
            assert!(is_complete, "source {source} lacks a committed entry: {stored:?}");
        }
    }

    fn check(&self) {
        let first = [Member { voters: [self.voters, 0, 0, 0], ..Member::default() }; 5];
        let (mut seen, mut queue) = (HashSet::from([first]), vec![first]);
        let (mut logs, mut results) = (HashSet::new(), Results::new());
        while let Some(etcd) = queue.pop() {
            let members = &etcd[..self.members];
            // States that differ only in their terms and leaders have the same sources.
            if logs.insert(etcd.map(|it| Member { term: 0, is_leader: false, ..it })) {
                self.check_sources(members, members, &mut results);
            }
            // etcd writes its commit index after the entries, so a kill can leave an older one.
            // That is independent of elections, so it is explored only in the runs with one term.
            for id in ids(self.select(|id| self.terms == 1 && members[id].commit > 1)) {
                let mut stored = members.to_vec();
                stored[id].commit = 0;
                if stored[id].voter_sets().len() > 2 {
                    self.check_sources(members, &stored, &mut results);
                }
            }
            let mut found = Vec::new();
            for (id, member) in members.iter().enumerate() {
                self.elections(&etcd, id, &mut found);
                if member.is_leader {
                    self.leader_steps(&etcd, id, &mut found);
                }
            }
            queue.extend(found.into_iter().filter(|next| seen.insert(*next)));
        }
        println!("{} states of etcd, {} shapes", seen.len(), results.len());
    }
}

fn report(members: &[Member], id: usize, stage: Stage) -> StandbyReport {
    let (term, index) = members[id].position();
    let sets = members[id].voter_sets().into_iter();
    StandbyReport {
        member: id as u64,
        last_term: term.into(),
        last_index: index.into(),
        voter_sets: sets.map(|set| ids(set).map(|id| id as u64).collect()).collect(),
        stage,
        ..StandbyReport::default()
    }
}

/// Calls `visit` with each selection of at most one report per member.
fn views<'a>(
    choices: &[&'a [StandbyReport]],
    view: &mut Vec<&'a StandbyReport>,
    visit: &mut impl FnMut(&[&StandbyReport]),
) {
    let Some((reports, rest)) = choices.split_first() else { return visit(view) };
    views(rest, view, visit);
    for report in *reports {
        view.push(report);
        views(rest, view, visit);
        view.pop();
    }
}

/// A report's stage as the octal digit at the position of its member.
fn digit(report: &StandbyReport) -> usize {
    let stage = match report.stage {
        Stage::Unfenced => 1,
        Stage::Fenced => 2,
        Stage::Voted(member) => 3 + member as usize,
    };
    stage << (3 * report.member)
}

/// What the standbys have recorded.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Disks {
    stages: Vec<Stage>,
    offered: Set,
}

impl Disks {
    fn at(stage: Stage, count: usize) -> Disks {
        Disks { stages: vec![stage; count], offered: 0 }
    }

    /// The view of a member that has its data, and has not heard of a new cluster.
    fn view<'a>(
        &self,
        own: &'a StandbyReport,
        others: &'a [&'a StandbyReport],
        offers: &'a [&'a StandbyReport],
    ) -> View<'a> {
        let has_offered = self.offered >> own.member & 1 == 1;
        let cluster = NewCluster::Unknown;
        View { own, has_offered, has_data: true, others, partners: others, offers, cluster }
    }

    fn record(&mut self, id: usize, step: Step) {
        match (step, self.stages[id]) {
            (Step::Wait | Step::Start(_), _) => {}
            (Step::Offer, Stage::Fenced) => self.offered |= 1 << id,
            (Step::Enter(stage @ Stage::Fenced), Stage::Unfenced)
            | (Step::Enter(stage @ Stage::Voted(_)), Stage::Fenced) => self.stages[id] = stage,
            skipped => panic!("{skipped:?}"),
        }
    }
}

fn subsets(set: Set) -> impl Iterator<Item = Set> {
    (0..=set).filter(move |it| it & !set == 0)
}

fn offers(members: &[Member], sources: Set) -> Vec<StandbyReport> {
    ids(sources).map(|id| report(members, id, Stage::Fenced)).collect()
}

/// The step for each member, its own offer, its known offers and the digits of its reports. Most
/// views recur in later states.
type StepCache = HashMap<(usize, Set, Set), Vec<Option<Step>>>;

/// The steps that a member can take with any selection of the earlier reports and offers.
fn steps(members: &[Member], disks: &Disks, id: usize, cache: &mut StepCache) -> Vec<Step> {
    let history = |id: usize| {
        let old =
            StandbyReport { last_term: 0, last_index: 0, ..report(members, id, Stage::Unfenced) };
        let fenced = BTreeSet::from([Stage::Fenced, disks.stages[id]]).into_iter();
        Vec::from_iter(fenced.map(|stage| report(members, id, stage)).chain([old]))
    };
    let histories = Vec::from_iter((0..members.len()).filter(|it| *it != id).map(history));
    let choices = Vec::from_iter(histories.iter().map(Vec::as_slice));
    let own = report(members, id, disks.stages[id]);
    let mut found = Vec::new();
    for known in subsets(disks.offered) {
        let offers = offers(members, known);
        let offers = Vec::from_iter(&offers);
        let cached = cache.entry((id, disks.offered & 1 << id, known)).or_default();
        cached.resize(1 << (3 * members.len()), None);
        views(&choices, &mut Vec::new(), &mut |others| {
            let key = others.iter().fold(digit(&own), |key, it| key | digit(it));
            let decide = || next_step(&disks.view(&own, others, &offers));
            let step = *cached[key].get_or_insert_with(decide);
            if !found.contains(&step) {
                found.push(step);
            }
        });
    }
    found
}

/// Explores the agreement, and returns the members from whose offers a cluster can start. All
/// members start fenced, because stale reports can cause a fence at any time.
fn sources(members: &[Member]) -> Set {
    let is_stuck = (0..members.len()).any(|id| is_removed_but_needed(members, id));
    let unfenced = Disks::at(Stage::Unfenced, members.len());
    assert!(is_stuck || completes(members, unfenced), "{members:?}");
    let mut queue = vec![Disks::at(Stage::Fenced, members.len())];
    let mut seen = BTreeSet::from_iter(queue.clone());
    let mut cache = StepCache::new();
    let mut all = 0;
    while let Some(disks) = queue.pop() {
        // A member that has started takes no further step, so it could start in each later state.
        let mut sources: Set = 0;
        for id in 0..members.len() {
            for step in steps(members, &disks, id, &mut cache) {
                if let Step::Start(source) = step {
                    sources |= 1 << source;
                }
                let mut next = disks.clone();
                next.record(id, step);
                queue.extend(seen.insert(next.clone()).then_some(next));
            }
        }
        assert!(sources.count_ones() <= 1, "members start from two offers: {disks:?} {members:?}");
        ids(sources).for_each(|source| check_late_members(members, &disks, source));
        assert!(is_stuck || completes(members, disks.clone()), "deadlock: {disks:?} {members:?}");
        all |= sources;
    }
    all
}

/// Checks that each member enters the running cluster of `source`, whichever offers it has, even
/// though no standby reports its vote any more.
fn check_late_members(members: &[Member], disks: &Disks, source: usize) {
    let start = Step::Start(source as u64);
    for id in 0..members.len() {
        let own = report(members, id, disks.stages[id]);
        for known in subsets(disks.offered).map(|it| it | disks.offered & 1 << id) {
            let (cluster, expected) = if id == source {
                (NewCluster::HasBound, start)
            } else if known >> source & 1 == 1 {
                (NewCluster::Admits { source: Some(source as u64) }, start)
            } else {
                (NewCluster::Admits { source: None }, Step::Join)
            };
            let offers = offers(members, known);
            let offers = Vec::from_iter(&offers);
            let view = View { cluster, ..disks.view(&own, &[], &offers) };
            assert_eq!(next_step(&view), expected, "{view:?}");
            if id != source {
                assert_eq!(next_step(&View { has_data: false, ..view }), Step::Join, "{view:?}");
            }
        }
    }
}

/// Whether a member has applied its own removal, which another member does not know to be
/// committed.
fn is_removed_but_needed(members: &[Member], id: usize) -> bool {
    let is_in = |sets: &[Set]| sets.iter().any(|voters| voters >> id & 1 == 1);
    is_in(&members[id].voters)
        && !is_in(&members[id].voter_sets())
        && members.iter().any(|other| is_in(&other.voter_sets()))
}

/// Whether the members in `disks` start a cluster if they see each other's reports and offers.
fn completes(members: &[Member], mut disks: Disks) -> bool {
    let count = disks.stages.len();
    for id in (0..count).cycle().take(6 * count) {
        let reports = Vec::from_iter((0..count).map(|it| report(members, it, disks.stages[it])));
        let others = Vec::from_iter(reports.iter().filter(|it| it.member != id as u64));
        let offers = offers(members, disks.offered);
        match next_step(&disks.view(&reports[id], &others, &Vec::from_iter(&offers))) {
            Step::Start(_) => return true,
            step => disks.record(id, step),
        }
    }
    false
}

#[test]
fn one_source_has_all_committed_entries_despite_conflicting_logs() {
    Bounds { members: 3, voters: 0b111, changing: 0, terms: 3, entries: 2 }.check();
    Bounds { members: 5, voters: 0b11111, changing: 0, terms: 1, entries: 1 }.check();
}

#[test]
fn one_source_has_all_committed_entries_despite_membership_changes() {
    Bounds { members: 3, voters: 0b011, changing: 0b101, terms: 2, entries: 3 }.check();
    // Two removals leave a quorum that does not intersect each of the first voter set.
    Bounds { members: 3, voters: 0b111, changing: 0b110, terms: 1, entries: 3 }.check();
    Bounds { members: 4, voters: 0b0111, changing: 0b1000, terms: 1, entries: 2 }.check();
    // A removed member outranks the three voters that remain, which allow an early offer.
    Bounds { members: 4, voters: 0b1111, changing: 0b1000, terms: 1, entries: 2 }.check();
}

#[test]
fn a_majority_takes_over_and_a_minority_changes_nothing() {
    let members = [Member { voters: [0b11111, 0, 0, 0], ..Member::default() }; 5];
    assert!(completes(&members, Disks::at(Stage::Unfenced, 3)));
    let [a, b] = [0, 1].map(|id| report(&members, id, Stage::Unfenced));
    for (own, other) in [(&a, &b), (&b, &a)] {
        assert_eq!(next_step(&Disks::at(Stage::Unfenced, 2).view(own, &[other], &[])), Step::Wait);
    }
}

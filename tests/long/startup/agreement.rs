//! An exhaustive model of the agreement between standbys, which runs the real `next_step`.
//!
//! A fenced member takes no further step in etcd, and an unfenced standby is just a stopped etcd
//! member. Every interleaving of etcd, rollbacks and the agreement is therefore equivalent to a run
//! of etcd followed by the agreement on the final logs, with outdated reports of unfenced members.
//! The model enumerates both. Commits by leftover etcd members are part of etcd's run. A kill loses
//! only reports, and each step may see any subset of all earlier reports.
//!
//! Modes: etcd's flags only.

use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::hash::{Hash, Hasher};

use quicraft::proto::standby::{StandbyReport, StandbyStage as Stage};
use quicraft::startup::takeover::{Step, next_step};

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

/// Explores the agreement, and returns the members that can become the source. All members start
/// fenced, because stale reports can cause a fence at any time.
fn sources(members: &[Member]) -> Set {
    let first = vec![Stage::Fenced; members.len()];
    let (mut seen, mut queue, mut all) = (BTreeSet::from([first.clone()]), vec![first], 0);
    let is_stuck = (0..members.len()).any(|id| is_removed_but_needed(members, id));
    assert!(is_stuck || completes(members, vec![Stage::Unfenced; members.len()]), "{members:?}");
    // Most views recur in later states.
    let mut steps = vec![None; members.len() << (3 * members.len())];
    let mut decide = |own: &StandbyReport, view: &[&StandbyReport]| {
        let key = view.iter().fold(digit(own), |key, it| key | digit(it));
        *steps[key * members.len() + own.member as usize]
            .get_or_insert_with(|| next_step(own, view))
    };
    while let Some(stages) = queue.pop() {
        let history = |id: usize| {
            let old = StandbyReport {
                last_term: 0,
                last_index: 0,
                ..report(members, id, Stage::Unfenced)
            };
            let fenced = BTreeSet::from([Stage::Fenced, stages[id]]).into_iter();
            fenced.map(|stage| report(members, id, stage)).chain([old]).collect()
        };
        // A source takes no further step, so it could still take over in each later state.
        let mut sources: Set = 0;
        let histories: Vec<Vec<_>> = (0..members.len()).map(history).collect();
        for id in 0..members.len() {
            let own = report(members, id, stages[id]);
            let others = (0..members.len()).filter(|it| *it != id);
            let choices: Vec<_> = others.map(|it| &histories[it][..]).collect();
            views(&choices, &mut Vec::new(), &mut |view| match decide(&own, view) {
                Step::Wait => {}
                Step::TakeOver => sources |= 1 << id,
                Step::Enter(stage) => {
                    assert!(own.stage == Stage::Fenced && stage > own.stage);
                    let mut next = stages.clone();
                    next[id] = stage;
                    queue.extend(seen.insert(next.clone()).then_some(next));
                }
            });
        }
        assert!(sources.count_ones() <= 1, "two sources: {stages:?} {members:?}");
        assert!(is_stuck || completes(members, stages.clone()), "deadlock: {stages:?} {members:?}");
        all |= sources;
    }
    all
}

/// Whether a member has applied its own removal, which another member does not know to be
/// committed.
fn is_removed_but_needed(members: &[Member], id: usize) -> bool {
    let is_in = |sets: &[Set]| sets.iter().any(|voters| voters >> id & 1 == 1);
    is_in(&members[id].voters)
        && !is_in(&members[id].voter_sets())
        && members.iter().any(|other| is_in(&other.voter_sets()))
}

/// Whether the first `stages.len()` members choose a source if they see each other's reports.
fn completes(members: &[Member], stages: Vec<Stage>) -> bool {
    let mut reports: Vec<_> =
        stages.into_iter().enumerate().map(|(id, stage)| report(members, id, stage)).collect();
    for id in (0..reports.len()).cycle().take(5 * reports.len()) {
        let others: Vec<_> = reports.iter().filter(|it| it.member != id as u64).collect();
        match (next_step(&reports[id], &others), reports[id].stage) {
            (Step::Wait, _) => {}
            (Step::TakeOver, Stage::Fenced) => return true,
            (Step::Enter(stage @ Stage::Fenced), Stage::Unfenced)
            | (Step::Enter(stage @ Stage::Voted(_)), Stage::Fenced) => reports[id].stage = stage,
            skipped => panic!("{skipped:?}"),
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
}

#[test]
fn a_majority_takes_over_and_a_minority_changes_nothing() {
    let members = [Member { voters: [0b11111, 0, 0, 0], ..Member::default() }; 5];
    assert!(completes(&members, vec![Stage::Unfenced; 3]));
    let [a, b] = [0, 1].map(|id| report(&members, id, Stage::Unfenced));
    assert_eq!([next_step(&a, &[&b]), next_step(&b, &[&a])], [Step::Wait; 2]);
}

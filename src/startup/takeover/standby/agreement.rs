//! Chooses the *source*: the one standby whose etcd log becomes the state of the new cluster.
//!
//! # Protocol
//!
//! Standbys only read each other's reports. They are ranked by Raft's up-to-date rule (5.4.1), with
//! the member ID as the tiebreaker. A *quorum* of a standby is a majority of each of its voter
//! sets: the one at its commit index, and the one after each later change in its log.
//!
//! 1. The highest standby that outranks or equals a quorum **fences** its directory against etcd.
//! 2. The lower standbys fence theirs, and **vote** for it. A standby votes once, and only for a
//!    fenced standby of a higher rank. A vote also passes on all votes that the voter receives, so
//!    split votes cannot block the agreement, and no second round is needed.
//! 3. A fenced standby that has not voted, and whose direct and indirect voters form a quorum with
//!    it, is the source. It **takes over** its whole log, and never votes.
//!
//! The source first records and publishes an **offer**, which defines the new cluster's initial
//! state, and rules out a vote. A standby that sees an offer, and the votes of step 3 for it, can
//! start that cluster without the source (`successor`). If all of an odd number of voters are
//! fenced, the highest makes an *early* offer before step 2, and the voters wait for that offer.
//! They record it with their votes.
//!
//! Each step is durable before another member can see it. Only `migrate to-etcd` undoes the steps,
//! until the new cluster has committed an entry. A source that remains from such an attempt admits
//! no member with a later log, so it gets a quorum only if it has all of etcd's later commits.
//!
//! # Safety
//!
//! *Rollbacks and stale reports are harmless.* Step 3 uses only the reports of fenced members,
//! whose logs and votes never change. The report of an unfenced member, which may have returned to
//! etcd since, can only cause a premature fence or vote. For etcd, that is the failure of a member.
//!
//! *The source has every entry that etcd has committed or will commit.* Suppose that `e` is the
//! first committed entry that it lacks. The leader that commits `e` uses a voter set from the
//! entries before `e`, which the source has. etcd changes one voter at a time, and a leader has
//! applied all changes in its log except possibly the last. The leader's set is therefore one of
//! the source's, or the one before the source's first, and each of its majorities intersects the
//! source's quorum. A member of that quorum thus stored `e` before it was fenced. The source's log
//! is at least as up to date as that member's, so it contains `e` (Raft 5.4.3), a contradiction. In
//! particular, the remaining etcd members can never commit a new write.
//!
//! *There is only one source.* The votes form a forest in which each source is a root, so the
//! quorums of two sources would be disjoint. But both logs contain the last voter set that etcd
//! commits, and no commit index is past a later set, so both quorums are majorities of that set.
//!
//! A standby with an offer is a root permanently, so the same holds if another member counts its
//! votes. It makes only one offer, so all members start from the same state. The source's
//! uncommitted entries take effect, as they would if etcd had elected it.
//!
//! # Liveness
//!
//! Standbys that reach each other choose a source if one of them outranks the rest of its quorum.
//! A pending change can require more members than etcd does; nothing is fenced without them, so
//! etcd can be started again. A member that has received votes is needed until a voter has its
//! offer and a quorum has voted, and resumes after a restart. If an odd number of voters is fenced,
//! no single member is needed: either a quorum has voted for the offer, or a quorum has not voted.

use std::collections::BTreeSet;

use crate::proto::standby::{StandbyReport as Report, StandbyStage as Stage};

/// What a standby knows. Reports and offers may be missing, or arbitrarily old.
#[derive(Clone, Copy, Debug)]
pub struct View<'a> {
    pub own: &'a Report,
    /// Whether the standby has recorded an offer, possibly before a restart.
    pub has_offered: bool,
    /// Whether it has loaded data from which it may make or apply an offer.
    pub has_data: bool,
    /// At most one report of each other member.
    pub others: &'a [&'a Report],
    /// Those of `others` with which it may take over, according to a comparison of their data.
    pub partners: &'a [&'a Report],
    /// The sources of the offers that it has, including its own once that is published.
    pub offers: &'a [&'a Report],
    pub cluster: NewCluster,
}

/// What the nodes of the new cluster have responded to a standby.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NewCluster {
    Unknown,
    /// The member is already bound to a data directory. An offer binds its source.
    HasBound,
    /// The member may join. `source` is known if the standby has the cluster's offer.
    Admits {
        source: Option<u64>,
    },
}

/// What a standby does next.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Step {
    Wait,
    /// Record this stage durably, and then report it.
    Enter(Stage),
    /// Record an offer durably, or reproduce the recorded one, and then publish it.
    Offer,
    /// Start a node from the offer of this source.
    Start(u64),
    /// Start a node without data, which receives a snapshot from the new cluster.
    Join,
}

/// Makes every decision of the agreement. The caller may delay any step.
pub fn next_step(view: &View<'_>) -> Step {
    let &View { own, has_offered, has_data, partners, .. } = view;
    if has_data && has_offered && !view.offers.iter().any(|it| it.member == own.member) {
        return Step::Offer;
    }
    if has_data && let Some(source) = view.offers.iter().find(|it| is_chosen(it, view)) {
        return Step::Start(source.member);
    }
    if let NewCluster::Admits { .. } = view.cluster {
        return Step::Join;
    }
    if has_offered || has_voted(own) {
        return Step::Wait;
    }
    if own.stage == Stage::Fenced && (has_votes(own, partners) || is_unopposed(own, partners)) {
        return if has_data { Step::Offer } else { Step::Wait };
    }
    support_best(own, partners)
}

/// Whether the new cluster starts from the offer of `source`.
fn is_chosen(source: &Report, view: &View<'_>) -> bool {
    match view.cluster {
        NewCluster::Admits { source: chosen } => chosen == Some(source.member),
        NewCluster::HasBound if source.member == view.own.member => true,
        NewCluster::HasBound | NewCluster::Unknown => {
            has_votes(source, &[view.others, &[view.own]].concat())
        }
    }
}

/// Steps 1 and 2, for a standby that has neither voted nor offered.
fn support_best(own: &Report, others: &[&Report]) -> Step {
    let is_fenced = own.stage == Stage::Fenced;
    let all = || others.iter().copied().chain([own]);
    let can_win = |candidate: &&Report| {
        let lower = all().filter(|it| rank(it) <= rank(candidate));
        !has_voted(candidate) && is_quorum(candidate, &lower.map(|it| it.member).collect())
    };
    let candidates = all().filter(|it| rank(it) >= rank(own)).filter(can_win);
    let Some(best) = candidates.max_by_key(|it| rank(it)) else { return Step::Wait };
    let is_best = best.member == own.member;
    let can_vote = !is_best && best.stage == Stage::Fenced;
    if !is_fenced && (is_best || can_vote) {
        Step::Enter(Stage::Fenced)
    } else if can_vote {
        Step::Enter(Stage::Voted(best.member))
    } else {
        Step::Wait
    }
}

/// Whether a fenced standby is the source, provided that it has not voted.
fn has_votes(candidate: &Report, others: &[&Report]) -> bool {
    is_quorum(candidate, &supporters(candidate, others))
}

/// Whether the number of voters is odd, and `others` includes every other voter.
///
/// A standby that is being added or removed may outrank all voters, unseen by the highest. If it
/// received exactly half of the votes, it would need the vote that an early offer rules out.
pub(super) fn allows_early_offer(own: &Report, others: &[&Report]) -> bool {
    let is_present = |id: &u64| *id == own.member || others.iter().any(|it| it.member == *id);
    own.voter_sets.iter().all(|voters| voters.len() % 2 == 1 && voters.iter().all(is_present))
}

/// Whether this fenced standby makes an early offer, as the highest of all voters.
fn is_unopposed(own: &Report, others: &[&Report]) -> bool {
    let is_voter = |it: &&Report| it.voter_sets.iter().any(|all| all.contains(&it.member));
    let voters = Vec::from_iter(others.iter().copied().filter(is_voter));
    is_voter(&own)
        && allows_early_offer(own, others)
        && voters.iter().all(|it| it.stage != Stage::Unfenced && rank(it) < rank(own))
}

pub(super) fn rank(report: &Report) -> (u64, u64, u64) {
    (report.last_term, report.last_index, report.member)
}

pub(super) fn has_voted(report: &Report) -> bool {
    matches!(report.stage, Stage::Voted(_))
}

/// The candidate, and the members that have voted for it directly or indirectly.
fn supporters(candidate: &Report, others: &[&Report]) -> BTreeSet<u64> {
    // The ranks are compared again, because the candidate's disk may have been restored since.
    let mut lower: Vec<_> = others.iter().filter(|it| rank(it) < rank(candidate)).collect();
    lower.sort_by_key(|it| rank(it));
    let mut found = BTreeSet::from([candidate.member]);
    for report in lower.into_iter().rev() {
        if matches!(report.stage, Stage::Voted(member) if found.contains(&member)) {
            found.insert(report.member);
        }
    }
    found
}

/// A learner has no quorum, because the source must become the first leader.
fn is_quorum(candidate: &Report, members: &BTreeSet<u64>) -> bool {
    let sets = &candidate.voter_sets;
    sets.iter().any(|voters| voters.contains(&candidate.member))
        && sets.iter().all(|voters| 2 * voters.intersection(members).count() > voters.len())
}

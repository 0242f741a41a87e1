//! Cluster-wide findings: member availability, leadership, and replication lag.

use super::facts::{Facts, Seen};
use super::finding::{Name, finding, then};
use super::majority::Majority;
use super::next::start;
use crate::proto::report::{Finding, Peer, Severity};
use crate::text;

pub(super) fn findings(facts: &Facts, majority: &Majority<'_>) -> Vec<Finding> {
    let mut found: Vec<Finding> = missing(facts, majority).into_iter().collect();
    found.extend(without_a_vote(facts, majority));
    found.extend(unreachable(facts, majority));
    found.extend(apart(facts, majority));
    found
}

/// Findings that are consequences of other findings, and are therefore listed after them.
pub(super) fn symptoms(facts: &Facts, majority: &Majority<'_>) -> Vec<Finding> {
    let mut found = Vec::new();
    if !majority.takes_writes() && majority.present(facts) >= majority.least() {
        found.push(undecided(majority));
    }
    found.extend(behind(facts, majority));
    if majority.takes_writes() && majority.tolerance() == 0 && majority.voters.len() > 2 {
        let text = "no fault tolerance: one more voter failure blocks writes".to_owned();
        found.push(finding(Name::NoReserve, Severity::Notice, Vec::new(), text));
    }
    found
}

/// The members' names, sanitized for display.
pub(super) fn names<'a>(members: impl IntoIterator<Item = &'a Seen>) -> Vec<String> {
    members.into_iter().map(|seen| text::part(&seen.member.name)).collect()
}

/// The severity of a failure, which depends on whether writes still succeed.
pub(super) fn weight(majority: &Majority<'_>) -> Severity {
    if majority.takes_writes() { Severity::Warning } else { Severity::Bad }
}

pub(super) fn follows(majority: &Majority<'_>) -> &'static str {
    if majority.takes_writes() { "writes succeed" } else { "writes are blocked" }
}

/// The finding for voters that are unavailable, as far as the observer can tell.
fn missing(facts: &Facts, majority: &Majority<'_>) -> Option<Finding> {
    let voters = majority.voters.iter().copied();
    let (missing, present): (Vec<&Seen>, Vec<&Seen>) =
        voters.partition(|voter| voter.taking_part().is_none() && !facts.is_heard(voter));
    if missing.is_empty() {
        return None;
    }
    let (least, takes_writes) = (majority.least(), majority.takes_writes());
    // Unresponsive voters may be healthy, with only the observer's side being partitioned.
    let silent =
        missing.iter().filter(|voter| voter.report.is_err() && !facts.is_closed(voter)).count();
    let may_go_on = !takes_writes && silent >= least;
    let others = names(present.iter().copied()).join(", ");
    let then_ = match (may_go_on, &others[..]) {
        (true, "") => "writes are blocked, or succeed in another partition".to_owned(),
        (true, _) => format!("writes are blocked, or succeed without {others}"),
        (false, _) => follows(majority).to_owned(),
    };
    if silent == missing.len()
        && let [alone] = present[..]
        && facts.members.len() > 1
        && !takes_writes
    {
        let text = format!("{others} cannot reach any other member: {then_}");
        let found = finding(Name::CutOff, Severity::Bad, names([alone]), text);
        return Some(then(reasons(found, &missing), "quicraft status", "on another machine"));
    }
    let name = if present.len() < least { Name::MajorityDown } else { Name::VoterDown };
    let is_one = missing.len() == 1;
    let are = match (silent == 0, is_one) {
        (true, true) => "is down",
        (true, false) => "are down",
        (false, true) => "is unreachable",
        (false, false) => "are unreachable",
    };
    let state = |voter: &&Seen| match voter.status() {
        Some(_) => format!("{} is repairing its WAL", text::part(&voter.member.name)),
        None => text::part(&voter.member.name),
    };
    let (count, all) = (missing.len(), majority.voters.len());
    let list = missing.iter().map(state).collect::<Vec<_>>().join(", ");
    let text = match name {
        Name::MajorityDown => format!("no quorum: {count} of {all} voters {are} ({list}); {then_}"),
        _ => format!("{count} of {all} voters {are} ({list}): {then_}"),
    };
    let found = finding(name, weight(majority), names(missing.iter().copied()), text);
    let found = reasons(found, &missing);
    let down = missing.iter().find(|voter| voter.report.is_err());
    Some(match down {
        Some(down) => start(facts, down, found),
        None => then(found, "quicraft status --watch", "anywhere"),
    })
}

/// Adds the reason each of these members is unreachable.
fn reasons(found: Finding, members: &[&Seen]) -> Finding {
    let reason = |seen: &&Seen| {
        let silence = seen.report.as_ref().err()?;
        Some(format!("{}: {}", text::part(&seen.member.name), text::part(&silence.why)))
    };
    Finding { reasons: members.iter().filter_map(reason).collect(), ..found }
}

fn without_a_vote(facts: &Facts, majority: &Majority<'_>) -> Option<Finding> {
    let is_out =
        |seen: &&Seen| !seen.is_voter() && seen.taking_part().is_none() && !facts.is_heard(seen);
    let out: Vec<&Seen> = facts.members.iter().filter(is_out).collect();
    let first = out.first()?;
    let list = names(out.iter().copied());
    let text = format!("non-voting members down: {}; {}", list.join(", "), follows(majority));
    let found = finding(Name::LearnerDown, Severity::Warning, list, text);
    Some(start(facts, first, reasons(found, &out)))
}

/// Findings for members that are reachable from other members but not from the observer.
fn unreachable(facts: &Facts, majority: &Majority<'_>) -> Vec<Finding> {
    let is_apart = |seen: &&Seen| seen.report.is_err() && facts.is_heard(seen);
    let (mut explained, mut apart) = (Vec::new(), Vec::new());
    for seen in facts.members.iter().filter(is_apart) {
        match expired(facts, seen) {
            Some(finding) => explained.push(finding),
            None => apart.push(seen),
        }
    }
    if apart.is_empty() {
        return explained;
    }
    let (list, then_) = (names(apart.iter().copied()), follows(majority));
    let text = format!(
        "{} cannot be reached from here, only from other members: {then_}",
        list.join(", ")
    );
    let found = finding(Name::Unreachable, weight(majority), list, text);
    explained.push(then(reasons(found, &apart), "quicraft status", "on another machine"));
    explained
}

/// Another member's finding that an unreachable member's certificate has expired. That member can
/// still reach it over an older connection.
fn expired(facts: &Facts, silent: &Seen) -> Option<Finding> {
    let hears = |(other, _): &(&Seen, _)| other.hears(silent.member.id) == Some(true);
    let mut told = facts.answering().filter(hears).flat_map(|(_, report)| &report.findings);
    let name = text::part(&silent.member.name);
    let is_it = |finding: &&Finding| {
        finding.name == Name::CertificateExpired.as_str() && finding.members == [&*name]
    };
    told.find(is_it).cloned()
}

/// The finding for writes that are blocked although enough voters are available.
fn undecided(majority: &Majority<'_>) -> Finding {
    let (name, text) = match majority.leader {
        Some(leader) if leader.report.is_ok() => {
            let name = text::part(&leader.member.name);
            let text = format!(
                "{name} is the leader, but no quorum acknowledges its entries: writes are blocked"
            );
            (Name::Unconfirmed, text)
        }
        _ => {
            let text = "no leader has a quorum: writes are blocked";
            (Name::NoLeader, text.to_owned())
        }
    };
    let found = finding(name, Severity::Bad, Vec::new(), text);
    then(found, "quicraft status --watch", "anywhere")
}

/// Findings for reachable members that have no leader while the rest of the cluster has one.
fn apart(facts: &Facts, majority: &Majority<'_>) -> Vec<Finding> {
    let found = facts.answering().filter_map(|(seen, report)| {
        let is_apart = report.leaderless_ms.is_some_and(|ms| ms >= LEADERLESS_MS);
        if !is_apart || !majority.takes_writes() {
            return None;
        }
        let (name, peers) = (text::part(&seen.member.name), || report.peers.iter().flatten());
        let what = match peers().any(|peer| peer.is_reached) {
            true => "has no leader",
            false => "cannot reach any other member",
        };
        let text = format!("{name} {what}: writes succeed without {name}");
        let reason = |peer: &Peer| {
            let other = facts.members.iter().find(|seen| seen.member.id == peer.id)?;
            Some(format!("{}: {}", text::part(&other.member.name), text::part(peer.why.as_ref()?)))
        };
        let reasons = peers().filter_map(reason).collect();
        let place = format!("on the host of {name}");
        let found = finding(Name::CutOff, Severity::Warning, vec![name], text);
        Some(Finding { reasons, ..then(found, "quicraft status", &place) })
    });
    found.collect()
}

/// Findings for lagging members. Members that are down get a separate finding.
fn behind(facts: &Facts, majority: &Majority<'_>) -> Vec<Finding> {
    let late = facts.members.iter().filter_map(|seen| {
        seen.taking_part()?;
        Some((text::part(&seen.member.name), facts.behind(seen.member.id)?))
    });
    let found = late.filter_map(|(name, behind)| {
        let lacks = match behind.entries {
            Some(1) => format!("{name} is 1 entry behind"),
            Some(entries) => format!("{name} is {} entries behind", grouped(entries)),
            None => format!("{name} is behind"),
        };
        let comes = match behind.left_ms {
            Some(left_ms) => Some(format!("(about {} s left)", grouped(left_ms / 1000 + 1))),
            None if behind.gets_snapshot => Some("from a snapshot".to_owned()),
            None => None,
        };
        let found = match comes {
            Some(how) => {
                let text = format!("{lacks} and is catching up {how}");
                finding(Name::CatchingUp, Severity::Good, vec![name], text)
            }
            None if behind.for_ms < STANDS_MS => return None,
            None => {
                let text = format!("{lacks} and is not catching up: {}", follows(majority));
                let why = behind.why.iter().map(|why| format!("{name}: {}", text::part(why)));
                let reasons = why.collect();
                Finding { reasons, ..finding(Name::Behind, weight(majority), vec![name], text) }
            }
        };
        Some(then(found, "quicraft status --watch", "anywhere"))
    });
    found.collect()
}

/// The summary finding for a healthy cluster.
pub(super) fn healthy(facts: &Facts, majority: &Majority<'_>) -> Finding {
    let leader = majority.leader.map(|leader| &leader.member);
    let leads =
        leader.map_or(String::new(), |leader| format!(", leader {}", text::part(&leader.name)));
    let all = facts.members.len();
    let good = |text: String| finding(Name::Healthy, Severity::Good, Vec::new(), text);
    match (&facts.members[..], majority.tolerance()) {
        ([only], _) => {
            let name = text::part(&only.member.name);
            good(format!("Healthy: single node {name} up. Tolerates no failures"))
        }
        (_, 0) => {
            let found =
                good(format!("Healthy: {all} of {all} nodes up{leads}. Tolerates no failures"));
            match leader.filter(|_| majority.voters.len() == 2) {
                Some(leader) => {
                    let command =
                        format!("quicraft node --join {}", text::part(&leader.client_address));
                    then(found, command, "on a third machine")
                }
                None => found,
            }
        }
        (_, 1) => good(format!("Healthy: {all} of {all} nodes up{leads}. Tolerates 1 failure")),
        (_, more) => {
            good(format!("Healthy: {all} of {all} nodes up{leads}. Tolerates {more} failures"))
        }
    }
}

/// Formats a number with thousands separators.
pub(super) fn grouped(number: u64) -> String {
    let digits = number.to_string();
    let mut text = String::new();
    for (place, digit) in digits.chars().enumerate() {
        if place > 0 && (digits.len() - place).is_multiple_of(3) {
            text.push(',');
        }
        text.push(digit);
    }
    text
}

/// Time without a leader before it is reported. Longer than a startup or an election.
const LEADERLESS_MS: u64 = 3000;
/// Time a follower may lag before it is reported, which allows measuring its catch-up rate.
const STANDS_MS: u64 = 5000;

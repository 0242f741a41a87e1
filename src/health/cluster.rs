//! Cluster-wide findings: member availability, leadership, and replication lag.

use super::facts::{ClusterState, MemberView};
use super::finding::{Name, finding, with_command};
use super::quorum::{Quorum, WriteAvailability};
use super::restart_hint::start;
use crate::proto::report::{Behind, Finding, Peer, Severity};
use crate::text;

pub(super) fn findings(facts: &ClusterState, quorum: &Quorum<'_>) -> Vec<Finding> {
    let mut found: Vec<Finding> = missing(facts, quorum).into_iter().collect();
    found.extend(learners_down(facts, quorum));
    found.extend(not_started(facts, quorum));
    found.extend(unreachable(facts, quorum));
    found.extend(partitioned(facts, quorum));
    found
}

/// Findings that are consequences of other findings, and are therefore listed after them.
pub(super) fn symptoms(facts: &ClusterState, quorum: &Quorum<'_>) -> Vec<Finding> {
    let mut found = Vec::new();
    // The leader of another cluster does not depend on these voters.
    let has_foreign_leader = quorum.leader.is_some_and(|leader| facts.is_foreign(leader));
    if !has_foreign_leader && !quorum.accepts_writes() && quorum.available(facts) >= quorum.size() {
        found.push(writes_blocked(quorum));
    }
    found.extend(behind(facts, quorum));
    if quorum.accepts_writes() && quorum.tolerance() == 0 && quorum.voters.len() > 2 {
        let text = "no fault tolerance: one more voter failure blocks writes".to_owned();
        found.push(finding(Name::NoFaultTolerance, Severity::Notice, Vec::new(), text));
    }
    found
}

/// The members' names, sanitized for display.
pub(super) fn names<'a>(members: impl IntoIterator<Item = &'a MemberView>) -> Vec<String> {
    members.into_iter().map(|seen| text::sanitize_fragment(&seen.member.name)).collect()
}

/// The severity of a failure, which depends on whether writes still succeed.
pub(super) fn severity(quorum: &Quorum<'_>) -> Severity {
    if quorum.accepts_writes() { Severity::Warning } else { Severity::Bad }
}

pub(super) fn write_effect(quorum: &Quorum<'_>) -> &'static str {
    match quorum.writes() {
        WriteAvailability::Refused => "new data is rejected",
        WriteAvailability::Succeed => "writes succeed",
        WriteAvailability::Wait if quorum.accepts_writes() => "new data is blocked",
        WriteAvailability::Wait => "writes are blocked",
    }
}

/// The finding for voters that are unavailable, as far as the observer can tell.
fn missing(facts: &ClusterState, quorum: &Quorum<'_>) -> Option<Finding> {
    let voters = quorum.voters.iter().copied();
    let (missing, present): (Vec<&MemberView>, Vec<&MemberView>) = voters
        .partition(|voter| voter.active_status().is_none() && !facts.is_reached_by_peer(voter));
    if missing.is_empty() {
        return None;
    }
    let quorum_size = quorum.size();
    let takes_writes = quorum.accepts_writes();
    // Unresponsive voters may still have a quorum, if it is the observer that is partitioned.
    let silent =
        missing.iter().filter(|voter| voter.report.is_err() && !facts.is_closed(voter)).count();
    let may_have_quorum = !takes_writes && silent >= quorum_size;
    let others = names(present.iter().copied()).join(", ");
    let effect = match (may_have_quorum, &others[..]) {
        (true, "") => "writes are blocked, or succeed in another partition".to_owned(),
        (true, _) => format!("writes are blocked, or succeed without {others}"),
        (false, _) if awaits_all_members(facts, &present) => BOOTSTRAP_EFFECT.to_owned(),
        (false, _) => write_effect(quorum).to_owned(),
    };
    if silent == missing.len()
        && let [alone] = present[..]
        && facts.members.len() > 1
        && !takes_writes
        && !missing.iter().any(|voter| facts.is_foreign(voter))
    {
        let text = format!("{others} cannot reach any other member: {effect}");
        let found = finding(Name::Partitioned, Severity::Bad, names([alone]), text);
        return Some(with_command(
            reasons(facts, found, &missing),
            "quicraft status",
            "on another machine",
        ));
    }
    let name = if present.len() < quorum_size { Name::MajorityDown } else { Name::VoterDown };
    let is_one = missing.len() == 1;
    let may_run_etcd =
        facts.has_etcd_flags() && missing.iter().all(|voter| is_unstarted(facts, quorum, voter));
    let are = match (silent == 0, is_one) {
        (_, true) if may_run_etcd => "is down or still runs etcd",
        (_, false) if may_run_etcd => "are down or still run etcd",
        (true, true) => "is down",
        (true, false) => "are down",
        (false, true) => "is unreachable",
        (false, false) => "are unreachable",
    };
    let state = |voter: &&MemberView| match voter.status() {
        Some(_) if voter.is_displaced() => format!("{} has lost its files", names([*voter])[0]),
        Some(_) => format!("{} is repairing its data", text::sanitize_fragment(&voter.member.name)),
        None => text::sanitize_fragment(&voter.member.name),
    };
    let (count, all) = (missing.len(), quorum.voters.len());
    let list = missing.iter().map(state).collect::<Vec<_>>().join(", ");
    let text = match name {
        Name::MajorityDown => {
            format!("no quorum: {count} of {all} voters {are} ({list}); {effect}")
        }
        _ => format!("{count} of {all} voters {are} ({list}): {effect}"),
    };
    let found = finding(name, severity(quorum), names(missing.iter().copied()), text);
    let found = reasons(facts, found, &missing);
    // Restarting does not help a member that must rejoin, or has rejoined.
    let down = missing.iter().filter(|voter| facts.replacement(voter).is_none()).find(|voter| {
        voter.report.is_err() && !facts.has_lost_entries(voter) && !facts.is_foreign(voter)
    });
    Some(match down {
        Some(down) => start(facts, down, found),
        None => with_command(found, "quicraft status --watch", "anywhere"),
    })
}

/// Whether these voters are waiting for a first election that needs every initial member.
fn awaits_all_members(facts: &ClusterState, voters: &[&MemberView]) -> bool {
    let is_waiting = |it: &&MemberView| it.report.as_ref().is_ok_and(|it| it.is_bootstrapping);
    !facts.has_etcd_flags() && !voters.is_empty() && voters.iter().all(is_waiting)
}

const BOOTSTRAP_EFFECT: &str =
    "writes are blocked, because a new cluster needs all of its initial members to bootstrap";

/// Adds the reason each of these members is unreachable.
fn reasons(facts: &ClusterState, found: Finding, members: &[&MemberView]) -> Finding {
    let reason = |seen: &&MemberView| {
        let silence = seen.report.as_ref().err()?;
        // A distant or busy observer can time out before it learns that the port is closed.
        let mut peers = facts.members.iter().filter_map(|it| it.peer(seen.member.id));
        let witness = peers.find(|peer| peer.is_closed && !silence.is_closed);
        let why = match facts.replacement(seen) {
            Some(new) if new.status().is_some_and(|it| it.is_disk_full) => {
                "has rejoined as a learner, and needs free disk space to become a voter"
            }
            Some(_) => "has rejoined as a learner, and becomes a voter when it has caught up",
            None if facts.is_foreign(seen) => "belongs to another cluster",
            None => witness.and_then(|peer| peer.why.as_deref()).unwrap_or(&silence.why),
        };
        Some(format!(
            "{}: {}",
            text::sanitize_fragment(&seen.member.name),
            text::sanitize_fragment(why)
        ))
    };
    Finding { reasons: members.iter().filter_map(reason).collect(), ..found }
}

fn learners_down(facts: &ClusterState, quorum: &Quorum<'_>) -> Option<Finding> {
    let is_out = |seen: &&MemberView| {
        // A learner that has lost its files has its own finding, and must not be restarted.
        let is_down = seen.active_status().is_none() && !seen.is_displaced();
        !seen.is_voter() && is_down && !facts.is_reached_by_peer(seen)
    };
    let out: Vec<&MemberView> = facts.members.iter().filter(is_out).collect();
    let first = out.first()?;
    let list = names(out.iter().copied());
    let text = format!("non-voting members down: {}; {}", list.join(", "), write_effect(quorum));
    let found = finding(Name::LearnerDown, Severity::Warning, list, text);
    Some(start(facts, first, reasons(facts, found, &out)))
}

/// Whether this is an initial member that has never contacted a leader.
fn is_unstarted(facts: &ClusterState, quorum: &Quorum<'_>, view: &MemberView) -> bool {
    let peer = quorum.leader.and_then(|leader| leader.peer(view.member.id));
    peer.is_some_and(|peer| peer.is_unstarted) && !facts.is_foreign(view)
}

fn not_started(facts: &ClusterState, quorum: &Quorum<'_>) -> Option<Finding> {
    let list = names(facts.members.iter().filter(|view| is_unstarted(facts, quorum, view)));
    let text = format!(
        "initial members that have not started with Quicraft: {}. Start them. Before removing \
         a member, check its data directory: the member may still run etcd, or have the data of \
         an earlier cluster that the other members have lost",
        list.join(", ")
    );
    (!list.is_empty()).then(|| finding(Name::NotStarted, Severity::Warning, list, text))
}

/// Findings for members that are reachable from other members but not from the observer.
fn unreachable(facts: &ClusterState, quorum: &Quorum<'_>) -> Vec<Finding> {
    let is_apart = |seen: &&MemberView| seen.report.is_err() && facts.is_reached_by_peer(seen);
    let mut explained = Vec::new();
    let mut apart = Vec::new();
    for seen in facts.members.iter().filter(is_apart) {
        match reported_cause(facts, seen) {
            Some(finding) => explained.push(finding),
            None => apart.push(seen),
        }
    }
    if apart.is_empty() {
        return explained;
    }
    let list = names(apart.iter().copied());
    let effect = write_effect(quorum);
    let text = format!(
        "{} cannot be reached from here, only from other members: {effect}",
        list.join(", ")
    );
    let found = finding(Name::Unreachable, severity(quorum), list, text);
    explained.push(with_command(
        reasons(facts, found, &apart),
        "quicraft status",
        "on another machine",
    ));
    explained
}

/// The finding that explains why the member `silent` accepts no new connections, as reported by a
/// peer that is still connected to it.
fn reported_cause(facts: &ClusterState, silent: &MemberView) -> Option<Finding> {
    let hears = |(other, _): &(&MemberView, _)| other.reaches(silent.member.id) == Some(true);
    let mut reported = facts.responding().filter(hears).flat_map(|(_, report)| &report.findings);
    let name = text::sanitize_fragment(&silent.member.name);
    let causes = [Name::CertificateExpired, Name::AddressLost].map(Name::as_str);
    let is_it = |it: &&Finding| causes.contains(&it.name.as_str()) && it.members == [&*name];
    reported.find(is_it).cloned()
}

/// The finding for writes that are blocked although enough voters are available.
fn writes_blocked(quorum: &Quorum<'_>) -> Finding {
    let (name, text) = match quorum.leader {
        Some(leader) if leader.report.is_ok() => {
            let name = text::sanitize_fragment(&leader.member.name);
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
    with_command(found, "quicraft status --watch", "anywhere")
}

/// Findings for reachable members that have no leader while the rest of the cluster has one.
fn partitioned(facts: &ClusterState, quorum: &Quorum<'_>) -> Vec<Finding> {
    let found = facts.responding().filter_map(|(seen, report)| {
        // The duration is sampled once per second, so it can outlast an election.
        let is_apart = report.status.leader.is_none()
            && report.leaderless_ms.is_some_and(|ms| ms >= LEADERLESS_MS);
        if !is_apart || facts.is_foreign(seen) || !quorum.accepts_writes() {
            return None;
        }
        let name = text::sanitize_fragment(&seen.member.name);
        let peers = || report.peers.iter().flatten();
        let what = if peers().any(|peer| peer.is_reached) {
            // A repairing member follows no leader, even if it is connected.
            seen.active_status()?;
            "has no leader"
        } else {
            "cannot reach any other member"
        };
        let text = match quorum.writes() {
            WriteAvailability::Succeed => format!("{name} {what}: writes succeed without {name}"),
            _ => format!("{name} {what}: {}", write_effect(quorum)),
        };
        let reason = |peer: &Peer| {
            let other = facts.members.iter().find(|seen| seen.member.id == peer.id)?;
            Some(format!(
                "{}: {}",
                text::sanitize_fragment(&other.member.name),
                text::sanitize_fragment(peer.why.as_ref()?)
            ))
        };
        let reasons = peers().filter_map(reason).collect();
        let location = format!("on the machine of {name}");
        let found = finding(Name::Partitioned, Severity::Warning, vec![name], text);
        Some(Finding { reasons, ..with_command(found, "quicraft status", &location) })
    });
    found.collect()
}

/// Whether a running follower lacks entries that are more than a second old, or has not caught up
/// since an outage. Writes would have to wait for it if another voter stopped.
pub(super) fn is_lagging(facts: &ClusterState, quorum: &Quorum<'_>, seen: &MemberView) -> bool {
    let (Ok(report), Some(status)) = (&seen.report, seen.active_status()) else { return false };
    if facts.behind(seen.member.id).is_some() {
        return true;
    }
    // Without a quorum, or in a partition, another finding explains the state.
    let is_apart = status.leader.is_none() && report.leaderless_ms >= Some(LEADERLESS_MS);
    let leader = quorum.leader.filter(|it| it.member.id != seen.member.id);
    let leader = leader.filter(|_| quorum.accepts_writes() && !is_apart && !facts.is_foreign(seen));
    leader.is_some_and(|leader| {
        let due = leader.report.as_ref().map_or(0, |it| it.earlier_commit_index);
        let follows = status.leader == Some(leader.member.id);
        !follows || report.is_catching_up || status.durable_index < due
    })
}

/// Findings for lagging members. Members that are down get a separate finding.
fn behind(facts: &ClusterState, quorum: &Quorum<'_>) -> Vec<Finding> {
    let late = facts.members.iter().filter(|seen| is_lagging(facts, quorum, seen));
    let found = late.map(|seen| {
        let name = text::sanitize_fragment(&seen.member.name);
        let recent =
            Behind { entries: facts.lag(seen).filter(|lag| *lag > 0), ..Behind::default() };
        let behind = facts.behind(seen.member.id).unwrap_or(&recent);
        let entries = facts.lacking(seen, behind);
        let lacks = match entries {
            Some(1) => format!("{name} is 1 entry behind"),
            Some(entries) => format!("{name} is {} entries behind", grouped(entries)),
            None => format!("{name} is behind"),
        };
        let comes = match behind.left_ms {
            Some(left_ms) => Some(format!(" (about {} s left)", grouped(left_ms / 1000 + 1))),
            None if behind.gets_snapshot => Some(" from a snapshot".to_owned()),
            None => (behind.for_ms < STUCK_MS).then(String::new),
        };
        let found = match comes {
            Some(how) => {
                let text = format!("{lacks} and is catching up{how}");
                finding(Name::CatchingUp, Severity::Good, vec![name], text)
            }
            None => {
                let text = format!("{lacks} and is not catching up: {}", write_effect(quorum));
                let why = behind
                    .why
                    .iter()
                    .map(|why| format!("{name}: {}", text::sanitize_fragment(why)));
                let reasons = why.collect();
                Finding { reasons, ..finding(Name::Behind, severity(quorum), vec![name], text) }
            }
        };
        with_command(found, "quicraft status --watch", "anywhere")
    });
    found.collect()
}

/// The summary finding for a healthy cluster.
pub(super) fn healthy(facts: &ClusterState, quorum: &Quorum<'_>) -> Finding {
    let leader = quorum.leader.map(|leader| &leader.member);
    let leads = leader.map_or(String::new(), |leader| {
        format!(", leader {}", text::sanitize_fragment(&leader.name))
    });
    let all = facts.members.len();
    let good = |text: String| finding(Name::Healthy, Severity::Good, Vec::new(), text);
    match (&facts.members[..], quorum.tolerance()) {
        ([only], _) => {
            let name = text::sanitize_fragment(&only.member.name);
            good(format!("Healthy: single node {name} up. Tolerates no failures"))
        }
        (_, 0) => {
            let found =
                good(format!("Healthy: {all} of {all} nodes up{leads}. Tolerates no failures"));
            match leader.filter(|_| quorum.voters.len() == 2) {
                Some(_) if facts.has_etcd_flags() => {
                    let location = "as an admin; start a third member with the printed flags";
                    with_command(found, "quicraft member add NAME --peer URL", location)
                }
                Some(_) if facts.responding().any(|(_, report)| report.accepts_tokens) => {
                    let location = "as an admin; run the command that it prints on a third machine";
                    with_command(found, "quicraft token node", location)
                }
                Some(leader) => {
                    let command = format!(
                        "quicraft node --join {}",
                        text::sanitize_fragment(&leader.client_address)
                    );
                    with_command(found, command, "on a third machine")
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
    for (index, digit) in digits.chars().enumerate() {
        if index > 0 && (digits.len() - index).is_multiple_of(3) {
            text.push(',');
        }
        text.push(digit);
    }
    text
}

/// Time without a leader before it is reported. Longer than a startup or an election.
const LEADERLESS_MS: u64 = 3000;
/// Time a follower may lag without progress before it counts as stuck.
const STUCK_MS: u64 = 5000;

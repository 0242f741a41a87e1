//! Tests the findings that various cluster states produce.

mod backups;
mod clients;
mod hung_disks;
mod lasting;
mod links;
mod states;

use super::*;
use crate::proto::client::{CertificateStatus, MemberKind, RoleName};
use crate::proto::report::{Failure, Report, Start};
use states::{check, healthy, render};

#[test]
fn a_healthy_cluster_gets_a_summary() {
    check(
        &healthy(3),
        "Succeed 0\nGood healthy: Healthy: 3 of 3 nodes up, leader n1. Tolerates 1 failure",
    );
    check(
        &healthy(1),
        "Succeed 0\nGood healthy: Healthy: single node n1 up. Tolerates no failures",
    );
    check(
        &healthy(2),
        "Succeed 0\nGood healthy: Healthy: 2 of 2 nodes up, leader n1. Tolerates no failures\n  > \
         quicraft node --join 10.0.0.1:7001 (on a third machine)",
    );
    check(
        &healthy(5),
        "Succeed 0\nGood healthy: Healthy: 5 of 5 nodes up, leader n1. Tolerates 2 failures",
    );
}

#[test]
fn down_and_unreachable_members_are_distinguished() {
    check(
        &healthy(3).dies(3),
        "Succeed 4\nWarning voter_down: 1 of 3 voters is down (n3): writes succeed\n  n3: nothing \
         is listening\n  > quicraft node (on the machine of n3)\nNotice no_reserve: no fault \
         tolerance: one more voter failure blocks writes",
    );
    check(
        &healthy(3).silenced(3),
        "Succeed 4\nWarning voter_down: 1 of 3 voters is unreachable (n3): writes succeed\n  n3: \
         timed out\n  > quicraft status --name n3 (on the machine of n3)\nNotice no_reserve: no \
         fault tolerance: one more voter failure blocks writes",
    );
    check(
        &healthy(3).dies(2).dies(3),
        "Wait 3\nBad majority_down: no quorum: 2 of 3 voters are down (n2, n3); writes are \
         blocked\n  n2: nothing is listening\n  n3: nothing is listening\n  > quicraft node (on \
         the machine of n2)",
    );
    // The other two nodes may still have a quorum.
    check(
        &healthy(3).silenced(2).silenced(3).leaderless(),
        "Wait 3\nBad cut_off: n1 cannot reach any other member: writes are blocked, or succeed \
         without n1\n  n2: timed out\n  n3: timed out\n  > quicraft status (on another machine)",
    );
    check(
        &healthy(5).silenced(1).silenced(2).silenced(3).leaderless(),
        "Wait 3\nBad majority_down: no quorum: 3 of 5 voters are unreachable (n1, n2, n3); writes \
         are blocked, or succeed without n4, n5\n  n1: timed out\n  n2: timed out\n  n3: timed \
         out\n  > quicraft status --name n1 (on the machine of n1)",
    );
    check(
        &healthy(1).dies(1),
        "Wait 3\nBad majority_down: no quorum: 1 of 1 voters is down (n1); writes are blocked\n  \
         n1: nothing is listening\n  > quicraft node (on the machine of n1)",
    );
}

#[test]
fn the_next_command_fits_how_the_node_was_started() {
    for (by, words, dir, down, frozen) in [
        (
            "cluster",
            "",
            "/srv/q",
            "quicraft cluster start n3 (on the machine of n3, in /srv/q)",
            "quicraft cluster kill n3 && quicraft cluster start n3 \
             (on the machine of n3, in /srv/q)",
        ),
        (
            "systemd",
            "quicraft@a",
            "/",
            "sudo systemctl start quicraft@a (on the machine of n3)",
            "sudo systemctl restart quicraft@a (on the machine of n3)",
        ),
        (
            "shell",
            "--config /etc/x.toml",
            "/srv/my data",
            "quicraft node --config /etc/x.toml (on the machine of n3, in '/srv/my data')",
            "quicraft status --name n3 (on the machine of n3, in '/srv/my data')",
        ),
        (
            "shell",
            "; rm",
            "",
            "quicraft node ';' rm (on the machine of n3)",
            "quicraft status --name n3 (on the machine of n3)",
        ),
    ] {
        let words = words.split_whitespace().map(str::to_owned).collect();
        let start = Start { by: by.to_owned(), words, dir: dir.to_owned() };
        let knows = |report: &mut Report| {
            let peer = report.peers.iter_mut().flatten().find(|peer| peer.id == 3);
            peer.unwrap().start = Some(start.clone());
        };
        let next = |facts: ClusterState| {
            let finding = evaluate(&facts.with(1, knows)).findings.swap_remove(0);
            format!("{} ({})", finding.command.unwrap(), finding.place.unwrap())
        };
        assert_eq!((&*next(healthy(3).dies(3)), &*next(healthy(3).silenced(3))), (down, frozen));
    }
    // Without start information, the member is assumed to be started like the other members.
    let by = |report: &mut Report| {
        let words = vec!["other".to_owned()];
        report.start = Some(Start { by: "systemd".to_owned(), words, dir: String::new() });
    };
    let evaluation = evaluate(&healthy(3).with(1, by).dies(3));
    let command = evaluation.findings[0].command.as_deref();
    assert_eq!(command, Some("sudo systemctl start quicraft"));
}

#[test]
fn a_member_that_peers_reach_is_not_down() {
    let mut facts = healthy(3);
    facts.members[1].report = Err(Unreachable::timed_out("10.0.0.2:7001"));
    check(
        &facts,
        "Succeed 4\nWarning unreachable: n2 cannot be reached from here, only from other members: \
         writes succeed\n  n2: 10.0.0.2:7001: timed out\n  > quicraft status (on another machine)",
    );
    // An unreachable leader also counts as alive while the other members follow it.
    let mut facts = healthy(3);
    facts.members[0].report = Err(Unreachable::timed_out("10.0.0.1:7001"));
    assert_eq!(evaluate(&facts).writes, WriteAvailability::Succeed);
    // A leader whose port is closed has just died, even if members still follow it.
    facts.members[0].report = Err(Unreachable::closed("10.0.0.1:7001"));
    let evaluation = evaluate(&facts);
    assert_eq!((evaluation.accepts_writes, evaluation.can_elect), (false, true));
    // If members keep following a leader whose port is closed, its client address must be wrong.
    assert!(facts.has_contradiction() && !healthy(3).dies(3).has_contradiction());
    facts.trust_members();
    let evaluation = evaluate(&facts);
    assert_eq!((evaluation.accepts_writes, &*evaluation.findings[0].name), (true, "unreachable"));
}

#[test]
fn a_member_that_has_just_found_the_leader_is_healthy() {
    let facts = healthy(3).with(3, |report| report.leaderless_ms = Some(9000));
    assert_eq!(evaluate(&facts).code(), 0);
}

#[test]
fn a_partitioned_member_is_reported_while_writes_succeed() {
    let apart = |report: &mut Report| {
        (report.status.role, report.status.leader) = (RoleName::PreCandidate, None);
        report.leaderless_ms = Some(9000);
        for peer in report.peers.iter_mut().flatten() {
            (peer.is_reached, peer.why) = (false, Some("timed out".to_owned()));
        }
    };
    check(
        &healthy(3).with(3, apart),
        "Succeed 4\nWarning cut_off: n3 cannot reach any other member: writes succeed without \
         n3\n  n1: timed out\n  n2: timed out\n  > quicraft status (on the machine of n3)\nNotice \
         no_reserve: no fault tolerance: one more voter failure blocks writes",
    );
}

#[test]
fn a_follower_that_never_catches_up_confirms_no_write() {
    check(
        &healthy(3).lags(3, None),
        "Succeed 4\nWarning behind: n3 is 41,000 entries behind and is not catching up: writes \
         succeed\n  > quicraft status --watch (anywhere)\nNotice no_reserve: no fault tolerance: \
         one more voter failure blocks writes",
    );
    let evaluation = evaluate(&healthy(3).lags(3, None).dies(2));
    assert_eq!((evaluation.writes, evaluation.code()), (WriteAvailability::Wait, 3));
    check(
        &healthy(3).lags(3, Some(12_000)),
        "Succeed 4\nNotice no_reserve: no fault tolerance: one more voter failure blocks \
         writes\nGood catching_up: n3 is 41,000 entries behind and is catching up (about 13 s \
         left)\n  > quicraft status --watch (anywhere)",
    );
    // Long-uncommitted entries mean that writes are blocked, even if all members are reachable.
    check(
        &healthy(3).with(1, |report| report.uncommitted_ms = Some(20_000)),
        "Wait 3\nBad unconfirmed: n1 is the leader, but no quorum acknowledges its entries: \
         writes are blocked\n  > quicraft status --watch (anywhere)",
    );
}

#[test]
fn writes_are_blocked_without_a_leader() {
    check(
        &healthy(3).leaderless(),
        "Wait 3\nBad no_leader: no leader has a quorum: writes are blocked\n  > quicraft status \
         --watch (anywhere)",
    );
    // Followers in an older term do not count toward the quorum.
    let older = |report: &mut Report| report.status.term = 2;
    assert!(!evaluate(&healthy(3).with(2, older).with(3, older)).accepts_writes);
    assert!(evaluate(&healthy(3).with(2, older)).accepts_writes);
    // An election helps only if a quorum is available.
    let left = |facts: ClusterState| (evaluate(&facts).accepts_writes, evaluate(&facts).can_elect);
    assert_eq!(left(healthy(3).dies(1).leaderless()), (false, true));
    assert_eq!(left(healthy(3).dies(1).dies(2).leaderless()), (false, false));
}

#[test]
fn a_repairing_node_does_not_vote() {
    let repairs = |report: &mut Report| report.status.role = RoleName::Repairing;
    check(
        &healthy(3).with(2, repairs).dies(3),
        "Wait 3\nBad majority_down: no quorum: 2 of 3 voters are down (n2 is repairing its data, \
         n3); writes are blocked\n  n3: nothing is listening\n  > quicraft node (on the machine of \
         n3)",
    );
}

#[test]
fn a_connected_node_under_repair_is_not_partitioned() {
    let is_partitioned = |role| {
        let facts = healthy(3).with(3, |report| {
            (report.status.role, report.status.leader) = (role, None);
            report.leaderless_ms = Some(9000);
        });
        render(&facts).contains("cut_off")
    };
    assert!(is_partitioned(RoleName::PreCandidate));
    assert!(!is_partitioned(RoleName::Repairing));
}

#[test]
fn a_learner_that_is_down_does_not_block_writes() {
    let mut facts = healthy(3).dies(3);
    facts.members[2].member.kind = MemberKind::Learner;
    let evaluation = evaluate(&facts);
    assert_eq!(evaluation.findings[0].text, "non-voting members down: n3; writes succeed");
    assert_eq!((evaluation.code(), evaluation.writes), (4, WriteAvailability::Succeed));
}

#[test]
fn no_finding_says_that_writes_succeed_while_they_wait_for_space() {
    let facts = healthy(3).dies(3).with(2, |report| {
        report.status.is_disk_full = true;
        report.waits_for_room = Some(true);
    });
    let findings = evaluate(&facts).findings;
    let down = findings.iter().find(|it| it.name == "voter_down").unwrap();
    assert_eq!(down.text, "1 of 3 voters is down (n3): new data is blocked");
}

#[test]
fn full_disks_are_reported_with_their_effect() {
    for (full, waiting, text) in [
        (&[3][..], false, "Succeed 1 disk is full (n3): writes succeed"),
        (&[2, 3], false, "Succeed 2 disks are full (n2, n3): new data will soon be blocked"),
        (&[2, 3], true, "Wait 2 disks are full (n2, n3): new data is blocked"),
        (&[1, 2, 3], false, "Refused 3 disks are full (n1, n2, n3): new data is rejected"),
    ] {
        let fill = |report: &mut Report| {
            report.status.is_disk_full = true;
            report.waits_for_room = Some(waiting);
        };
        let evaluation = evaluate(&full.iter().fold(healthy(3), |facts, id| facts.with(*id, fill)));
        assert_eq!(format!("{:?} {}", evaluation.writes, evaluation.findings[0].text), text);
        assert_eq!(evaluation.code(), 4);
        assert!(evaluation.findings.iter().all(|it| it.name != Name::Healthy.as_str()));
    }
}

#[test]
fn a_certificate_that_renews_itself_is_reported_only_if_renewal_fails() {
    let finding = |renewal_in_ms: i64, ca_days| {
        let facts =
            healthy(3).with(2, |report| {
                report.now_ms += 100_000;
                report.certificate_renewal_ms = report.now_ms.checked_add_signed(renewal_in_ms);
                let each = [("n2", 5), ("ca", ca_days)].map(|(name, days_left)| {
                    CertificateStatus { name: name.to_owned(), not_after_s: 0, days_left }
                });
                report.status.certificates = each.to_vec();
            });
        let mut all = evaluate(&facts).findings.into_iter();
        all.find(|it| it.name == Name::CertificateExpiring.as_str()).map(|it| it.text)
    };
    assert_eq!((finding(1000, 999), finding(-1000, 999)), (None, None));
    assert!(finding(-60_000, 999).unwrap().contains("in 5 days, and its automatic renewal is"));
    assert_eq!(finding(1000, 9).unwrap(), "the CA's certificate expires in 9 days");
}

#[test]
fn the_member_that_limits_the_cluster_is_named() {
    let first = |facts: ClusterState| {
        let evaluation = evaluate(&facts);
        let finding = &evaluation.findings[0];
        let same = evaluation.findings.iter().filter(|other| other.name == finding.name);
        assert_eq!(same.count(), 1, "{:?}", evaluation.findings);
        format!("{:?} {:?} {}", evaluation.writes, finding.members, finding.text)
    };
    let full = |report: &mut Report| report.is_store_full = Some(true);
    let limited = |report: &mut Report| {
        (report.is_store_full, report.store_limited_by) = (Some(true), Some(3));
    };
    let text = first(healthy(3).with(1, limited).with(2, limited).with(3, full));
    assert!(text.starts_with("Refused [\"n3\"] n3's store is full: only deletes"), "{text}");
    let fill = |report: &mut Report| report.status.is_disk_full = true;
    let facts = healthy(3).with(1, |it| it.disks_limited_by = Some(2)).with(2, fill).with(3, fill);
    assert_eq!(
        first(facts),
        "Refused [\"n2\", \"n3\"] 2 disks are full (n2, n3): new data is rejected"
    );
}

#[test]
fn each_resource_problem_has_a_finding() {
    let certificate = |name: &str, days_left| {
        vec![CertificateStatus { name: name.to_owned(), not_after_s: 0, days_left }]
    };
    let full = |report: &mut Report| report.is_store_full = Some(true);
    let refuses = evaluate(&healthy(3).with(1, full));
    assert_eq!(
        (refuses.writes, refuses.findings[0].severity),
        (WriteAvailability::Refused, Severity::Bad)
    );
    type Change = Box<dyn Fn(&mut Report)>;
    let cases: [(Change, &str); 10] = [
        (
            Box::new(full),
            "Notice store_full: n2's store is full: as leader it would reject new data. Delete \
             keys, or raise store_max",
        ),
        (
            Box::new(|report| (report.status.store_bytes, report.store_bytes_max) = (912, 1000)),
            "Notice store_nearly_full: n2's store is 91% full. Delete keys, or raise store_max",
        ),
        (
            Box::new(|report| {
                (report.disk_free_bytes, report.disk_bytes) = (Some(3 << 30), Some(99 << 30));
            }),
            "Notice disk_nearly_full: n2's disk has 3,072 MiB left: writes block when it is full",
        ),
        (
            Box::new(|report| {
                let why = "No space left on device".to_owned();
                report.snapshot_failure = Some(Failure { for_ms: 300_000, why });
            }),
            "Warning snapshot_fails: n2's snapshots have been failing for 5 min: its WAL will \
             grow until the disk is full",
        ),
        (
            Box::new(move |report| report.status.certificates = certificate("n2", 12)),
            "Warning certificate_expiring: n2's certificate expires in 12 days",
        ),
        (
            Box::new(move |report| report.status.certificates = certificate("ca", 0)),
            "Warning certificate_expiring: the CA's certificate expires today",
        ),
        (
            Box::new(move |report| report.status.certificates = certificate("n2", -1)),
            "Warning certificate_expired: n2's certificate has expired: new connections fail",
        ),
        (
            Box::new(|report| report.now_ms += 90_000),
            "Notice clock_wrong: n2's clock is 90 s ahead: synchronize it with NTP",
        ),
        (
            Box::new(|report| report.silent_ms = Some(12_345)),
            "Warning hangs: n2 has been stalled for 12 s (blocked on disk or starved of CPU)",
        ),
        (
            Box::new(|report| report.is_corrupt = true),
            "Bad data_differs: a CORRUPT alarm is raised: writes are rejected until it is disarmed",
        ),
    ];
    for (change, expected) in cases {
        let evaluation = evaluate(&healthy(3).with(2, change));
        let Finding { severity, name, text, .. } = &evaluation.findings[0];
        assert_eq!(format!("{severity:?} {name}: {text}"), expected);
    }
}

#[test]
fn ca_expiry_is_reported_once() {
    let ends = |report: &mut Report| {
        let name = "ca".to_owned();
        report.status.certificates = vec![CertificateStatus { name, not_after_s: 0, days_left: 9 }];
    };
    let evaluation = evaluate(&(1..=3).fold(healthy(3), |facts, id| facts.with(id, ends)));
    assert_eq!(evaluation.findings.len(), 1);
}

#[test]
fn an_older_version_leaves_the_new_facts_unknown() {
    let old = |report: &mut Report| {
        *report = Report { status: report.status.clone(), ..Report::default() };
    };
    let facts = || (1..=3).fold(healthy(3), |facts, id| facts.with(id, old));
    assert_eq!(evaluate(&facts()).findings[0].name, "healthy");
    assert_eq!(
        evaluate(&facts().dies(3)).findings[0].text,
        "1 of 3 voters is down (n3): writes succeed"
    );
}

#[test]
fn a_closed_port_is_remembered_until_the_member_responds() {
    let closed = healthy(3).dies(3);
    let mut later = healthy(3).silenced(3);
    later.remember(&closed);
    assert_eq!(render(&later), render(&closed).replace("nothing is listening", "timed out"));
    let mut back = healthy(3);
    back.remember(&later);
    let mut silent = healthy(3).silenced(3);
    silent.remember(&back);
    assert!(evaluate(&silent).findings[0].text.contains("is unreachable"));
}

#[test]
fn the_former_id_of_a_rejoined_node_is_not_reported_as_unreachable() {
    for (is_disk_full, reason) in [(false, "when it has caught up"), (true, "needs free disk")] {
        let mut facts = healthy(4).silenced(3).with(4, |it| it.status.is_disk_full = is_disk_full);
        let new = &mut facts.members[3].member;
        (new.name, new.kind) = ("n3".to_owned(), crate::proto::client::MemberKind::Learner);
        let text = render(&facts);
        assert!(text.contains(reason) && text.contains("> quicraft status --watch"), "{text}");
        assert!(!text.contains("unreachable") && !text.contains("timed out"), "{text}");
    }
}

#[test]
fn an_unknown_applied_index_is_not_a_lag() {
    let mut facts = healthy(3);
    facts.report(1).status.commit_index = 1_000_000_385;
    facts.report(2).status.applied_index = 1_000_000_384;
    let lags: Vec<_> = facts.members.iter().map(|seen| facts.lag(seen)).collect();
    assert_eq!(lags, [None, Some(1), None]);
}

#[test]
fn all_findings_are_documented() {
    let page = include_str!("../../docs/monitor.md");
    for name in Name::all() {
        let quoted = format!("`{}`", name.as_str());
        let has_row = page.lines().any(|line| line.starts_with("| `") && line.contains(&quoted));
        assert!(has_row, "docs/monitor.md lacks {quoted}");
    }
}

#[test]
fn two_leaders_or_two_histories_are_critical_but_a_handover_is_not() {
    let second_leader = |term, peers| {
        healthy(3).with(2, |report| {
            let status = &mut report.status;
            (status.role, status.term, status.peers) = (RoleName::Leader, term, peers);
        })
    };
    let is_split = |facts: &ClusterState| {
        let first = &evaluate(facts).findings[0];
        (first.name.as_str(), first.severity) == ("split_brain", Severity::Bad)
    };
    let mut peers = healthy(3).report(1).status.peers.clone();
    peers[0].id = 1;
    assert!(is_split(&second_leader(2, Vec::new())), "n2 leads a cluster of its own");
    assert!(is_split(&second_leader(3, peers.clone())), "two leaders in one term");
    assert!(!is_split(&second_leader(2, peers)), "n2 has not noticed its successor");
    let at = |revision| {
        move |report: &mut Report| {
            (report.status.applied_index, report.status.revision) = (100, revision);
        }
    };
    assert!(is_split(&healthy(3).with(1, at(7)).with(3, at(8))));
    assert!(!is_split(&healthy(3).with(1, at(7)).with(3, at(7))));
}

#[test]
fn a_member_that_lost_entries_must_rejoin_and_shows_its_real_lag() {
    let lost = healthy(3).dies(3).with(1, |report| {
        report.peers.iter_mut().flatten().for_each(|peer| peer.has_lost_entries = peer.id == 3);
    });
    let text = render(&lost);
    assert!(text.starts_with("Succeed 4\nWarning lost_entries: n3 has lost entries"), "{text}");
    assert!(text.contains("> quicraft node --rejoin (on the machine of n3)"), "{text}");
    let mut lagging = healthy(3).lags(3, None).with(3, |report| report.status.last_log_index = 46);
    let mut peers = lagging.report(1).peers.iter_mut().flatten();
    peers.find_map(|peer| peer.behind.as_mut()).unwrap().entries = Some(1);
    assert!(render(&lagging).contains("n3 is 54 entries behind"));
}

//! Tests the findings about lagging voters, slowness, and the setup of the members.

use super::states::{check, healthy};

const HEALTHY: &str = "Good healthy: Healthy: 3 of 3 nodes up, leader n1. Tolerates 1 failure";

#[test]
fn a_voter_that_is_catching_up_fails_the_check() {
    let expected = "Succeed 4\nGood catching_up: n3 is behind and is catching up\n  > quicraft \
                    status --watch (anywhere)";
    check(&healthy(3).with(3, |it| it.is_catching_up = true), expected);
    let no_reserve =
        "4\nNotice no_reserve: no fault tolerance: one more voter failure blocks writes";
    check(&healthy(3).with(3, |it| it.status.leader = None), &expected.replace('4', no_reserve));
    let facts = healthy(3).with(1, |it| it.earlier_commit_index = 90);
    let facts = facts.with(2, |it| it.status.durable_index = 90);
    check(&facts.clone().with(3, |it| it.status.durable_index = 89), expected);
    check(&facts.with(3, |it| it.status.durable_index = 90), &format!("Succeed 0\n{HEALTHY}"));
}

#[test]
fn only_a_very_slow_disk_fails_the_check() {
    let slow = |ms| healthy(3).with(2, |it| it.slowness.sync_ms = Some(ms));
    let text = "slow_disk: the disk of n2 is slow: fsyncs take up to";
    check(&slow(400), &format!("Succeed 4\nWarning {text} 400ms"));
    check(&slow(128), &format!("Succeed 0\nNotice {text} 128ms\n{HEALTHY}"));
}

#[test]
fn slow_links_are_one_finding() {
    let facts = healthy(3).with(3, |it| it.slowness.round_trip_ms = [(1, 200), (2, 210)].into());
    let facts = facts.with(1, |it| it.slowness.lost_percent = [(3, 30)].into());
    let expected = format!(
        "Succeed 0\nNotice slow_network: the network between n1 and n3 is slow: packet loss is up \
         to 30%\n  the network between n2 and n3 is slow: round trips take up to 210ms\n{HEALTHY}"
    );
    check(&facts, &expected);
}

#[test]
fn an_open_port_and_volatile_data_are_notices() {
    let facts = healthy(3).with(1, |it| it.open_listeners = vec!["0.0.0.0:2379".to_owned()]);
    let expected = format!(
        "Succeed 0\nNotice open_port: anyone who can reach n1 has full read, write and admin \
         access\n  n1: no certificate or password is needed at 0.0.0.0:2379\nNotice volatile_data: \
         the data of n2 is in memory (tmpfs), and is lost at a reboot\n{HEALTHY}"
    );
    check(&facts.with(2, |it| it.is_volatile = true), &expected);
}

//! A majority that has lost its data, and restarts with unchanged flags.
//!
//! Modes: etcd's flags only.

use std::time::{Duration, Instant};

use super::*;

/// Keeps the outcome independent of how soon a survivor connects on a busy machine.
const NO_ELECTION: &str = "--election-timeout=50000";

/// Starts a cluster whose last member knows the data directories of all members.
async fn start_bound(members: &mut [DropIn]) -> String {
    start_all(members);
    for member in &*members {
        member.put("kept", "").await;
    }
    initial_cluster(&*members)
}

#[tokio::test]
async fn a_survivor_that_cannot_be_dialed_stops_wiped_members_permanently() {
    let ca = Ca::new();
    let mut members = ["a", "b", "c"].map(|name| ca.member(name));
    members[2].advertise(format!("https://127.0.0.1:{}", free_port()));
    let list = start_bound(&mut members).await;
    let [wiped @ .., survivor] = &mut members;
    wiped.iter_mut().for_each(DropIn::wipe);
    wiped.iter_mut().for_each(|member| member.launch(&[&list, NO_ELECTION]));
    for member in &mut *wiped {
        assert_rejected(member).await;
        member
            .logs(&format!("according to c, {} has already been bootstrapped", member.name))
            .await;
    }
    survivor.kill9();
    for member in wiped {
        member.launch(&[&list]);
        assert_rejected(member).await;
    }
}

#[tokio::test]
async fn a_refused_bootstrap_stays_refused_while_the_survivor_is_down() {
    let mut members = ["a", "b", "c"].map(|name| new_member(name, "http"));
    let list = start_bound(&mut members).await;
    let [wiped @ .., survivor] = &mut members;
    wiped.iter_mut().for_each(DropIn::wipe);
    for member in &mut *wiped {
        member.launch(&[&list]);
        assert_rejected(member).await;
    }
    survivor.kill9();
    for member in &mut *wiped {
        member.launch(&[&list]);
        assert_rejected(member).await;
        member.logs("data/member.refused").await;
        fs::remove_file(member.path("data/member.refused")).unwrap();
    }
    wiped.iter_mut().for_each(|member| member.launch(&[&list]));
    assert!(!wiped[0].has("kept").await);
}

#[tokio::test]
async fn both_sides_report_a_split_and_the_survivor_recovers_the_data() {
    let mut members = ["a", "b", "c"].map(|name| new_member(name, "http"));
    let list = start_bound(&mut members).await;
    let [a, b, survivor] = &mut members;
    survivor.stop(Signal::TERM).await;
    a.wipe();
    b.wipe();
    let started = Instant::now();
    a.launch(&[&list]);
    b.launch(&[&list]);
    a.put("anew", "").await;
    assert!(started.elapsed() >= Duration::from_secs(3), "a survivor had no time to connect");

    survivor.launch(&[&list]);
    for (member, finding) in [(&*a, "split brain: c belongs"), (survivor, "brain: a, b belong")] {
        member.logs("another cluster with the same initial members").await;
        let status = member.until_status(&[], |it| it.contains(finding)).await;
        assert!(!status.contains("not started") && !status.contains("cannot reach"), "{status:?}");
    }
    assert!(b.has("anew").await);

    a.wipe();
    b.wipe();
    survivor.launch(&["--force-new-cluster"]);
    assert!(survivor.has("kept").await);
    // The forced cluster neither lists nor dials its former members.
    a.launch(&[&list]);
    assert_rejected(a).await;
}

//! The three directories of an etcd cluster whose takeover was interrupted: one belongs to a
//! standby with an outdated log, one is fenced, and one is fenced and has voted.

use harness::drop_in::DropIn;
use harness::{binary, test_size, until};
use quicraft::datadir::EtcdDir;

use crate::data::read_lines;
use crate::layout::{STANDBY, latest_or_all, releases};
use crate::members::{STANDBY_PORT, cluster_at, responses, start_standby};
use crate::node::copy;

#[tokio::test]
async fn a_takeover_that_a_release_started_is_completed() {
    for release in latest_or_all(releases(STANDBY)) {
        let sample = |i: usize| release.join(format!("{STANDBY}/n{}", i + 1));
        let (_lock, mut members) = cluster_at(STANDBY_PORT).await;
        (0..3).for_each(|i| copy(&sample(i).join("data"), &members[i].data()));
        let mut stages = members.each_ref().map(stage);
        stages[1..].sort_unstable();
        assert_eq!(stages, ["unfenced", "fenced", "voted"]);
        start_standby(&mut members[0]).await;
        members[1..].iter_mut().for_each(|member| member.start(binary()));
        let has_leader = || members.iter().any(|member| member.log().contains("became leader"));
        until("the takeover", async || has_leader().then_some(())).await;
        for (i, member) in members.iter().enumerate().take(test_size(1, 3)) {
            let expected = read_lines(&sample(i).join("expected.jsonl"));
            assert_eq!(responses(member).await, expected, "{}", sample(i).display());
        }
        members[0].put("upgraded", "yes").await;
    }
}

fn stage(member: &DropIn) -> &'static str {
    let dir = EtcdDir::new(&member.data());
    match (dir.is_fenced().unwrap(), dir.vote().unwrap()) {
        (false, _) => "unfenced",
        (true, None) => "fenced",
        (true, Some(_)) => "voted",
    }
}

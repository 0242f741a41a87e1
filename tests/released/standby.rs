//! The three directories of an etcd cluster whose takeover was interrupted: one belongs to a
//! standby with an outdated log, one is fenced, and one is fenced and has voted.

use std::fs;
use std::net::{SocketAddr, TcpListener};
use std::path::Path;

use harness::drop_in::DropIn;
use harness::{binary, until};
use quicraft::datadir::EtcdDir;
use rustix::process::Signal;

use crate::data::{read_lines, write_lines};
use crate::drop_in::{responses, trim_etcd_files};
use crate::node::copy;
use crate::releases;

#[tokio::test]
async fn a_takeover_that_a_release_started_is_completed() {
    let _lock = lock_addresses().await;
    for release in releases(SAMPLE) {
        let sample = |i: usize| release.join(format!("{SAMPLE}/n{}", i + 1));
        let mut members = cluster();
        (0..3).for_each(|i| copy(&sample(i).join("data"), &members[i].data()));
        let mut stages = members.each_ref().map(stage);
        stages[1..].sort_unstable();
        assert_eq!(stages, ["unfenced", "fenced", "voted"]);
        start_standby(&mut members[0]).await;
        members[1..].iter_mut().for_each(|member| member.start(binary()));
        for (i, member) in members.iter().enumerate() {
            let expected = read_lines(&sample(i).join("expected.jsonl"));
            assert_eq!(responses(member).await, expected, "{}", sample(i).display());
        }
        members[0].put("upgraded", "yes").await;
    }
}

/// Records the directories, and the responses of `etcd` itself.
pub(crate) async fn freeze(release: &Path, etcd: &Path) {
    let _lock = lock_addresses().await;
    let mut members = cluster();
    members.iter_mut().for_each(|member| member.start(etcd));
    let [standby, a, b] = &mut members;
    standby.fill(1).await;
    let ids = [standby.ids().await, a.ids().await, b.ids().await];
    standby.stop(Signal::TERM).await;
    trim_etcd_files(standby);
    start_standby(standby).await;
    a.fill(2).await;
    let content = b.content().await;
    standby.stop(Signal::KILL).await;

    // With this file, a standby exits instead of fencing its directory or taking over.
    let obstacle = |member: &DropIn| member.data().join("member/quicraft.removed");
    for member in [&mut *a, b] {
        member.stop(Signal::TERM).await;
        trim_etcd_files(member);
        fs::write(obstacle(member), "").unwrap();
        member.start(binary());
    }
    let first = || [&*a, b].iter().position(|member| member.log().contains("fencing"));
    let first = until("the standby with the highest rank", async || first()).await;
    let (source, voter) = if first == 0 { (a, b) } else { (b, a) };
    source.exit().await;
    fs::remove_file(obstacle(source)).unwrap();
    source.start(binary());
    voter.exit().await;
    fs::rename(obstacle(voter), obstacle(source)).unwrap();
    voter.start(binary());
    source.exit().await;
    fs::remove_file(obstacle(source)).unwrap();
    voter.stop(Signal::KILL).await;

    for (i, ids) in ids.into_iter().enumerate() {
        let sample = release.join(format!("{SAMPLE}/n{}", i + 1));
        copy(&members[i].data(), &sample.join("data"));
        write_lines(&sample.join("expected.jsonl"), &[&[ids], &content[..]].concat());
    }
}

async fn start_standby(member: &mut DropIn) {
    member.start(binary());
    member.logs("members in standby").await;
}

fn stage(member: &DropIn) -> &'static str {
    let dir = EtcdDir::new(&member.data());
    match (dir.is_fenced().unwrap(), dir.vote().unwrap()) {
        (false, _) => "unfenced",
        (true, None) => "fenced",
        (true, Some(_)) => "voted",
    }
}

fn cluster() -> [DropIn; 3] {
    let peer_url = |n| format!("http://{}", address(10 + n));
    let mut members = DropIn::cluster();
    for (n, member) in (1..).zip(&mut members) {
        member.client = address(n);
        member.peer_url = peer_url(n);
        member.initial_cluster = [1, 2, 3].map(|n| format!("n{n}={}", peer_url(n))).join(",");
    }
    members
}

/// Excludes concurrent runs of this test until the result is dropped.
async fn lock_addresses() -> TcpListener {
    until("the recorded addresses", async || TcpListener::bind(address(0)).ok()).await
}

/// etcd's files contain the URLs of the members, so these are fixed. No other test uses the ports.
fn address(offset: u16) -> SocketAddr {
    ([127, 0, 0, 1], 11_840 + offset).into()
}

const SAMPLE: &str = "etcd-standby";

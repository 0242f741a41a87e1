//! Records the three directories of an etcd cluster whose takeover was interrupted.

use std::fs;
use std::path::Path;

use harness::drop_in::DropIn;
use harness::{binary, until};
use quicraft::datadir::EtcdDir;
use quicraft::disk::ReadDisk;
use quicraft::migration::EtcdFiles;
use rustix::process::Signal;

use super::drop_in::trim_etcd_files;
use super::write_lines;
use crate::layout::STANDBY;
use crate::members::{STANDBY_PORT, cluster_at, start_standby};
use crate::node::copy;

/// Records the directories, and the responses of `etcd` itself.
pub(crate) async fn freeze(release: &Path, etcd: &Path) {
    let (_lock, mut members) = cluster_at(STANDBY_PORT).await;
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

    // With this file, a standby exits instead of fencing its directory.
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
    source.stop(Signal::KILL).await;
    fs::remove_file(obstacle(voter)).unwrap();
    // A running voter would complete the takeover.
    let [database, wal] = EtcdDir::new(&source.data()).etcd_files().unwrap();
    let source = EtcdFiles::open(&ReadDisk::default(), &database, &wal).unwrap().state.member_id;
    let voter = EtcdDir::new(&voter.data());
    voter.fence().and_then(|()| voter.record_vote(source)).unwrap();

    for (i, ids) in ids.into_iter().enumerate() {
        let sample = release.join(format!("{STANDBY}/n{}", i + 1));
        copy(&members[i].data(), &sample.join("data"));
        write_lines(&sample.join("expected.jsonl"), &[&[ids], &content[..]].concat());
    }
}

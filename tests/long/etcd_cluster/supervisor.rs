//! The decisions of a supervisor, with a script in place of etcd.
//!
//! Modes: etcd's flags only.

use harness::etcd_dir::put_request;

use super::rollback::{cancel, start_failing_voter, stopped_etcd};
use super::*;

/// Starts a supervisor whose etcd only reports its version.
fn supervise(member: &mut DropIn, version: &str) {
    let script = format!(
        "#!/bin/sh\n[ \"$1\" = --version ] || exec sleep 3600\necho etcd Version: {version}\n"
    );
    // A file that this process has written can be busy, because other tests fork.
    fs::write(member.path("script"), script).unwrap();
    member.shell("install script binary");
    member.env.push(("QUICRAFT_ETCD_BINARY", member.path("binary").display().to_string()));
    member.launch(&[]);
}

#[tokio::test]
async fn the_log_is_replayed_by_the_version_of_the_binary() {
    for (version, is_applied) in [("3.6.13", true), ("3.6.14", false)] {
        let ([mut member], data) = stopped_etcd();
        data.with_nested_put().write(&member.data());
        supervise(&mut member, version);
        member.logs("ready to serve").await;
        assert_eq!(member.has("nested").await, is_applied, "{version}");
    }
}

#[tokio::test]
async fn a_leftover_source_does_not_stop_an_etcd_with_later_writes() {
    let ([mut member, mut source, _absent], mut data) = stopped_etcd();
    start_failing_voter(&mut member, 2).await;
    source.launch(&[]);
    member.exit().await;
    cancel(&mut member);
    source.signal(Signal::STOP);
    supervise(&mut member, "3.7.0");
    member.logs("until all members can be taken over").await;
    data.requests.push(put_request());
    data.write(&member.path("etcd"));
    member.shell("mv etcd/member/wal/* data/member/wal");
    source.signal(Signal::CONT);
    member.logs("an older log").await;
    assert!(!member.log().contains("has taken over the cluster"), "{}", member.log());
}

#[tokio::test]
async fn a_voter_counts_only_if_its_candidate_is_ready() {
    let ([mut voter, mut member, mut candidate], _) = stopped_etcd();
    start_failing_voter(&mut voter, 3).await;
    supervise(&mut member, "3.7.0");
    member.logs("m0 has voted for 3, which is not ready").await;
    member.kill9();
    supervise(&mut candidate, "3.7.0");
    candidate.logs("stopping etcd for the takeover").await;
}

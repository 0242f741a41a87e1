//! The rollout with `QUICRAFT_ETCD_BINARY`, from a real etcd.

use std::fs::File;
use std::net::TcpStream;
use std::time::{Duration, Instant};

use harness::drop_in::DropIn;
use harness::{WAIT_TIMEOUT, binary, etcd_binary, until};
use quicraft::datadir::EtcdDir;
use rustix::process::Signal;

const BINARY: &str = "QUICRAFT_ETCD_BINARY";

async fn start_etcd() -> [DropIn; 3] {
    let mut members = DropIn::cluster();
    for member in &mut members {
        member.env.push((BINARY, etcd_binary()));
        member.start(etcd_binary());
    }
    for member in &members {
        put(member, "before").await;
    }
    members
}

/// etcd may fail a write in several ways while it elects a leader.
async fn put(member: &DropIn, key: &str) {
    use base64::prelude::{BASE64_STANDARD, Engine};
    let body = serde_json::json!({"key": BASE64_STANDARD.encode(key)});
    until("a write", async || member.try_call("kv/put", &body).await.ok()).await;
}

fn restart(member: &mut DropIn) {
    member.kill9();
    member.start(binary());
}

fn dir(member: &DropIn) -> EtcdDir {
    EtcdDir::new(&member.data())
}

async fn assert_taken_over(members: &[DropIn]) {
    for member in members {
        // On a slow machine, attempts may time out, and each is followed by a longer backoff.
        let deadline = Instant::now() + 10 * WAIT_TIMEOUT;
        while !dir(member).node_dir().exists() {
            assert!(Instant::now() < deadline, "{} was not taken over", member.name);
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
        put(member, "after").await;
        assert!(member.has("before").await && member.has("during").await);
    }
}

#[tokio::test]
async fn etcd_serves_until_all_members_have_a_supervisor() {
    let mut members = start_etcd().await;
    members[..2].iter_mut().for_each(restart);
    members[2].kill9();
    for member in &members[..2] {
        member.logs("n3 does not run Quicraft").await;
        put(member, "during").await;
    }
    assert!(members.iter().all(|it| !dir(it).outdated_etcd().exists()));

    members[0].kill9();
    let database = File::open(dir(&members[0]).database()).unwrap();
    let peer = members[0].peer_url.strip_prefix("http://").unwrap().parse().unwrap();
    let is_closed = || [members[0].client, peer].iter().all(|it| TcpStream::connect(it).is_err());
    until("etcd's exit", async || database.try_lock().ok().filter(|()| is_closed())).await;
    database.unlock().unwrap();

    members[0].start(binary());
    members[2].start(binary());
    assert_taken_over(&members).await;
}

#[tokio::test]
async fn a_failed_attempt_returns_to_etcd_and_a_fenced_member_completes_it_with_a_majority() {
    let mut members = start_etcd().await;
    members.iter_mut().for_each(DropIn::kill9);
    // The state of a supervisor whose peers have died during the countdown.
    let stage = r#"{"Attempt":{"failures":0}}"#;
    members[0].env.push(("QUICRAFT_SUPERVISOR_STAGE", stage.to_owned()));
    members[0].start(binary());
    members[0].logs("starting etcd again").await;
    members[1].start(etcd_binary());
    put(&members[0], "during").await;

    members[1].stop(Signal::KILL).await;
    dir(&members[1]).fence().unwrap();
    members[1].start(binary());
    assert_taken_over(&members[..2]).await;
    members[2].start(binary());
    assert_taken_over(&members[2..]).await;
}

//! The rollout with `QUICRAFT_ETCD_BINARY`, from a real etcd.

use std::fs::File;
use std::net::TcpStream;
use std::process::Command;
use std::time::{Duration, Instant};

use base64::prelude::{BASE64_STANDARD, Engine};
use harness::drop_in::DropIn;
use harness::{WAIT_TIMEOUT, binary, etcd_binary, until};
use quicraft::datadir::EtcdDir;
use rustix::process::Signal;
use serde_json::{Value, json};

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
    let body = json!({"key": BASE64_STANDARD.encode(key)});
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
    members[0].until_status(&[], |it| it.contains("n3 does not run Quicraft")).await;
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

/// The keys at two revisions, the leases and the users.
async fn state(member: &DropIn, old: u64) -> Vec<Value> {
    let keys =
        |revision| ("kv/range", json!({"key": "AA==", "range_end": "AA==", "revision": revision}));
    let lease = |id| ("lease/timetolive", json!({"ID": id, "keys": true}));
    let mut all = Vec::new();
    for (path, body) in
        [keys(0), keys(old), lease(1), lease(2), lease(3), ("auth/user/list", json!({}))]
    {
        let response = until(path, async || member.try_call(path, &body).await.ok()).await;
        all.extend(["kvs", "keys", "grantedTTL", "users"].map(|field| response[field].clone()));
    }
    all
}

#[tokio::test]
async fn the_changes_after_the_copy_are_taken_over_despite_compaction_and_defragmentation() {
    // The copy ends at revision 5, and the last change is revision 9.
    for (compacted, line) in [(5, "since the copy at revision 5"), (8, "discarding the copy")] {
        let [mut member] = DropIn::cluster();
        member.env.push((BINARY, etcd_binary()));
        member.start(etcd_binary());
        put(&member, "old").await;
        let put_leased = async |member: &DropIn, key: &str, id: u8| {
            let value = BASE64_STANDARD.encode(vec![id; 600_000]);
            member.call("lease/grant", json!({"ID": id, "TTL": 3600})).await;
            member.call("kv/put", json!({"key": key, "value": value, "lease": id})).await;
        };
        put_leased(&member, "kept", 1).await;
        put_leased(&member, "gone", 2).await;
        put(&member, "changed").await;
        member.stop(Signal::TERM).await;
        member.start(binary());
        member.logs("stopping etcd for the takeover").await;
        // Only the supervisor is suspended, during its countdown.
        member.signal(Signal::STOP);
        put(&member, "changed").await;
        member.call("lease/revoke", json!({"ID": 2})).await;
        put_leased(&member, "late", 3).await;
        member.call("auth/user/add", json!({"name": "ann", "password": "secret"})).await;
        member.call("kv/compaction", json!({"revision": compacted, "physical": true})).await;
        member.call("maintenance/defragment", json!({})).await;
        put(&member, "last").await;
        let expected = state(&member, compacted).await;
        member.signal(Signal::CONT);
        member.logs("took over etcd's data at revision 9").await;
        assert!(member.log().contains(line), "{}", member.log());
        assert!(state(&member, compacted).await == expected);
    }
}

/// Starts an etcd with 30 keys and 360 later revisions that put and delete other keys. A compaction
/// visits one of the 36,000 rows per 10 ms, so it outlasts the test.
async fn start_etcd_with_slow_compactions() -> DropIn {
    let [mut member] = DropIn::cluster();
    let help = Command::new(etcd_binary()).arg("--help").output().unwrap();
    let help = String::from_utf8([help.stdout, help.stderr].concat()).unwrap();
    let limit = if help.contains("--compaction-batch-limit") {
        "ETCD_COMPACTION_BATCH_LIMIT"
    } else {
        "ETCD_EXPERIMENTAL_COMPACTION_BATCH_LIMIT"
    };
    member.env.extend([(BINARY, etcd_binary()), (limit, "1".to_owned())]);
    member.start(etcd_binary());
    for number in 0..30 {
        put(&member, &format!("kept/{number}")).await;
    }
    let key = |number: u8| BASE64_STANDARD.encode([b'x', number]);
    let puts = Vec::from_iter((0..100).map(|it| json!({"request_put": {"key": key(it)}})));
    for _ in 0..180 {
        member.call("kv/txn", json!({"success": puts})).await;
        member.call("kv/deleterange", json!({"key": key(0), "range_end": key(90)})).await;
    }
    member
}

#[tokio::test]
async fn the_copy_is_used_despite_unfinished_and_repeated_compactions() {
    for is_repeated in [false, true] {
        let mut member = start_etcd_with_slow_compactions().await;
        member.call("kv/compaction", json!({"revision": 200})).await;
        let expected = state(&member, 390).await;
        restart(&mut member);
        let compact = async {
            let last = if is_repeated { 390 } else { 200 };
            for revision in 201..=last {
                // The request fails while the member starts, and during the takeover.
                drop(member.try_call("kv/compaction", &json!({"revision": revision})).await);
                tokio::time::sleep(Duration::from_millis(100)).await;
            }
            std::future::pending().await
        };
        tokio::select! {
            _ = member.logs("took over etcd's data") => {}
            () = compact => {}
        }
        let log = member.log();
        assert!(log.contains("since the copy") && !log.contains("discarding the copy"), "{log}");
        assert!(state(&member, 390).await == expected);
    }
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

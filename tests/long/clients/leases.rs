//! Leases, locks and transactions on real processes, with killed leaders, suspended lock holders
//! and invalid input.

use std::fs;
use std::io::{BufRead, BufReader};
use std::process::{Child, Stdio};
use std::time::{Duration, Instant};

use harness::{Bootstrap, Cluster, WAIT_TIMEOUT, test_native_and_etcd, until};
use quicraft::client::{Client, Error, Row, key, prefix};
use rustix::process::{Pid, Signal, kill_process};
use tokio::task::JoinSet;
use tokio::time::timeout;

test_native_and_etcd! {
    a_command_runs_under_the_lock_and_its_exit_code_is_passed_on,
    invalid_input_gets_a_clear_error,
    a_lease_survives_leader_changes_and_never_expires_early,
    a_lease_survives_a_full_restart_and_then_expires,
    concurrent_transfers_preserve_the_total_while_leaders_are_killed,
    a_counter_under_a_lock_loses_no_increment_while_leaders_are_killed,
    a_holder_suspended_past_its_ttl_detects_that_it_lost_the_lock,
    undelete_restores_keys_in_batches_and_keeps_existing_ones,
}

const SHORT: Duration = Duration::from_secs(4);
/// A lease TTL that outlasts an election, even on a machine that runs all tests concurrently.
const LONG: Duration = Duration::from_secs(20);

/// Kills the leader and restarts it after a new leader has been elected.
async fn replace_leader(cluster: &mut Cluster) {
    let leader = cluster.leader().await;
    cluster.kill9(leader);
    cluster.leader().await;
    cluster.spawn(leader);
}

async fn a_lease_survives_leader_changes_and_never_expires_early(mode: Bootstrap) {
    let mut cluster = Cluster::builder().mode(mode).size(3).start().await;
    let client = cluster.client().await;
    let renewed = client.lease(LONG).await.unwrap();
    client.write("kept").lease(renewed.id()).put("").await.unwrap();

    for round in 0..3 {
        let started = Instant::now();
        let (lease, ttl) = client.leases().grant(SHORT).await.unwrap();
        assert_eq!(ttl, SHORT);
        for name in ["a", "b"] {
            client.write(name).lease(lease).put("").await.unwrap();
        }
        replace_leader(&mut cluster).await;
        // Both keys are deleted in one revision, so no transaction sees only one of them.
        until("the lease expires", async || {
            let both = client.txn().then(key("a").get()).then(key("b").get());
            let found = both.commit().await.unwrap();
            assert_eq!(found.rows(0).len(), found.rows(1).len());
            found.rows(0).is_empty().then_some(())
        })
        .await;
        assert!(started.elapsed() >= SHORT, "round {round}: after {:?}", started.elapsed());
        assert_eq!(client.leases().show(lease).await, Err(Error::LeaseUnknown));
    }
    assert!(renewed.is_alive());
    assert!(client.get("kept").await.unwrap().is_some());
    renewed.close().await.unwrap();
    assert!(client.get("kept").await.unwrap().is_none());
    cluster.converge().await;
}

async fn a_lease_survives_a_full_restart_and_then_expires(mode: Bootstrap) {
    let mut cluster = Cluster::builder().mode(mode).size(3).start().await;
    let client = cluster.client().await;
    let started = Instant::now();
    let (lease, _) = client.leases().grant(SHORT).await.unwrap();
    client.write("short").lease(lease).put("").await.unwrap();
    let (long, _) = client.leases().grant(Duration::from_secs(3600)).await.unwrap();
    client.write("long").lease(long).put("").await.unwrap();
    (0..3).for_each(|node| cluster.kill9(node));
    (0..3).for_each(|node| cluster.spawn(node));
    until("the lease expires", async || client.get("short").await.unwrap().is_none().then_some(()))
        .await;
    assert!(started.elapsed() >= SHORT, "after {:?}", started.elapsed());
    assert_eq!(client.leases().keys(long).await.unwrap(), ["long"]);
    assert_eq!(client.leases().list().await.unwrap().len(), 1);
    cluster.converge().await;
}

const ACCOUNTS: usize = 4;
const MONEY: i64 = 100;

/// Transfers money between accounts, using a different pair of accounts in each round.
async fn pay(client: Client, first: usize, rounds: usize) {
    for round in 0..rounds {
        let from = (first + round) % ACCOUNTS;
        let to = (from + 1 + round % (ACCOUNTS - 1)) % ACCOUNTS;
        let [from, to] = [from, to].map(|account| key(format!("account/{account}")));
        loop {
            let found = client.txn().then(from.get()).then(to.get()).commit().await.unwrap();
            let [(old_from, had), (old_to, has)] = [0, 1].map(|step| {
                let row = &found.rows(step)[0];
                (row.revision, String::from_utf8_lossy(&row.value).parse::<i64>().unwrap())
            });
            let txn = client.txn().when(from.has_revision(old_from)).when(to.has_revision(old_to));
            let txn = txn.then(from.clone().put((had - 1).to_string()));
            if txn.then(to.clone().put((has + 1).to_string())).commit().await.unwrap().succeeded {
                break;
            }
        }
    }
}

async fn concurrent_transfers_preserve_the_total_while_leaders_are_killed(mode: Bootstrap) {
    let mut cluster = Cluster::builder().mode(mode).size(3).start().await;
    let client = cluster.client().await;
    for account in 0..ACCOUNTS {
        client.put(format!("account/{account}"), MONEY.to_string()).await.unwrap();
    }
    let mut payers = JoinSet::new();
    for first in 0..3 {
        payers.spawn(pay(cluster.client().await, first, 100));
    }
    let all = async || {
        let found = client.txn().then(prefix("account/").get()).commit().await.unwrap();
        let amount = |row: &Row| String::from_utf8_lossy(&row.value).parse::<i64>().unwrap();
        (found.rows(0).iter().map(amount).sum::<i64>(), found.revision)
    };
    for _ in 0..2 {
        replace_leader(&mut cluster).await;
        assert_eq!(all().await.0, MONEY * ACCOUNTS as i64);
    }
    while !payers.is_empty() {
        assert_eq!(all().await.0, MONEY * ACCOUNTS as i64);
        payers.try_join_next().transpose().unwrap();
    }
    // One revision for each account, and one for each payment.
    let revisions = 1 + ACCOUNTS as u64 + 300;
    assert_eq!(all().await, (MONEY * ACCOUNTS as i64, revisions));
    cluster.converge().await;
}

/// Increments a counter under a lock and records the fencing revision. Returns the number of
/// increments that are known to have succeeded.
async fn increment(client: Client, rounds: usize) -> usize {
    let mut counted = 0;
    for _ in 0..rounds {
        let lock = match client.lock("counting").await {
            Ok(lock) => lock,
            Err(Error::Lost) => continue,
            Err(error) => panic!("{error}"),
        };
        let value = client.get("count").await.unwrap().map(|value| value.bytes);
        let value = value.map_or(0, |value| String::from_utf8_lossy(&value).parse().unwrap());
        let put = key("count").put((value + 1_u64).to_string());
        let note = key("fences").append(format!("{};", lock.fencing_revision()));
        let done = client.txn().when(lock.is_mine()).then(put).then(note).commit().await;
        counted += usize::from(done.is_ok_and(|done| done.succeeded));
        // If the release fails, the other workers wait for the lease to expire.
        let _ = lock.release().await;
    }
    counted
}

async fn a_counter_under_a_lock_loses_no_increment_while_leaders_are_killed(mode: Bootstrap) {
    let mut cluster = Cluster::builder().mode(mode).size(3).start().await;
    let mut workers = JoinSet::new();
    for _ in 0..4 {
        let client = cluster.client().await.with_lock_ttl(SHORT);
        workers.spawn(increment(client, 10));
    }
    for _ in 0..3 {
        replace_leader(&mut cluster).await;
    }
    let counted: usize = workers.join_all().await.into_iter().sum();
    let client = cluster.client().await;
    let text = async |name: &str| {
        let value = client.get(name).await.unwrap().expect("no increment succeeded");
        String::from_utf8(value.bytes.to_vec()).unwrap()
    };
    let fences: Vec<u64> =
        text("fences").await.split_terminator(';').map(|fence| fence.parse().unwrap()).collect();
    assert!(fences.is_sorted_by(|a, b| a < b), "fencing revisions must increase: {fences:?}");
    assert_eq!(text("count").await, fences.len().to_string(), "an increment was lost");
    assert!((counted..=40).contains(&fences.len()) && counted > 0, "{counted}, {fences:?}");
    cluster.converge().await;
}

/// Starts `quicraft lock` and waits for the lock. Returns the process and its fencing revision.
fn spawn_holder(cluster: &Cluster, command: &[&str]) -> (Child, u64) {
    let mut holder = cluster.command();
    holder.args(["lock", "job", "--ttl", "2s"]).args(command);
    holder.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut holder = holder.spawn().unwrap();
    let mut line = String::new();
    BufReader::new(holder.stdout.as_mut().unwrap()).read_line(&mut line).unwrap();
    (holder, line.trim().parse().unwrap())
}

async fn a_holder_suspended_past_its_ttl_detects_that_it_lost_the_lock(mode: Bootstrap) {
    let cluster = Cluster::builder().mode(mode).start().await;
    let client = cluster.client().await;
    // The command prints its fencing revision, records its PID and runs forever.
    let script = "echo $LOCK_REVISION; echo $$ > pid; while :; do sleep 1; done";
    for command in [&[][..], &["--", "sh", "-c", script]] {
        let (child, fence) = spawn_holder(&cluster, command);
        assert!(client.try_lock("job").await.unwrap().is_none());
        kill_process(Pid::from_child(&child), Signal::STOP).unwrap();
        let next = client.lock("job").await.unwrap();
        assert!(next.fencing_revision() > fence);
        kill_process(Pid::from_child(&child), Signal::CONT).unwrap();
        let output = child.wait_with_output().unwrap();
        let error = String::from_utf8_lossy(&output.stderr);
        assert_eq!(output.status.code(), Some(9), "{error}");
        assert!(error.contains("the lock was lost"), "{error}");
        next.release().await.unwrap();
    }
    let pid = fs::read_to_string(cluster.path("pid")).unwrap();
    let has_exited = || !fs::exists(format!("/proc/{}", pid.trim())).unwrap();
    until("the command exits", async || has_exited().then_some(())).await;
}

async fn a_command_runs_under_the_lock_and_its_exit_code_is_passed_on(mode: Bootstrap) {
    let cluster = Cluster::builder().mode(mode).start().await;
    let client = cluster.client().await;
    let run = |args: &[&str]| cluster.cli(&[&["lock", "job"], args].concat()).status.code();
    assert_eq!(run(&["--", "sh", "-c", "exit 42"]), Some(42));
    assert_eq!(run(&["--", "sh", "-c", "kill -TERM $$"]), Some(128 + 15));
    assert_eq!(run(&["--", "no such program"]), Some(2));
    let lock = client.try_lock("job").await.unwrap().expect("the lock should be released");
    assert_eq!(run(&["--now", "--", "true"]), Some(8));
    // Deleting the holder's key lets the next client acquire the lock.
    client.delete(lock.key()).await.unwrap();
    timeout(WAIT_TIMEOUT, lock.lost()).await.unwrap();
    assert_eq!(run(&["--now", "--", "true"]), Some(0));
    let next = client.try_lock("job").await.unwrap().expect("the lock should be free");
    assert!(next.fencing_revision() > lock.fencing_revision());
    for (lock, is_mine) in [(lock, false), (next, true)] {
        let written = client.txn().when(lock.is_mine()).then(key("a").put("")).commit().await;
        assert_eq!(written.unwrap().succeeded, is_mine);
    }
}

async fn invalid_input_gets_a_clear_error(mode: Bootstrap) {
    let cluster = Cluster::builder().mode(mode).start().await;
    assert_eq!(cluster.cli(&["put", "a", "1"]).status.code(), Some(0));
    let many: String = (0..129).map(|i| format!("put k{i} v\n")).collect();
    fs::write(cluster.path("many"), many).unwrap();
    fs::write(cluster.path("twice"), "put a 1\ndel --prefix a").unwrap();
    fs::write(cluster.path("typo"), "if exists a\nputt a 1").unwrap();
    fs::write(cluster.path("json"), "{\"then\": [1]}").unwrap();
    fs::write(cluster.path("touch"), "touch missing").unwrap();
    fs::write(cluster.path("leased"), "put a 1 --lease 1f").unwrap();
    for (line, code, needle) in [
        ("put a 1 --ttl 0s", 2, "from 2s to 100years"),
        ("put a 1 --ttl=-5s", 2, "from 2s to 100years"),
        ("lease grant 1000years", 2, "from 2s to 100years"),
        ("put a 1 --lease zz", 2, "quicraft lease list"),
        ("put a 1 --lease 1f", 1, "lease not found"),
        ("lease show 1f", 1, "lease not found"),
        ("lease revoke 1f", 1, "lease not found"),
        ("lease keep 1f", 1, "lease not found"),
        ("put a 2 --if-absent", 8, "condition failed"),
        ("put a 2 --if-revision 1", 8, "last modified at revision 2"),
        ("put a 2 --if-value 2", 8, "last modified at revision 2"),
        ("put a 2 --if-absent --if-revision 2", 2, "cannot be used with"),
        ("put b 2 --if-value x", 8, "condition failed: the key does not exist"),
        ("txn many", 4, "limited to 128"),
        ("txn twice", 4, "written twice"),
        ("txn typo", 2, "typo, line 2: unknown condition `putt`"),
        ("txn json", 2, "line 1 column"),
        ("txn missing", 2, "cannot read missing"),
        ("compact 999", 4, "is in the future"),
        ("get --prefix a", 2, "scan --prefix"),
        ("undelete --prefix a --at 999", 4, "is in the future"),
        ("undelete --prefix a --at yesterday", 2, "such as 10m"),
        ("undelete --prefix a --at 2999-01-01T00:00:00Z", 2, "is in the future"),
        ("elect boss", 2, "required"),
        ("txn touch", 4, "the key does not exist"),
        ("txn touch --dry-run", 4, "the key does not exist"),
        ("txn leased --dry-run", 1, "lease not found"),
    ] {
        let output = cluster.cli(&line.split(' ').collect::<Vec<_>>());
        let error = String::from_utf8_lossy(&output.stderr);
        assert_eq!(output.status.code(), Some(code), "{line}: {error}");
        assert!(error.contains(needle) && !error.contains("panicked"), "{line}: {error}");
    }
    let output = cluster.cli(&["lock", "", "--", "true"]);
    assert_eq!(output.status.code(), Some(2), "an empty lock name is invalid: {output:?}");
    let output = cluster.cli(&["scan", "--from", "b", "--to", "a", "--count"]);
    assert_eq!(output.stdout, b"0\n", "a reversed range should be empty");
    assert_eq!(cluster.cli(&["get", "a"]).stdout, b"1", "the key was modified");
}

async fn undelete_restores_keys_in_batches_and_keeps_existing_ones(mode: Bootstrap) {
    // The transaction limit is smaller than one page of keys.
    let cluster = Cluster::builder().mode(mode).settings("txn_max = 50").start().await;
    let client = cluster.client().await;
    for i in 0..300 {
        client.put(format!("user/{i}"), "old").await.unwrap();
    }
    let before = client.put("other", "").await.unwrap().to_string();
    assert_eq!(client.delete_keys(prefix("user/")).await.unwrap().count, 300);
    client.put("user/7", "new").await.unwrap();
    let undelete = |args: &[&str]| {
        let output =
            cluster.cli(&[&["undelete", "--prefix", "user/", "--at", &before], args].concat());
        let texts = [output.stdout, output.stderr].map(|text| String::from_utf8(text).unwrap());
        (texts.concat(), output.status.code())
    };
    let (text, code) = undelete(&[]);
    assert!(text.contains("299 keys with prefix 'user/'") && text.contains("--yes"), "{text}");
    assert_eq!(code, Some(2));
    let skipped = "skipped user/7: it has another value (use --overwrite to replace it)\n";
    let done = |count: u32| {
        let restored = format!("{count} keys restored from revision {before}");
        (format!("{restored}\n{skipped}error: skipped 1 key\n"), Some(7))
    };
    assert_eq!(undelete(&["--yes"]), done(299));
    assert_eq!([undelete(&["--yes"]), undelete(&[])], [done(0), done(0)]);
    assert_eq!(&client.get("user/7").await.unwrap().unwrap().bytes[..], b"new");
    assert_eq!(&client.get("user/8").await.unwrap().unwrap().bytes[..], b"old");
    assert!(undelete(&["--yes", "--overwrite"]).0.starts_with("1 key restored"));
    assert_eq!(&client.get("user/7").await.unwrap().unwrap().bytes[..], b"old");
}

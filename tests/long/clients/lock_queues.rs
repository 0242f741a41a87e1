//! Wait queues of locks and elections: cluster outages, unrelated keys under the lock's prefix, and
//! messages that identify the current holder.

use std::future::poll_fn;
use std::io::{BufRead, BufReader};
use std::process::{Child, Stdio};
use std::task::Poll;
use std::time::Duration;

use harness::{Bootstrap, Cluster, WAIT_TIMEOUT, test_native_and_etcd, until};
use quicraft::client::{Client, Error, prefix};
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

test_native_and_etcd! {
    a_waiter_whose_key_is_deleted_requeues,
    unrelated_keys_under_the_prefix_do_not_block_a_lock,
    overwriting_the_key_of_a_holder_breaks_its_lock,
    waiters_survive_a_cluster_pause_without_duplicate_queue_entries,
    waiting_and_rejected_clients_report_the_lock_holder,
    a_lock_call_that_is_dropped_at_any_step_leaves_no_key,
}

const SHORT: Duration = Duration::from_secs(2);
const LONG: Duration = Duration::from_secs(120);

/// Counts the keys with the prefix `job/`.
async fn count(client: &Client) -> usize {
    let found = client.txn().then(prefix("job/").get()).commit().await.unwrap();
    found.rows(0).len()
}

fn start(cluster: &Cluster, line: &str) -> Child {
    let mut command = cluster.command();
    command.args(line.split(' '));
    command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap()
}

async fn waiters_survive_a_cluster_pause_without_duplicate_queue_entries(mode: Bootstrap) {
    let mut cluster = Cluster::builder().mode(mode).size(3).start().await;
    let client = cluster.client().await;
    let holder = client.with_lock_ttl(LONG).lock("job").await.unwrap();
    let mut waiting = JoinSet::new();
    for _ in 0..3 {
        let client = cluster.client().await.with_lock_ttl(SHORT).with_timeout(SHORT);
        waiting.spawn(async move { client.lock("job").await.unwrap().release().await.unwrap() });
    }
    let program = start(&cluster, "elect job me --ttl 2s --timeout 2s -- echo leads");
    until("all waiters are queued", async || (count(&client).await == 5).then_some(())).await;
    // A waiter retries only once it knows that it is queued. It then watches its predecessor.
    until("all waiters are watching", async || {
        let watches: u64 = cluster.statuses().await.iter().map(|node| node.watches).sum();
        (watches >= 4).then_some(())
    })
    .await;
    let paused_at = client.put("paused", "").await.unwrap();
    for node in 0..3 {
        cluster.pause(node).await;
    }
    // Pause the cluster for much longer than the waiters' lease TTL.
    sleep(3 * SHORT).await;
    (0..3).for_each(|node| cluster.resume(node));
    until("all waiters are requeued", async || {
        let found = client.txn().then(prefix("job/").get()).commit().await.unwrap();
        let requeued = found.rows(0).iter().filter(|row| row.create_revision > paused_at).count();
        (found.rows(0).len() == 5 && requeued == 4).then_some(())
    })
    .await;
    assert!(holder.is_held() && waiting.try_join_next().is_none());
    holder.release().await.unwrap();
    timeout(WAIT_TIMEOUT, waiting.join_all()).await.unwrap();
    let output = program.wait_with_output().unwrap();
    assert_eq!((&output.stdout[..], output.status.code()), (&b"leads\n"[..], Some(0)));
    assert_eq!(count(&client).await, 0);
}

async fn a_waiter_whose_key_is_deleted_requeues(mode: Bootstrap) {
    let cluster = Cluster::builder().mode(mode).start().await;
    let client = cluster.client().await;
    let holder = client.lock("job").await.unwrap();
    let waiting = tokio::spawn({
        let client = client.clone();
        async move { client.lock("job").await.unwrap() }
    });
    until("the waiter is queued", async || (count(&client).await == 2).then_some(())).await;
    let last = client.delete_keys(prefix("job/")).await.unwrap().revision;
    assert_eq!(timeout(WAIT_TIMEOUT, holder.lost()).await, Ok(()));
    let next = timeout(WAIT_TIMEOUT, waiting).await.unwrap().unwrap();
    assert!(next.fencing_revision() > last);
    // A cancelled waiter leaves the queue, even right after the keys were deleted.
    let cancelled = timeout(SHORT / 4, client.lock("job")).await;
    assert!(cancelled.is_err());
    until("only the holder is left", async || (count(&client).await == 1).then_some(())).await;
}

async fn unrelated_keys_under_the_prefix_do_not_block_a_lock(mode: Bootstrap) {
    let cluster = Cluster::builder().mode(mode).start().await;
    let client = cluster.client().await;
    let unrelated = client.lease(LONG).await.unwrap();
    let lease = unrelated.id();
    client.put("job/last", "today").await.unwrap();
    client.put("job/694d7ebf2f1c0e05", "a lock whose lease is gone").await.unwrap();
    for name in ["job/worker", "job/1", "job/cafe/7"] {
        client.write(name).lease(lease).put("busy").await.unwrap();
        client.write(name).lease(lease).put("busy").await.unwrap();
    }
    let lock = client.try_lock("job").await.unwrap().expect("the lock should be free");
    assert!(client.try_lock("job").await.unwrap().is_none());
    assert_eq!(client.leader_of("job").await.unwrap().unwrap().key, lock.key());
    lock.release().await.unwrap();
    assert_eq!(client.leader_of("job").await.unwrap(), None);
    // An etcd-style lock key is a queue entry, even after it is attached to a different lease.
    let etcd_lease = client.lease(LONG).await.unwrap();
    let key = format!("job/{}", etcd_lease.id());
    client.write(&*key).lease(etcd_lease.id()).put("").await.unwrap();
    assert!(client.try_lock("job").await.unwrap().is_none());
    client.write(&*key).lease(lease).put("").await.unwrap();
    assert!(client.try_lock("job").await.unwrap().is_none());
    client.delete(&*key).await.unwrap();
    assert!(client.try_lock("job").await.unwrap().is_some());
}

async fn overwriting_the_key_of_a_holder_breaks_its_lock(mode: Bootstrap) {
    let cluster = Cluster::builder().mode(mode).start().await;
    let client = cluster.client().await;
    let lock = client.lock("job").await.unwrap();
    client.put(lock.key(), "").await.unwrap();
    timeout(WAIT_TIMEOUT, lock.lost()).await.unwrap();
    let leader = client.elect("job", "a").await.unwrap();
    leader.proclaim("b").await.unwrap();
    assert!(timeout(SHORT / 4, leader.lost()).await.is_err());
    client.delete(leader.key()).await.unwrap();
    assert_eq!(leader.proclaim("c").await, Err(Error::Lost));
}

async fn waiting_and_rejected_clients_report_the_lock_holder(mode: Bootstrap) {
    let cluster = Cluster::builder().mode(mode).start().await;
    let client = cluster.client().await;
    client.put("job/last", "today").await.unwrap();
    let holder = start(&cluster, "lock job -- sleep 600");
    let row = until("a lock holder", async || client.leader_of("job").await.unwrap()).await;
    let process = format!("process {} ({})", holder.id(), String::from_utf8_lossy(&row.key));
    let refused = cluster.cli(&["lock", "job", "--now"]);
    let text = String::from_utf8_lossy(&refused.stderr);
    assert_eq!(refused.status.code(), Some(8), "{text}");
    assert!(text.contains(&process) && text.contains(", since about 20"), "{text}");
    let mut waiting = start(&cluster, "lock job -- true");
    let mut lines = BufReader::new(waiting.stderr.take().unwrap()).lines();
    let text = lines.next().unwrap().unwrap();
    assert!(text.starts_with("job: waiting for ") && text.contains(&process), "{text}");
    let text = lines.next().unwrap().unwrap();
    assert!(text.contains("also wait for the older key job/last,"), "{text}");
    client.delete(row.key).await.unwrap();
    assert!(waiting.wait().unwrap().success());
    assert_eq!(holder.wait_with_output().unwrap().status.code(), Some(9));
}

async fn a_lock_call_that_is_dropped_at_any_step_leaves_no_key(mode: Bootstrap) {
    let cluster = Cluster::builder().mode(mode).start().await;
    let client = cluster.client().await.with_lock_ttl(Duration::from_secs(3600));
    for polls in 1.. {
        let mut lock = Box::pin(client.lock("job"));
        let mut left = polls;
        let is_acquired = poll_fn(|context| {
            left -= 1;
            let is_ready = lock.as_mut().poll(context).is_ready();
            if is_ready || left == 0 { Poll::Ready(is_ready) } else { Poll::Pending }
        })
        .await;
        drop(lock);
        client.put("later", "").await.unwrap();
        until("the cleanup", async || (count(&client).await == 0).then_some(())).await;
        if is_acquired {
            break;
        }
    }
}

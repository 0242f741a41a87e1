//! Watches on real processes: across kills, restarts and snapshot installation, and through the
//! `quicraft watch` command.

use std::collections::BTreeMap;
use std::fs;
use std::io::{BufRead, BufReader, Lines, Read};
use std::os::unix::fs::PermissionsExt;
use std::os::unix::process::ExitStatusExt;
use std::process::{Child, ChildStdout, Stdio};
use std::sync::LazyLock;
use std::time::{Duration, Instant};

use harness::programs::ChildGuard;
use harness::values::incompressible;
use harness::{Bootstrap, Cluster, test_native_and_etcd, until};
use quicraft::client::{Client, Error, ScanRequest, Watch, key, prefix};
use rustix::process::{Pid, Signal, kill_process};
use tokio::runtime::Runtime;
use tokio::task::JoinSet;
use tokio::time::timeout;

test_native_and_etcd! {
    a_command_runs_for_each_change_and_its_failure_does_not_stop_the_watch,
    a_watch_warns_once_about_compaction_and_exits_when_its_reader_does,
    a_watch_resynchronizes_after_compaction,
    watchers_see_every_revision_once_through_kills_restarts_and_a_snapshot,
    a_watch_prints_a_line_for_each_change_through_a_restart,
    a_slow_watcher_sees_deletions_from_compacted_revisions,
    a_change_waits_until_its_command_can_be_started,
    a_command_runs_once_per_revision_and_once_for_the_current_values,
    a_command_runs_once_for_an_empty_range,
    a_signal_ends_a_watch_whose_output_is_blocked,
}

const WATCHERS: u64 = 20;
/// Settings that compact the Raft log early, so that a node that was down needs a snapshot.
const SHORT_LOGS: &str = "segment = \"64KiB\"\nsnapshot_after = \"128KiB\"";
const TIMEOUT: Duration = Duration::from_secs(120);
const WRITE_PAUSE_MAX: Duration = Duration::from_secs(1);

/// On the test's thread, the watchers would make every status request time out on a busy machine.
static WATCHER_RUNTIME: LazyLock<Runtime> = LazyLock::new(|| Runtime::new().unwrap());

type Rows = BTreeMap<Vec<u8>, Vec<u8>>;

/// Consumes a watch until the key `end` changes. Checks that no revision is missing, duplicated or
/// split, and returns the resulting rows.
async fn follow(watch: Watch) -> Result<Rows, Error> {
    let mut rows = Rows::new();
    let mut newest = 1;
    let mut changes = watch.since(2).start().await?;
    loop {
        let revision = changes.next_revision().await?;
        newest += 1;
        for change in &revision {
            assert_eq!(change.revision, newest, "{:?}", change.key);
            match &change.now {
                Some(row) => drop(rows.insert(change.key.to_vec(), row.value.to_vec())),
                None => drop(rows.remove(&change.key[..])),
            }
        }
        // Each transaction writes both of its keys.
        let txn_keys = revision.iter().filter(|change| change.key.starts_with(b"both")).count();
        assert!(txn_keys == 0 || txn_keys == 2, "revision {newest} is torn");
        if revision[0].key == "end" {
            return Ok(rows);
        }
    }
}

/// Writes until the task is aborted.
async fn write(client: Client) {
    for number in 0_u64.. {
        let slot = number % 50;
        let value = incompressible(16_000);
        let started = Instant::now();
        let written = match number % 5 {
            0 => {
                let put = |name: &str| key(format!("both/{name}{slot}")).put(&*value);
                client.txn().then(put("a")).then(put("b")).commit().await.map(|_| ())
            }
            1 => client.delete(format!("one/{}", slot + 1)).await.map(|_| ()),
            _ => client.put(format!("one/{slot}"), &value).await.map(|_| ()),
        };
        // A write may time out while the cluster is down.
        assert!(written.as_ref().err().is_none_or(|error| !error.outcome_known()), "{written:?}");
        // Limit the backlog that the watchers must consume at the end.
        tokio::time::sleep((3 * started.elapsed()).min(WRITE_PAUSE_MAX)).await;
    }
}

async fn watchers_see_every_revision_once_through_kills_restarts_and_a_snapshot(mode: Bootstrap) {
    let mut cluster = Cluster::builder().mode(mode).size(3).settings(SHORT_LOGS).start().await;
    let mut watchers = JoinSet::new();
    for number in 0..WATCHERS {
        let endpoints = (0..3).map(|node| cluster.endpoint(node));
        let connect = cluster.client_as("client").endpoints(endpoints).connect();
        let watch = WATCHER_RUNTIME.spawn(connect).await.unwrap().unwrap().watch(prefix(""));
        // Mix watches on the leader, on any node, and on one specific node.
        let watch = match number % 5 {
            0 => watch,
            1 => watch.local(None),
            node => watch.local(Some(node - 1)),
        };
        watchers.spawn_on(follow(watch), WATCHER_RUNTIME.handle());
    }
    let client = cluster.client().await;
    let writer = tokio::spawn(write(client.clone()));
    for _ in 0..2 {
        let leader = cluster.leader().await;
        cluster.kill9(leader);
        cluster.leader().await;
        cluster.spawn(leader);
    }
    (0..3).for_each(|node| cluster.kill9(node));
    (0..3).for_each(|node| cluster.spawn(node));

    let lagging = (cluster.leader().await + 1) % 3;
    cluster.kill9(lagging);
    cluster.until_inactive(lagging).await;
    // A snapshot purges the Raft log only up to the previous snapshot.
    for _ in 0..2 {
        let missing = until("a status", async || {
            cluster.statuses().await.iter().map(|status| status.last_log_index).max()
        })
        .await;
        until("snapshots on the other nodes", async || {
            let all = cluster.statuses().await;
            let newer = all.iter().filter(|status| status.snapshot_index > missing);
            (newer.count() == 2).then_some(())
        })
        .await;
    }
    cluster.spawn(lagging);
    until("the snapshot", async || {
        cluster.log(lagging).contains("received the snapshot").then_some(())
    })
    .await;

    writer.abort();
    let _ = writer.await;
    cluster.leader().await;
    let revision = Some(client.put("end", "").await.unwrap());
    let all = ScanRequest { revision, ..ScanRequest::default() };
    let mut stream = client.scan(all).await.unwrap();
    let mut rows = Rows::new();
    while let Some(row) = stream.next().await.unwrap() {
        rows.insert(row.key.to_vec(), row.value.to_vec());
    }
    while let Some(seen) = timeout(TIMEOUT, watchers.join_next()).await.expect("a watch stalled") {
        assert!(seen.unwrap().unwrap() == rows, "the watched changes do not match the scan");
    }
}

/// A running `quicraft watch` process and its output lines.
pub(crate) struct WatchProcess {
    child: Child,
    lines: Lines<BufReader<ChildStdout>>,
}

impl WatchProcess {
    /// Starts a watch from the first revision in the history.
    pub(crate) fn start(cluster: &Cluster, args: &[&str]) -> WatchProcess {
        let mut command = cluster.command();
        command.args(["watch", "--rev", "2"]).args(args);
        command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped());
        let mut child = command.spawn().unwrap();
        let lines = BufReader::new(child.stdout.take().unwrap()).lines();
        WatchProcess { child, lines }
    }

    pub(crate) fn next(&mut self) -> String {
        match self.lines.next() {
            Some(line) => line.unwrap(),
            None => {
                let mut errors = String::new();
                self.child.stderr.take().unwrap().read_to_string(&mut errors).unwrap();
                panic!("the watch exited: {errors}");
            }
        }
    }

    /// Stops the watch with SIGTERM. Returns its exit code and standard error.
    pub(crate) fn interrupt(self) -> (Option<i32>, String) {
        kill_process(Pid::from_child(&self.child), Signal::TERM).unwrap();
        let output = self.child.wait_with_output().unwrap();
        (output.status.code(), String::from_utf8(output.stderr).unwrap())
    }
}

async fn a_watch_prints_a_line_for_each_change_through_a_restart(mode: Bootstrap) {
    let mut cluster = Cluster::builder().mode(mode).start().await;
    let client = cluster.client().await;
    let mut all = WatchProcess::start(&cluster, &["--prefix", "a", "--prev"]);
    let mut json = WatchProcess::start(&cluster, &["a", "-o", "json"]);
    client.put("a", "1\n").await.unwrap();
    client.put("b", "x").await.unwrap();
    client.put("a", "2").await.unwrap();
    assert_eq!([all.next(), all.next()], ["2\tput\ta\t1\\n", "4\tput\ta\t2\t1\\n"]);
    // Make sure both watches have started: a watch that cannot connect initially exits immediately.
    let first = json.next();
    cluster.kill9(0);
    cluster.spawn(0);
    cluster.leader().await;
    client.delete("a").await.unwrap();
    client.put("ab", "3").await.unwrap();
    assert_eq!([all.next(), all.next()], ["5\tdel\ta\t2", "6\tput\tab\t3"]);
    let kinds = [first, json.next(), json.next()].map(|line| {
        let json: serde_json::Value = serde_json::from_str(&line).unwrap();
        (json["kind"].as_str().unwrap().to_owned(), json["revision"].as_u64().unwrap())
    });
    assert_eq!(kinds, [("put".into(), 2), ("put".into(), 4), ("del".into(), 5)]);
    assert_eq!([all.interrupt().0, json.interrupt().0], [Some(0), Some(0)]);
}

async fn a_command_runs_for_each_change_and_its_failure_does_not_stop_the_watch(mode: Bootstrap) {
    let cluster = Cluster::builder().mode(mode).start().await;
    let client = cluster.client().await;
    client.put("a", "one").await.unwrap();
    client.put("a", [0, 1, 2]).await.unwrap();
    client.delete("a").await.unwrap();
    let script = "cat > in.$WATCH_REVISION; echo $WATCH_KIND $WATCH_KEY $WATCH_VALUE; exit 3";
    let mut watcher = WatchProcess::start(&cluster, &["a", "--", "sh", "-c", script]);
    let lines = [watcher.next(), watcher.next(), watcher.next()];
    assert_eq!(lines, ["put a one", "put a", "del a"]);
    let input = |revision| fs::read(cluster.path(&format!("in.{revision}"))).unwrap();
    assert_eq!([input(2), input(3), input(4)], [&b"one"[..], &[0, 1, 2], b""]);
    client.put("a", "on").await.unwrap();
    assert_eq!(watcher.next(), "put a on");
    let (code, errors) = watcher.interrupt();
    assert_eq!(code, Some(0), "{errors}");
    assert!(
        errors.starts_with("revision 2: the command exited with code 3\nrevision 3: "),
        "{errors}"
    );
}

async fn a_watch_warns_once_about_compaction_and_exits_when_its_reader_does(mode: Bootstrap) {
    let cluster = Cluster::builder().mode(mode).start().await;
    let client = cluster.client().await;
    for value in ["1", "2", "3"] {
        client.put("a", value).await.unwrap();
    }
    assert!(cluster.cli(&["compact", "4"]).status.success());
    let mut watcher = WatchProcess::start(&cluster, &["a"]);
    assert_eq!(watcher.next(), "4\tput\ta\t3");
    let (code, errors) = watcher.interrupt();
    assert_eq!((code, errors.matches("revisions before 4 were compacted").count()), (Some(0), 1));

    let WatchProcess { child, lines } = WatchProcess::start(&cluster, &["a"]);
    drop(lines);
    client.put("a", "4").await.unwrap();
    let output = child.wait_with_output().unwrap();
    assert_eq!(output.status.code(), Some(0));

    for (line, code, needle) in [
        ("watch", 2, "required"),
        ("watch a --prefix b", 2, "cannot be used with"),
        ("watch --from b --to a", 4, ""),
        ("watch a --rev x", 2, "expected a number"),
    ] {
        let output = cluster.cli(&line.split(' ').collect::<Vec<_>>());
        let error = String::from_utf8_lossy(&output.stderr);
        assert_eq!(output.status.code(), Some(code), "{line}: {error}");
        assert!(error.contains(needle), "{line}: {error}");
    }
}

/// Strips the revision column from `quicraft watch` output lines.
fn without_revisions(lines: &[String]) -> Vec<&str> {
    lines.iter().map(|line| line.split_once('\t').unwrap().1).collect()
}

async fn a_watch_resynchronizes_after_compaction(mode: Bootstrap) {
    let cluster = Cluster::builder().mode(mode).start().await;
    let client = cluster.client().await;
    for (key, value) in [("a/old", "1"), ("a/new", "1"), ("a/new", "2"), ("b", "1")] {
        client.put(key, value).await.unwrap();
    }
    client.delete("b").await.unwrap();
    client.compact(client.put("other", "").await.unwrap()).await.unwrap();
    client.put("a/new", "3").await.unwrap();

    // The watch starts before all keys were written, so it resynchronizes every existing key.
    let mut all = WatchProcess::start(&cluster, &["--prefix", "a/"]);
    let lines = [all.next(), all.next(), all.next()];
    assert_eq!(lines, ["2\tput\ta/old\t1", "4\tput\ta/new\t2", "8\tput\ta/new\t3"]);
    let mut one = WatchProcess::start(&cluster, &["b"]);
    assert_eq!(without_revisions(&[one.next()]), ["del\tb"]);
    for watcher in [all, one] {
        let (code, errors) = watcher.interrupt();
        assert_eq!((code, errors.matches("resynchronizing").count()), (Some(0), 1), "{errors}");
    }

    let present = |args: &[&str]| {
        let mut command = cluster.command();
        command.args(["watch", "--present"]).args(args);
        command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped());
        let mut child = command.spawn().unwrap();
        let lines = BufReader::new(child.stdout.take().unwrap()).lines();
        WatchProcess { child, lines }
    };
    let mut all = present(&["--prefix", "a/"]);
    assert_eq!(without_revisions(&[all.next(), all.next()]), ["put\ta/old\t1", "put\ta/new\t3"]);
    client.put("a/old", "2").await.unwrap();
    assert_eq!(without_revisions(&[all.next()]), ["put\ta/old\t2"]);
    let mut one = present(&["b", "--", "sh", "-c", "echo $WATCH_KIND $WATCH_KEY $WATCH_VALUE"]);
    assert_eq!(one.next(), "del b");
    client.put("b", "2").await.unwrap();
    assert_eq!(one.next(), "put b 2");
    assert_eq!([all.interrupt().0, one.interrupt().0], [Some(0), Some(0)]);
}

async fn a_slow_watcher_sees_deletions_from_compacted_revisions(mode: Bootstrap) {
    let cluster = Cluster::builder().mode(mode).settings("value_max = \"4MiB\"").start().await;
    let client = cluster.client().await;
    let mut changes = client.watch(prefix("k/")).fill_gaps().start().await.unwrap();
    for key in ["k/gone", "k/left"] {
        client.put(key, "1").await.unwrap();
    }
    let mut rows = Rows::new();
    let mut follow = async |until: &str| {
        let mut gaps = 0;
        loop {
            match timeout(TIMEOUT, changes.next()).await.unwrap() {
                Err(Error::Compacted { .. }) => gaps += 1,
                change => {
                    let change = change.unwrap();
                    match &change.now {
                        Some(row) => rows.insert(change.key.to_vec(), row.value.to_vec()),
                        None => rows.remove(&change.key[..]),
                    };
                    if change.key == until {
                        return (gaps, rows.keys().cloned().collect::<Vec<_>>());
                    }
                }
            }
        }
    };
    let both = [b"k/gone".to_vec(), b"k/left".to_vec()];
    assert_eq!(follow("k/left").await, (0, both.to_vec()));
    // Write more than the connection can buffer for a client that is not reading.
    for _ in 0..40 {
        client.put("k/long", vec![b'v'; 2 << 20]).await.unwrap();
    }
    client.delete("k/long").await.unwrap();
    client.delete("k/gone").await.unwrap();
    client.compact(client.put("other", "").await.unwrap()).await.unwrap();
    client.put("k/last", "").await.unwrap();
    assert_eq!(follow("k/last").await, (1, vec![b"k/last".to_vec(), b"k/left".to_vec()]));
}

async fn a_change_waits_until_its_command_can_be_started(mode: Bootstrap) {
    let cluster = Cluster::builder().mode(mode).settings("value_max = \"4MiB\"").start().await;
    let client = cluster.client().await;
    let long = vec![b'v'; 3 << 20];
    client.put("a", &long).await.unwrap();
    client.put("a", "two").await.unwrap();
    let mut command = cluster.command();
    command.args(["watch", "a", "--rev", "2", "--", "./hook"]);
    // Passing a value to the command does not need a temporary directory.
    command.env("TMPDIR", "/nowhere").stdin(Stdio::null()).stdout(Stdio::piped());
    let mut child = command.stderr(Stdio::piped()).spawn().unwrap();
    let mut errors = BufReader::new(child.stderr.take().unwrap()).lines();
    let error = errors.next().unwrap().unwrap();
    assert!(error.starts_with("revision 2: cannot start ./hook: "), "{error}");
    assert!(error.ends_with("; retrying"), "{error}");
    // The first run of the hook does not read its standard input.
    let script = "#!/bin/sh\n[ $WATCH_REVISION = 2 ] || cat\necho \" $WATCH_REVISION\"\n";
    fs::write(cluster.path("new"), script).unwrap();
    fs::set_permissions(cluster.path("new"), fs::Permissions::from_mode(0o755)).unwrap();
    fs::rename(cluster.path("new"), cluster.path("hook")).unwrap();
    let lines = BufReader::new(child.stdout.take().unwrap()).lines();
    let mut watcher = WatchProcess { child, lines };
    assert_eq!([watcher.next(), watcher.next()], [" 2", "two 3"]);
    client.put("a", &long).await.unwrap();
    assert_eq!(watcher.next().len(), long.len() + " 4".len());
    kill_process(Pid::from_child(&watcher.child), Signal::INT).unwrap();
    assert_eq!(watcher.child.wait().unwrap().signal(), Some(Signal::INT.as_raw()));
}

async fn a_command_runs_once_per_revision_and_once_for_the_current_values(mode: Bootstrap) {
    let cluster = Cluster::builder().mode(mode).start().await;
    let client = cluster.client().await;
    let first = client.put("db/user", "ann").await.unwrap();
    let second = client.put("db/password", "1").await.unwrap();
    let current = client.put("other", "").await.unwrap();
    let handler = "echo run $WATCH_REVISION ${WATCH_KEY-}.; cat";
    let mut command = cluster.command();
    command.args("watch --prefix db/ --present --per-revision -- sh -c".split(' ')).arg(handler);
    let mut watch = ChildGuard(command.stdout(Stdio::piped()).spawn().unwrap());
    let mut lines = BufReader::new(watch.0.stdout.take().unwrap()).lines().map(Result::unwrap);
    let mut expect = |text: String| {
        assert_eq!(Vec::from_iter(lines.by_ref().take(3)), Vec::from_iter(text.lines()));
    };
    expect(format!("run {current} .\n{first}\tput\tdb/user\tann\n{second}\tput\tdb/password\t1"));

    let txn = client.txn().then(key("db/password").delete()).then(key("db/user").put("b\nob"));
    let both = txn.commit().await.unwrap().revision;
    expect(format!("run {both} .\n{both}\tdel\tdb/password\n{both}\tput\tdb/user\tb\\nob"));
}

async fn a_command_runs_once_for_an_empty_range(mode: Bootstrap) {
    let cluster = Cluster::builder().mode(mode).start().await;
    let client = cluster.client().await;
    let current = client.put("other", "").await.unwrap();
    let mut command = cluster.command();
    command.args("watch --prefix db/ --present --per-revision -- sh -c".split(' '));
    command.arg("echo $WATCH_REVISION $(wc -l)").stdout(Stdio::piped());
    let mut watch = ChildGuard(command.spawn().unwrap());
    let mut lines = BufReader::new(watch.0.stdout.take().unwrap()).lines().map(Result::unwrap);
    assert_eq!(lines.next(), Some(format!("{current} 0")));

    client.put("other", "").await.unwrap();
    let first = client.put("db/user", "ann").await.unwrap();
    client.put("other", "").await.unwrap();
    assert_eq!(lines.next(), Some(format!("{first} 1")));
}

async fn a_signal_ends_a_watch_whose_output_is_blocked(mode: Bootstrap) {
    let cluster = Cluster::builder().mode(mode).start().await;
    let client = cluster.client().await;
    for number in 0..16 {
        client.put(format!("k/{number}"), incompressible(100_000)).await.unwrap();
    }
    let mut command = cluster.command();
    command.args(["watch", "--prefix", "k/", "--present"]).stdout(Stdio::piped());
    let mut watch = ChildGuard(command.spawn().unwrap());
    watch.0.stdout.as_mut().unwrap().read_exact(&mut [0]).unwrap();
    kill_process(Pid::from_child(&watch.0), Signal::TERM).unwrap();
    assert!(until("the watch exits", async || watch.0.try_wait().unwrap()).await.success());
}

//! `quicraft status`: its text output, JSON output and exit codes.

use std::io::{BufRead, BufReader, Read};
use std::os::unix::process::ExitStatusExt;
use std::process::Stdio;

use harness::{Bootstrap, Cluster, test_native_and_etcd};
use rustix::process::{Pid, Signal, kill_process};

test_native_and_etcd! {
    a_local_read_in_the_shell_is_served_by_the_given_endpoint,
    status_watch_exits_with_the_code_of_the_last_state,
    the_exit_code_and_summary_report_which_nodes_are_down,
}

/// Runs `status` with `flags`. Returns its exit code, standard output and standard error.
fn status(cluster: &Cluster, flags: &[&str]) -> (i32, String, String) {
    let output = cluster.cli(&[&["status"], flags].concat());
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    (output.status.code().unwrap(), text(&output.stdout), text(&output.stderr))
}

/// With etcd's flags, `status` queries a killed node through its peers, so it reports the node as
/// down only after they have noticed. A native client detects the closed port itself.
async fn until_noticed(cluster: &Cluster, summary: &str) {
    if cluster.bootstrap == Bootstrap::EtcdFlags {
        cluster.until_status(&[], |it| it.stdout.contains(summary)).await;
    }
}

async fn the_exit_code_and_summary_report_which_nodes_are_down(mode: Bootstrap) {
    let mut cluster = Cluster::builder().mode(mode).size(3).start().await;
    cluster.until_status(&["--check"], |it| it.code == Some(0) && it.stderr.is_empty()).await;

    let leader = cluster.leader().await;
    let others: Vec<_> = (0..3).filter(|i| *i != leader).collect();
    cluster.kill9(others[0]);
    let summary = format!("1 of 3 voters is down (n{}): writes succeed", others[0] + 1);
    until_noticed(&cluster, &summary).await;
    let (code, text, _) = status(&cluster, &[]);
    assert_eq!(code, 0);
    assert!(text.lines().any(|line| line == summary), "{text}");
    let (code, _, error) = status(&cluster, &["--check"]);
    assert_eq!((code, error), (4, format!("error: {summary}\n")));

    cluster.kill9(others[1]);
    let summary = format!(
        "no quorum: 2 of 3 voters are down (n{}, n{}); writes are blocked",
        others[0] + 1,
        others[1] + 1
    );
    until_noticed(&cluster, &summary).await;
    let (code, text, _) = status(&cluster, &[]);
    assert_eq!(code, 0);
    assert!(text.lines().any(|line| line == summary), "{text}");
    let (code, text, error) = status(&cluster, &["--check", "-o", "json"]);
    assert_eq!((code, error), (3, format!("error: {summary}\n")));
    let json: serde_json::Value = serde_json::from_str(&text).unwrap();
    assert_eq!((&json["takes_writes"], &json["problem"]), (&false.into(), &summary.into()));

    cluster.kill9(leader);
    assert_eq!(status(&cluster, &[]).0, 3);
}

async fn status_watch_exits_with_the_code_of_the_last_state(mode: Bootstrap) {
    let mut cluster = Cluster::builder().mode(mode).start().await;
    for (signal, code) in [(Signal::INT, 130), (Signal::TERM, 0), (Signal::INT, 3)] {
        let mut command = cluster.command();
        command.args(["status", "--watch"]);
        let mut child = command.stdout(Stdio::piped()).stderr(Stdio::null()).spawn().unwrap();
        let mut lines = BufReader::new(child.stdout.take().unwrap());
        let mut line = String::new();
        let expected = if code == 3 { "writes are blocked" } else { "n1" };
        if code == 3 {
            lines.read_line(&mut line).unwrap();
            cluster.kill9(0);
        }
        while !line.contains(expected) {
            line.clear();
            assert!(lines.read_line(&mut line).unwrap() > 0, "unexpected end of output");
        }
        kill_process(Pid::from_child(&child), signal).unwrap();
        let mut rest = String::new();
        lines.read_to_string(&mut rest).unwrap();
        assert!(rest.is_empty() || rest.ends_with('\n'), "{rest:?}");
        let status = child.wait().unwrap();
        assert_eq!(status.code().or(status.signal().map(|signal| 128 + signal)), Some(code));
    }
}

async fn a_local_read_in_the_shell_is_served_by_the_given_endpoint(mode: Bootstrap) {
    let mut cluster = Cluster::builder().mode(mode).size(3).relay().start().await;
    let client = cluster.client().await;
    client.put("key", "old").await.unwrap();
    cluster.converge().await;
    let stale = (cluster.leader().await + 1) % 3;
    cluster.relay.as_ref().unwrap().isolate(stale, true);
    client.put("key", "new").await.unwrap();

    std::fs::write(cluster.path("script"), "get key --local\n").unwrap();
    let script = std::fs::File::open(cluster.path("script")).unwrap();
    let mut shell = cluster.command();
    let output =
        shell.args(["shell", "--endpoints", &cluster.endpoint(stale)]).stdin(script).output();
    assert_eq!(output.unwrap().stdout, b"old\n");
}

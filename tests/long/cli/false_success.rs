//! Exit code 0 means that everything was done: with a closed pipe, with a full disk, and with an
//! argument that looks like a flag.

use std::fs::{self, File};
use std::io::pipe;
use std::process::Stdio;

use harness::{Bootstrap, Cluster, Process, documents, test_native_and_etcd};
use quicraft::client::{Client, ScanRequest};

test_native_and_etcd! {
    writes_finish_after_the_reader_has_closed_the_pipe,
    writes_finish_or_stop_with_an_error_if_the_output_disk_is_full,
    a_failure_keeps_its_exit_code_without_output,
    endless_output_stops_at_a_closed_pipe,
    an_argument_that_looks_like_the_help_flag_is_rejected,
    a_revision_or_limit_of_zero_is_not_set,
    a_dry_run_says_that_it_has_changed_nothing,
}

/// Commands that write, each with the resulting keys and values. They start with `a=1 b=1 c=1`.
const WRITES: [(&str, &str); 11] = [
    ("put a 2", "a=2 b=1 c=1"),
    ("put a 2 --prev --ttl 1h", "a=2 b=1 c=1"),
    ("append a 2", "a=12 b=1 c=1"),
    ("del a b c", ""),
    ("del a b --prev -o json", "c=1"),
    ("del --prefix '' --allow-empty-prefix --yes --prev", ""),
    ("txn script", "a=1 b=2 c=1 d=2"),
    ("import rows", "a=1 b=1 c=1 d=3"),
    ("lease revoke $(quicraft lease grant 1h)", "a=1 b=1 c=1"),
    ("undelete --prefix '' --yes --at $(($(quicraft del a) - 1))", "a=1 b=1 c=1"),
    ("compact $(quicraft put a 2)", "a=2 b=1 c=1"),
];

async fn start(mode: Bootstrap) -> (Cluster, Client) {
    let cluster = Cluster::builder().mode(mode).start().await;
    fs::write(cluster.path("script"), "put b 2\nscan\nget a\nput d 2\n").unwrap();
    fs::write(cluster.path("rows"), r#"{"key": "d", "value": "3"}"#).unwrap();
    let client = cluster.client().await;
    (cluster, client)
}

fn closed_pipe() -> Stdio {
    pipe().unwrap().1.into()
}

fn full_disk() -> Stdio {
    File::create("/dev/full").unwrap().into()
}

/// Resets the keys, and runs a command. Returns its exit code and the resulting keys and values.
async fn run(cluster: &Cluster, client: &Client, line: &str, stdout: Stdio) -> (i32, String) {
    client.delete("d").await.unwrap();
    for key in ["a", "b", "c"] {
        client.put(key, "1").await.unwrap();
    }
    let mut command = documents::shell(&cluster.path(""), &format!("quicraft {line}"));
    let output = command.stdout(stdout).output().unwrap();
    let mut scan = client.scan(ScanRequest::default()).await.unwrap();
    let mut rows = Vec::new();
    while let Some(row) = scan.next().await.unwrap() {
        rows.push(format!("{}={}", row.key.escape_ascii(), row.value.escape_ascii()));
    }
    (output.status.code().unwrap(), rows.join(" "))
}

async fn writes_finish_after_the_reader_has_closed_the_pipe(mode: Bootstrap) {
    let (cluster, client) = start(mode).await;
    for (line, rows) in WRITES.into_iter().chain([("shell < script", "a=1 b=2 c=1 d=2")]) {
        assert_eq!(run(&cluster, &client, line, closed_pipe()).await, (0, rows.into()), "{line}");
    }
}

async fn writes_finish_or_stop_with_an_error_if_the_output_disk_is_full(mode: Bootstrap) {
    let (cluster, client) = start(mode).await;
    for (line, rows) in WRITES.into_iter().chain([("shell < script", "a=1 b=2 c=1")]) {
        assert_eq!(run(&cluster, &client, line, full_disk()).await, (6, rows.into()), "{line}");
    }
    for line in ["import rows --dry-run", "txn script --dry-run", "client list"] {
        assert_eq!(run(&cluster, &client, line, full_disk()).await.0, 2, "{line}");
    }
}

async fn a_failure_keeps_its_exit_code_without_output(mode: Bootstrap) {
    let (cluster, client) = start(mode).await;
    fs::write(cluster.path("unmet"), "if missing a\nthen put a 2\n").unwrap();
    for stdout in [closed_pipe, full_disk] {
        assert_eq!(run(&cluster, &client, "txn unmet", stdout()).await.0, 8);
        assert_eq!(run(&cluster, &client, "del a x b", stdout()).await, (1, "c=1".into()));
    }
    assert_eq!(run(&cluster, &client, "get a x", closed_pipe()).await.0, 1);
    assert_eq!(run(&cluster, &client, "shell < unmet", closed_pipe()).await.0, 2);
}

async fn endless_output_stops_at_a_closed_pipe(mode: Bootstrap) {
    let (cluster, client) = start(mode).await;
    client.put("a", "1").await.unwrap();
    let _leadership = client.elect("mail", "me").await.unwrap();
    for line in ["status --watch", "watch a --present", "elect mail --observe"] {
        let mut command = cluster.command();
        command.args(line.split(' ')).stdout(closed_pipe());
        let mut process = Process::spawn(&mut command, &cluster.path("command.log"));
        assert!(process.exit().await.success(), "{line}");
    }
}

async fn an_argument_that_looks_like_the_help_flag_is_rejected(mode: Bootstrap) {
    let (cluster, client) = start(mode).await;
    fs::write(cluster.path("script"), "put a '-h db'\n").unwrap();
    for line in [
        "put a '-h db -p 5432'",
        "put help -host",
        "append a -hx",
        "del a -hx",
        "txn script",
        "import -hx",
        "undelete -hx --at 1",
        "lock -hx -- true",
        "elect mail -host -- true",
        "member remove -hx",
        "snapshot save -hx",
        "shell < script",
    ] {
        let unchanged = (2, "a=1 b=1 c=1".into());
        assert_eq!(run(&cluster, &client, line, Stdio::null()).await, unchanged, "{line}");
    }
    let written = run(&cluster, &client, "put -- a '-h db'", Stdio::null()).await;
    assert_eq!(written, (0, "a=-h db b=1 c=1".into()));
    for line in ["put -h", "put a --help", "help put"] {
        assert_eq!(run(&cluster, &client, line, Stdio::null()).await.0, 0, "{line}");
    }
}

async fn a_revision_or_limit_of_zero_is_not_set(mode: Bootstrap) {
    let (cluster, client) = start(mode).await;
    client.put("a", "latest").await.unwrap();
    for line in [
        "quicraft get a --rev 0",
        "quicraft scan --rev 0 --limit 0",
        "quicraft export --rev 0",
        "echo 'scan --rev 0 --limit 0' | quicraft txn",
        r#"echo '{"then": [{"get": {"keys": "a", "rev": 0, "limit": 0}}]}' | quicraft txn"#,
    ] {
        let (succeeded, text) = documents::run(&cluster.path(""), line);
        assert!(succeeded && text.contains("latest"), "{line}: {text}");
    }
}

async fn a_dry_run_says_that_it_has_changed_nothing(mode: Bootstrap) {
    let (cluster, client) = start(mode).await;
    let line = "txn script --dry-run 2>&1 | grep 'nothing was changed'";
    assert_eq!(run(&cluster, &client, line, Stdio::null()).await, (0, "a=1 b=1 c=1".into()));
}

//! `export`, `import` and `undelete`, including the lookup of a revision by time. Leased keys are
//! skipped by default, because a copied lock key would have no owner and would never expire.

use std::collections::BTreeMap;
use std::fs;
use std::io::Write;
use std::os::unix::process::ExitStatusExt;
use std::process::{Output, Stdio};
use std::time::{Duration, Instant};

use harness::documents;
use harness::values::incompressible;
use harness::{Bootstrap, Cluster, test_native_and_etcd, until};
use quicraft::batch_size;
use quicraft::client::{Error, prefix};
use rustix::process::{Pid, Signal, kill_process};
use serde_json::json;

test_native_and_etcd! {
    export_import_and_undelete_skip_leased_keys_and_report_the_count,
    an_interrupted_import_reports_its_progress,
    a_killed_undelete_leaves_no_partial_copy,
    an_import_has_the_same_result_with_any_batch_size,
    a_time_resolves_to_a_revision_or_is_rejected,
    import_suggests_a_command_to_convert_other_formats,
    each_suggested_conversion_preserves_the_data,
    a_range_delete_prints_the_command_that_undoes_it,
}

/// Returns the exit code, standard output and standard error of a command.
fn outcome(output: Output) -> (Option<i32>, String, String) {
    let text = |bytes| String::from_utf8(bytes).unwrap();
    (output.status.code(), text(output.stdout), text(output.stderr))
}

async fn export_import_and_undelete_skip_leased_keys_and_report_the_count(mode: Bootstrap) {
    let first = Cluster::builder().mode(mode).start().await;
    let client = first.client().await;
    client.put("app/cfg", "1").await.unwrap();
    let lock = client.lock("app/deploy").await.unwrap();
    let day = Duration::from_secs(86_400);
    let session = client.write("app/session").ttl(day).put("ann").await.unwrap();
    let run = |args: &[&str]| outcome(first.cli(args));
    let skipped = "skipped 2 keys with a lease (use --leased to include them)\n";

    let line = "{\"key\":\"app/cfg\",\"value\":\"1\"}\n";
    assert_eq!(run(&["export"]), (Some(0), line.into(), skipped.into()));
    assert_eq!(run(&["export", "few"]), (Some(0), "1 key at revision 4\n".into(), skipped.into()));
    assert_eq!(run(&["export", "all", "--leased"]).1, "3 keys at revision 4\n");
    fs::write(first.path("rows"), run(&["scan", "-o", "json"]).1).unwrap();

    lock.release().await.unwrap();
    client.delete_keys(prefix("app/")).await.unwrap();
    for file in ["all", "rows"] {
        let written = (Some(0), "1 key written\n".to_owned(), skipped.to_owned());
        assert_eq!(run(&["import", file]), written, "{file}");
    }
    client.delete("app/cfg").await.unwrap();
    let at = session.revision.to_string();
    let undelete = ["undelete", "--prefix", "app/", "--at", &at, "--yes"];
    let restored = |keys| format!("{keys} restored from revision {at}\n");
    let (code, text, notes) = run(&undelete);
    assert_eq!((code, text), (Some(7), restored("2 keys")));
    assert!(
        notes.contains("it belongs to a lock") && notes.ends_with("skipped 1 key\n"),
        "{notes}"
    );
    let again = client.try_lock("app/deploy").await.unwrap().expect("the lock should be free");
    again.release().await.unwrap();

    // With `--leased`, a key whose lease has ended is copied without it.
    assert_eq!(
        run(&[&undelete[..], &["--leased"]].concat()),
        (Some(0), restored("1 key"), "".into())
    );
    let again = client.try_lock("app/deploy").await.unwrap();
    again.expect("a lock key without a lease should not block").release().await.unwrap();
    client.delete_keys(prefix("app/")).await.unwrap();
    assert_eq!(
        run(&["import", "all", "--leased"]),
        (Some(0), "3 keys written\n".into(), "".into())
    );
}

async fn a_time_resolves_to_a_revision_or_is_rejected(mode: Bootstrap) {
    let cluster = Cluster::builder().mode(mode).start().await;
    let client = cluster.client().await;
    let written = client.put("k/a", "1").await.unwrap();
    let known = Instant::now();
    assert_eq!(client.revision_ago(Duration::ZERO).await, Ok(written));
    // The delete must get a later timestamp than the put, by more than a request takes.
    tokio::time::sleep(Duration::from_secs(1)).await;
    client.delete("k/a").await.unwrap();
    // The time is relative to the request's arrival, so a delayed request can find the delete.
    until("the revision before the delete", async || {
        (client.revision_ago(known.elapsed()).await == Ok(written)).then_some(())
    })
    .await;

    let run = |at: &str| outcome(cluster.cli(&["undelete", "--prefix", "k/", "--at", at, "--yes"]));
    let (code, out, error) = run("10h");
    assert_eq!((code, &*out), (Some(4), ""), "{error}");
    let oldest = error.split("the oldest available time is ").nth(1).unwrap();
    let (oldest, rest) = oldest.split_once(' ').unwrap();
    assert!(rest.contains("at revision 1"), "{error}");
    assert_eq!(run(oldest).0, Some(0), "the suggested time should be accepted: {error}");
    let (code, _, error) = run(oldest.trim_end_matches('Z'));
    assert_eq!(code, Some(2));
    assert!(error.contains(&format!("{oldest} is UTC")), "{error}");

    let last = client.put("k/b", "").await.unwrap();
    client.compact(last).await.unwrap();
    let compacted = client.revision_ago(known.elapsed()).await;
    assert!(
        matches!(compacted, Err(Error::BeforeHistory { oldest, .. }) if oldest == last),
        "{compacted:?}"
    );
}

/// The inputs imitate files written by `jq`, `consul`, `etcdctl` and Windows tools.
async fn import_suggests_a_command_to_convert_other_formats(mode: Bootstrap) {
    let cluster = Cluster::builder().mode(mode).start().await;
    let import = |content: &[u8], flags: &[&str]| {
        fs::write(cluster.path("file"), content).unwrap();
        outcome(cluster.cli(&[&["import", "file"], flags].concat()))
    };
    let line = "{\"key\": \"a\", \"value\": \"1\"}\n";
    let utf_16: Vec<u8> =
        format!("\u{feff}{line}").encode_utf16().flat_map(u16::to_le_bytes).collect();
    for (content, hint) in [
        (&b"{\n  \"key\": \"a\",\n  \"value\": \"1\"\n}\n"[..], "jq -c ."),
        (b"[\r\n  {\"key\": \"a\", \"flags\": 0, \"value\": \"MQ==\"}\r\n]\r\n", "jq -c '.[]"),
        (b"{\"kvs\":[{\"key\":\"YQ==\",\"value\":\"MQ==\"}]}\n", "jq -c '.kvs[]"),
        (b"{\"key\": \"caf\xe9\", \"value\": \"1\"}\n", "iconv -f WINDOWS-1252"),
        (b"{\"key\": \"a\", \"value\": \"1\", \"ttl\": 30}\n", "never expire"),
    ] {
        let (code, _, text) = import(content, &[]);
        let is_clear = text.contains("file line 1: ") && text.contains(hint);
        assert!(code == Some(2) && is_clear, "{hint}: {text}");
    }
    let checked = (Some(0), "1 key can be written\n".to_owned(), String::new());
    assert_eq!(import(line.as_bytes(), &["--dry-run"]), checked);
    assert_eq!(import(&utf_16, &["--dry-run"]), checked);
    assert_eq!(import(format!("{line}no").as_bytes(), &["--dry-run"]).0, Some(2));
    assert_eq!(cluster.client().await.get("a").await.unwrap(), None);
}

/// Each dump has `dump/a` with the value `café` and an empty `dump/b`. If its format has leases, it
/// also has `dump/c`, which must be skipped.
async fn each_suggested_conversion_preserves_the_data(mode: Bootstrap) {
    const ETCD: &str = r#"{"header":{"revision":4},"kvs":[
        {"key":"ZHVtcC9h","create_revision":2,"mod_revision":2,"version":1,"value":"Y2Fmw6k="},
        {"key":"ZHVtcC9i","create_revision":3,"mod_revision":3,"version":1},
        {"key":"ZHVtcC9j","create_revision":4,"mod_revision":4,"version":1,"value":"eA==",
         "lease":7587849401504590123}],"count":3}"#;
    const CONSUL: &str = r#"[{"key":"dump/a","flags":0,"value":"Y2Fmw6k="},
        {"key":"dump/b","flags":7,"value":""}]"#;
    const ROWS: &str = r#"{"key":"dump/a","value":"café"} {"key":"dump/b","value":""}"#;
    let cluster = Cluster::builder().mode(mode).start().await;
    let client = cluster.client().await;
    let expiring = r#"jq -c '., {key: "dump/c", value: "x", ttl: 30}'"#;
    for (source, shape) in [
        (ETCD, "jq -c ."),
        (ETCD, "jq ."),
        (ETCD, "jq -c '.kvs[]'"),
        (ETCD, "jq '.kvs[]'"),
        (ETCD, "jq .kvs"),
        (ETCD, "jq -c '.kvs[] |= map_values(tostring)' | gzip"),
        (CONSUL, "jq --tab ."),
        (CONSUL, "jq -c ."),
        (CONSUL, "jq -c '.[]'"),
        (ROWS, "jq -s ."),
        (ROWS, "jq -c . | tr '\\n' '\\r'"),
        (ROWS, "jq -c . | iconv -f UTF-8 -t WINDOWS-1252"),
        (ROWS, expiring),
        (ROWS, &format!("{expiring} | jq -c '.comment = 1'")),
    ] {
        // Only the advice for an array has a second command, which is for Consul.
        for choice in 0..=usize::from(source == CONSUL) {
            fs::write(cluster.path("dump"), source).unwrap();
            convert_and_import(&cluster, shape, choice);
            let stored = client.txn().then(prefix("dump/").delete().previous()).commit().await;
            let stored = stored.unwrap();
            let rows = stored.rows(0).iter().map(|row| (&row.key[..], &row.value[..]));
            let expected = [(&b"dump/a"[..], "café".as_bytes()), (b"dump/b", b"")];
            assert_eq!(Vec::from_iter(rows), expected, "{shape} of {source}");
        }
    }
}

/// Applies `first` to the file `dump`, and then each command that `import` suggests, until it
/// succeeds. `choice` selects among several suggestions.
fn convert_and_import(cluster: &Cluster, first: &str, choice: usize) {
    let mut command = first.to_owned();
    for _ in 0..4 {
        let line = format!("({command}) < dump > next && mv next dump && quicraft import dump");
        let (succeeded, text) = documents::run(&cluster.path(""), &line);
        if succeeded {
            return;
        }
        let is_filter =
            |it: &&str| ["jq ", "tr ", "iconv ", "gunzip"].iter().any(|n| it.starts_with(n));
        let suggested = text.split('`').filter(is_filter).take(choice + 1).last();
        command = suggested.unwrap_or_else(|| panic!("{line}: {text}")).to_owned();
    }
    panic!("the conversions of {first} do not end: {command}");
}

// Modes: native only, because a full store does not compact its history with etcd's flags.
#[tokio::test]
async fn undelete_outlasts_the_compaction_that_it_causes() {
    let cluster = Cluster::builder().settings("store_max = \"16MiB\"").start().await;
    let client = cluster.client().await;
    for i in 0..100 {
        client.put(format!("big/{i}"), incompressible(100_000)).await.unwrap();
    }
    let at = (client.delete_keys(prefix("big/")).await.unwrap().revision - 1).to_string();
    let (code, text, notes) = outcome(cluster.cli(&[
        "undelete",
        "--prefix",
        "big/",
        "--at",
        &at,
        "--yes",
        "--timeout",
        "60s",
    ]));
    assert!(code == Some(0) && text.starts_with("100 keys restored"), "{text}{notes}");
    assert!(!fs::exists(notes.trim().split_once("kept in ").unwrap().1).unwrap());
    cluster.until_audited(json!({"action": "compact"})).await;
    let (_, _, error) = outcome(cluster.cli(&["get", "big/1", "--rev", &at]));
    assert!(error.contains("compacted") && error.contains("backup"), "{error}");
}

async fn a_range_delete_prints_the_command_that_undoes_it(mode: Bootstrap) {
    let cluster = Cluster::builder().mode(mode).start().await;
    let client = cluster.client().await;
    client.put("-it's/a", "1").await.unwrap();
    fs::write(cluster.path("txn"), "del --from + --to a\n").unwrap();
    let flag = if mode == Bootstrap::EtcdFlags { "--cacert=pki/ca.crt" } else { "--certs=certs" };
    for delete in [&["del", "--prefix=-it's/", "--yes", flag][..], &["txn", "txn"]] {
        let (_, _, notes) = outcome(cluster.cli(delete));
        let (_, text) =
            documents::run(&cluster.path(""), notes.trim().strip_prefix("to undo: ").unwrap());
        assert!(text.starts_with("1 key restored"), "{notes}{text}");
    }
}

async fn an_interrupted_import_reports_its_progress(mode: Bootstrap) {
    let cluster = Cluster::builder().mode(mode).start().await;
    let client = cluster.client().await;
    for (key, signal) in [("int", Signal::INT), ("term", Signal::TERM)] {
        // The tests may run as a background job, which ignores SIGINT.
        let mut command = cluster.command_of("env");
        command.arg("--default-signal").arg(&cluster.binary).args(["import", "-"]);
        let mut import = command.stdin(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
        let mut input = import.stdin.take().unwrap();
        // Each write to a key waits for the previous one, so only the last can be in flight.
        for value in 1..=3 {
            writeln!(input, r#"{{"key": "{key}", "value": "{value}", "lease": 0}}"#).unwrap();
        }
        until("the last line", async || {
            client.get(key).await.unwrap().filter(|it| it.bytes == "3")
        })
        .await;
        kill_process(Pid::from_child(&import), signal).unwrap();
        let output = import.wait_with_output().unwrap();
        assert_eq!(output.status.signal(), Some(signal.as_raw()));
        let (.., error) = outcome(output);
        let reports = [
            "line 4: interrupted; all earlier lines were imported (3)\n",
            "line 3: interrupted; all earlier lines were imported (2), and the lines up to 3 may",
        ];
        assert!(reports.iter().any(|report| error.contains(report)), "{error}");
    }
}

/// A `txn_max` of 4 makes the node reject the larger batches.
async fn an_import_has_the_same_result_with_any_batch_size(mode: Bootstrap) {
    let cluster = Cluster::builder().mode(mode).settings("txn_max = 4").start().await;
    let client = cluster.client().await;
    for size in [1, 2, 3, 4, 5, 6, 7, 8, 128] {
        // The keys repeat at all distances, and some values exceed a batch.
        let rows = (0..300).map(|line: usize| {
            let padding = " ".repeat(if line.is_multiple_of(37) { 20_000 } else { 0 });
            (format!("{size}/{}", line * line % 211), format!("{line}{padding}"))
        });
        let lines =
            rows.clone().map(|(key, value)| format!("{}\n", json!({"key": key, "value": value})));
        fs::write(cluster.path("file"), lines.collect::<String>()).unwrap();
        let mut import = cluster.command_of(&cluster.binary);
        import.args(["import", "file"]).env(batch_size::VARIABLE, size.to_string());
        let (code, text, error) = outcome(import.output().unwrap());
        assert!(code == Some(0) && text.starts_with("300 keys written"), "{text}{error}");

        let stored = client.txn().then(prefix(format!("{size}/")).get()).commit().await.unwrap();
        let stored = stored.rows(0).iter().map(|row| (&row.key[..], &row.value[..]));
        let expected = BTreeMap::from_iter(rows);
        let expected = expected.iter().map(|(key, value)| (key.as_bytes(), value.as_bytes()));
        assert!(stored.eq(expected), "batches of {size}");
    }
}

// Modes: native only, because `cert client --prefix` needs Quicraft's CA.
#[tokio::test]
async fn an_import_names_the_denied_line_within_a_batch() {
    let cluster = Cluster::builder().start().await;
    documents::run_until(&cluster.path(""), "quicraft cert client app --prefix app/", |_| true);
    let key = |line| if line == 70 { "other".to_owned() } else { format!("app/{line:03}") };
    let lines = (1..=100).map(|line| format!("{}\n", json!({"key": key(line), "value": ""})));
    fs::write(cluster.path("file"), lines.collect::<String>()).unwrap();

    let (code, _, error) = outcome(cluster.cli(&["import", "file", "--name", "app"]));
    assert!(code == Some(7) && error.contains("file line 70: "), "{error}");
    assert!(error.contains("all earlier lines were imported (69)"), "{error}");
    let client = cluster.client().await;
    for line in 1..70 {
        assert!(client.get(key(line)).await.unwrap().is_some(), "line {line}");
    }

    // The failure must not wait for the next line of an open pipe.
    let mut command = cluster.command_of(&cluster.binary);
    command.args(["import", "-", "--name", "app"]).stdin(Stdio::piped()).stderr(Stdio::null());
    let mut import = command.spawn().unwrap();
    let mut input = import.stdin.take().unwrap();
    writeln!(input, "{}", json!({"key": key(70), "value": ""})).unwrap();
    assert!(!until("the import's exit", async || import.try_wait().unwrap()).await.success());
}

async fn a_killed_undelete_leaves_no_partial_copy(mode: Bootstrap) {
    let cluster = Cluster::builder().mode(mode).start().await;
    let client = cluster.client().await;
    let lines =
        (0..3000).map(|n| format!("{}\n", json!({"key": format!("u/{n:04}"), "value": ""})));
    fs::write(cluster.path("file"), lines.collect::<String>()).unwrap();
    assert!(cluster.cli(&["import", "file"]).status.success());
    let at = (client.delete_keys(prefix("u/")).await.unwrap().revision - 1).to_string();

    fs::create_dir(cluster.path("tmp")).unwrap();
    let mut command = cluster.command_of(&cluster.binary);
    command.args(["undelete", "--prefix", "u/", "--at", &at, "--yes"]);
    command.env("TMPDIR", cluster.path("tmp")).env(batch_size::VARIABLE, "1");
    let mut undelete = command.stdout(Stdio::null()).spawn().unwrap();
    until("the first key", async || client.get("u/0000").await.unwrap()).await;
    undelete.kill().unwrap();
    undelete.wait().unwrap();

    // A store with little free space makes the command keep its complete copy.
    for copy in fs::read_dir(cluster.path("tmp")).unwrap() {
        assert_eq!(fs::read_to_string(copy.unwrap().path()).unwrap().lines().count(), 3000);
    }
}

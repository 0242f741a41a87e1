//! Everyday CLI commands against a real node: their output and exit codes.

use std::fs::File;
use std::io::Write;
use std::process::{Output, Stdio};

use harness::{Bootstrap, Cluster, documents, test_each_mode, test_size};

test_each_mode! {
    multi_key_commands_print_a_row_per_key_and_report_missing_keys,
    a_prefix_is_removed_only_with_yes,
    a_script_continues_only_after_a_failed_read,
    a_txn_block_in_a_script_runs_atomically,
    the_undo_command_needs_no_variables,
}

/// Returns the standard output, standard error and exit code of a command.
fn outcome(output: &Output) -> (&str, &str, Option<i32>) {
    let text = |bytes| std::str::from_utf8(bytes).unwrap();
    (text(&output.stdout), text(&output.stderr), output.status.code())
}

fn run(cluster: &Cluster, line: &str) -> (String, String, i32) {
    let output = cluster.cli(&line.split(' ').collect::<Vec<_>>());
    let (out, error, code) = outcome(&output);
    (out.to_owned(), error.to_owned(), code.unwrap())
}

/// Runs `quicraft shell` with `text` as its standard input.
fn script(cluster: &Cluster, args: &[&str], text: &[u8]) -> Output {
    let mut command = cluster.command();
    command.arg("shell").args(args);
    command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut child = command.spawn().unwrap();
    child.stdin.take().unwrap().write_all(text).unwrap();
    child.wait_with_output().unwrap()
}

async fn multi_key_commands_print_a_row_per_key_and_report_missing_keys(bootstrap: Bootstrap) {
    let cluster = Cluster::builder().mode(bootstrap).start().await;
    let client = cluster.client().await;
    for (key, value) in [("a", "1"), ("b", "2\n"), ("c", "3")] {
        client.put(key, value).await.unwrap();
    }
    let run = |line: &str| run(&cluster, line);
    assert_eq!(run("get b"), ("2\n".into(), String::new(), 0));
    assert_eq!(run("get x"), (String::new(), String::new(), 1));
    assert_eq!(run("get a x b"), ("a\t1\nb\t2\\n\n".into(), "not found: x\n".into(), 1));
    let (json, _, code) = run("get a c -o json");
    let rows: Vec<serde_json::Value> =
        json.lines().map(|line| serde_json::from_str(line).unwrap()).collect();
    assert_eq!((rows.len(), code), (2, 0));
    assert_eq!((&rows[1]["key"], &rows[1]["value"]), (&"c".into(), &"3".into()));

    // `del` prints exactly the keys that it removed.
    assert_eq!(run("del x"), (String::new(), "not found: x\n".into(), 1));
    let (removed, missing, code) = run("del a x b");
    let keys: Vec<_> = removed.lines().map(|row| row.split_once('\t').unwrap().0).collect();
    assert_eq!((keys, missing.as_str(), code), (vec!["a", "b"], "not found: x\n", 1));
    assert_eq!(run("scan --count").0, "1\n");
    let (revision, error, code) = run("del c");
    assert!(revision.trim_end().parse::<u64>().is_ok(), "{revision}");
    assert_eq!((error.as_str(), code), ("", 0));
    let json: serde_json::Value = serde_json::from_str(&run("del c -o json").0).unwrap();
    assert_eq!(json["existed"], false);
}

async fn a_prefix_is_removed_only_with_yes(bootstrap: Bootstrap) {
    let cluster = Cluster::builder().mode(bootstrap).start().await;
    let client = cluster.client().await;
    let keys = test_size(5, 600);
    for i in 0..keys {
        client.put(format!("user/{i}"), "x").await.unwrap();
    }
    client.put("users", "x").await.unwrap();
    let (out, error, code) = run(&cluster, "del --prefix user/");
    assert_eq!((out.as_str(), code), ("", 2));
    let advice = format!("add --yes to delete {keys} keys with prefix 'user/'");
    assert!(error.contains(&advice), "{error}");
    let removed = format!("{keys} keys removed at revision {}\n", keys + 3);
    assert_eq!(run(&cluster, "rm --prefix user/ --yes").0, removed);
    assert_eq!(run(&cluster, "ls").0, "users\tx\n");
    // No confirmation is needed if no key matches.
    assert_eq!(run(&cluster, "del --prefix user/").0, "0 keys removed\n");
    let json = run(&cluster, "del --prefix u --yes -o json").0;
    let json: serde_json::Value = serde_json::from_str(&json).unwrap();
    assert_eq!(json, serde_json::json!({"keys": 1, "revision": keys + 4}));
}

async fn the_undo_command_needs_no_variables(bootstrap: Bootstrap) {
    let cluster = Cluster::builder().mode(bootstrap).start().await;
    run(&cluster, "put a 1");
    let (_, note, _) = run(&cluster, "del --prefix a --yes");
    let undo = note.trim().strip_prefix("to undo: ").unwrap();
    let (_, output) = documents::run(&cluster.path(""), &format!("env -i PATH=\"$PATH\" {undo}"));
    assert_eq!(run(&cluster, "get a").0, "1", "{undo}: {output}");
}

async fn a_script_continues_only_after_a_failed_read(bootstrap: Bootstrap) {
    let cluster = Cluster::builder().mode(bootstrap).start().await;
    let text =
        b"\xEF\xBB\xBFSET a 'x y'  # a comment\r\n\n# another\nput b \xff\nget a\nget missing\n\
                 GET b\nget a -o json\nget --help\nget a b";
    let output = script(&cluster, &[], text);
    let lines: Vec<&[u8]> = output.stdout.split(|byte| *byte == b'\n').collect();
    let errors = String::from_utf8(output.stderr).unwrap();
    assert!(lines[0].iter().all(u8::is_ascii_digit), "{errors}");
    assert_eq!(lines[2..4], [&b"x y"[..], b"\xff"], "{errors}");
    assert!(String::from_utf8_lossy(lines[4]).contains("\"key\":\"a\""));
    assert!(lines[5].starts_with(b"Print the value of one or more keys"));
    assert_eq!(lines[lines.len() - 3..], [&b"a\tx y"[..], b"b\t\xff", b""]);
    assert_eq!((errors.as_str(), output.status.code()), ("line 6: not found\n", Some(1)));
    for (line, code) in [("pug", 2), ("get 'a", 2), ("put k", 2), ("put a 1 --if-absent", 8)] {
        let output = script(&cluster, &[], format!("{line}\ndel a").as_bytes());
        let (_, error, found) = outcome(&output);
        assert!(found == Some(code) && error.contains("remaining lines were not run"), "{error}");
    }
    assert_eq!(
        outcome(&script(&cluster, &[], b"get missing\nget a")),
        ("x y\n", "line 1: not found\n", Some(1))
    );
    assert_eq!(outcome(&script(&cluster, &["-o", "json"], b"exit\nput a")), ("", "", Some(0)));
    // With `--stop`, a `get` of a missing key prevents the `del` that follows it.
    let output = script(&cluster, &["--stop"], b"get a\nget missing\ndel a");
    let (out, error, code) = outcome(&output);
    assert_eq!((out, code), ("x y\n", Some(1)));
    assert!(error.contains("line 2: not found; the remaining lines were not run"), "{error}");
    assert_eq!(run(&cluster, "get a").0, "x y");
}

async fn a_txn_block_in_a_script_runs_atomically(bootstrap: Bootstrap) {
    let cluster = Cluster::builder().mode(bootstrap).start().await;
    let run_script = |text: &str| {
        let output = script(&cluster, &[], text.as_bytes());
        let (out, error, code) = outcome(&output);
        (out.to_owned(), error.to_owned(), code.unwrap())
    };
    let done =
        run_script("txn\nif missing a\nthen\n  put a 1  # first\nelse\n  get a\ncommit\nget a");
    assert_eq!(done, ("then\t2\n1\n".into(), String::new(), 0));
    assert_eq!(run_script("txn\nput a 4\nabort\nget a"), ("1\n".into(), String::new(), 0));
    let (out, error, code) = run_script("txn\nputt a 2\nput a 3\ncommit\nget a");
    assert_eq!((out.as_str(), code), ("", 2));
    assert!(
        error.starts_with("error: line 1: the transaction was not sent: error in line 2: "),
        "{error}"
    );
    // A transaction without `commit` is not run, because the script may have been truncated.
    let (out, error, code) = run_script("txn\nput a 5\n");
    assert!(out.is_empty() && code == 2 && error.contains("`commit` is missing"), "{error}");
    assert_eq!(run(&cluster, "get a").0, "1");
}

#[tokio::test]
async fn the_name_flag_selects_the_certificate_whose_role_is_enforced() {
    let cluster = Cluster::start(1).await;
    let run = |line: &str| run(&cluster, line);
    assert_eq!(run("cert client reader --role readonly").0, "certs/reader.crt\n");
    assert_eq!(run("cert client writer").2, 0);
    assert_eq!(run("put a 1 --name writer").2, 0);
    assert_eq!(run("--name reader get a"), ("1".into(), String::new(), 0));
    let (_, error, code) = run("put a 2 --name reader");
    assert!(code == 4 && error.contains("readonly") && error.contains("cert client"), "{error}");
    let (_, error, code) = run("transfer n1 --name writer");
    assert!(code == 4 && error.contains("--role admin"), "{error}");
    let (_, error, code) = run("get a --name nobody");
    assert!(code == 2 && error.contains("certs/nobody.crt"), "{error}");
    let (_, error, code) = run("--certs elsewhere get a");
    assert!(code == 2 && error.contains("QUICRAFT_CERTS") && !error.contains("init"), "{error}");
    let (table, roles, _) = run("cert show");
    assert!(table.contains("readonly") && roles.contains("readonly: can read all keys"), "{roles}");
}

#[tokio::test]
async fn undelete_with_a_key_restores_only_that_key() {
    let cluster = Cluster::start(1).await;
    let client = cluster.client().await;
    let mut at = 0;
    for key in ["k", "k1", "k1\0", "k10", "k2"] {
        at = client.put(key, "old").await.unwrap();
    }
    assert_eq!(run(&cluster, "del --prefix k --yes").2, 0);
    for invalid in ["undelete", "undelete k1 --prefix k", "undelete k1 --to l"] {
        assert_eq!(run(&cluster, &format!("{invalid} --at {at} --yes")).2, 2, "{invalid}");
    }
    let (text, error, _) = run(&cluster, &format!("undelete k1 --at {at} --yes"));
    assert_eq!(text, format!("1 key restored from revision {at}\n"), "{error}");
    assert_eq!(run(&cluster, "scan").0, "k1\told\n");
}

#[tokio::test]
async fn endpoints_are_accepted_in_common_formats() {
    let cluster = Cluster::start(1).await;
    let endpoint = cluster.endpoint(0);
    for given in
        [format!("https://{endpoint}"), format!("https://{endpoint}/"), format!(" {endpoint} ,")]
    {
        let output = cluster.cli(&["--endpoints", &given, "put", "a", "1"]);
        assert_eq!(output.status.code(), Some(0), "{given}: {output:?}");
    }
    let output = cluster.cli(&["put", "a", "1", "--endpoints", "ftp://n1:7001"]);
    assert_eq!(output.status.code(), Some(2), "{output:?}");
}

#[test]
fn a_full_output_is_an_error_but_a_closed_pipe_is_not() {
    let cluster = Cluster::builder().prepare();
    for line in
        ["completion bash", "--help", "help", "put --help", "cert show", "--version", "version"]
    {
        let mut command = cluster.command();
        command.args(line.split(' '));
        let full = File::options().write(true).open("/dev/full").unwrap();
        let output = command.stdout(full).stderr(Stdio::piped()).output().unwrap();
        let (_, error, code) = outcome(&output);
        assert!(code == Some(2) && error.contains("cannot write the output"), "{line}: {error}");

        let (reader, writer) = std::io::pipe().unwrap();
        drop(reader);
        let output = command.stdout(writer).output().unwrap();
        let (_, error, code) = outcome(&output);
        assert!(code == Some(0) && !error.contains("error"), "{line}: {error}");
    }
}

// Modes: native only, because every command has the same allocator.
#[tokio::test]
async fn huge_pages_are_neither_requested_by_the_allocator_nor_disabled() {
    let cluster = Cluster::builder().start().await;
    let job = "cat /proc/$PPID/smaps /proc/$PPID/status /proc/self/status";
    let output = cluster.cli(&["lock", "a", "--", "sh", "-c", job]);
    let (text, error, code) = outcome(&output);
    assert_eq!(code, Some(0), "{error}");

    let flags: Vec<_> = text.lines().filter(|line| line.starts_with("VmFlags:")).collect();
    assert!(!flags.is_empty() && flags.iter().all(|line| !line.contains(" hg")), "{text}");
    let is_setting = |line: &&str| line.starts_with("THP_enabled:");
    let own_status = std::fs::read_to_string("/proc/self/status").unwrap();
    let own = own_status.lines().find(is_setting).unwrap();
    assert_eq!(text.lines().filter(is_setting).collect::<Vec<_>>(), [own, own]);
}

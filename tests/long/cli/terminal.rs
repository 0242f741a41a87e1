//! Command output on a terminal. `script` provides a terminal that is 80 columns wide.

use std::io::{BufRead, BufReader, Write};
use std::process::{Child, Stdio};

use harness::{Bootstrap, Cluster, binary, test_native_and_etcd};

test_native_and_etcd!(
    control_characters_are_escaped_on_a_terminal,
    a_missing_key_is_reported_only_on_a_terminal,
    bulk_delete_and_undelete_prompt_for_confirmation,
    interrupting_a_watch_in_the_shell_leaves_no_outcome_unknown,
    a_single_value_keeps_its_text_on_a_terminal,
    only_a_terminal_shows_the_name_of_the_cluster,
    the_shell_completes_keys_one_folder_at_a_time,
);

/// Runs a command on a terminal. Returns its output, including standard error, and its exit code.
fn on_tty(cluster: &Cluster, line: &str) -> (String, i32) {
    on_tty_with_input(cluster, line, "")
}

fn spawn_on_tty(cluster: &Cluster, line: &str) -> Child {
    let mut command = cluster.command_of("script");
    let line = format!("stty cols 80 rows 24; exec {} {line}", binary());
    command.args(["-qec", &line, "/dev/null"]).env("SHELL", "/bin/sh");
    command.stdin(Stdio::piped()).stdout(Stdio::piped());
    command.env("XDG_STATE_HOME", cluster.path("")).spawn().unwrap()
}

/// Runs a command on a terminal with `typed` as keyboard input. Returns its output and exit code.
fn on_tty_with_input(cluster: &Cluster, line: &str, typed: &str) -> (String, i32) {
    let mut child = spawn_on_tty(cluster, line);
    // Keep the input open, because `script` would forward its end as an EOF character.
    let mut input = child.stdin.take().unwrap();
    input.write_all(typed.as_bytes()).unwrap();
    let output = child.wait_with_output().unwrap();
    drop(input);
    let text = String::from_utf8(output.stdout).expect("terminal output should be UTF-8");
    (text.replace("\r\n", "\n"), output.status.code().unwrap())
}

async fn control_characters_are_escaped_on_a_terminal(mode: Bootstrap) {
    let cluster = Cluster::builder().mode(mode).start().await;
    let client = cluster.client().await;
    let value = b"\xff\x00\x1b[2J\x07\xc2\x9b".to_vec();
    client.put("k\x1b\u{202e}", &value).await.unwrap();
    client.put("plain", &value).await.unwrap();
    for line in [
        "scan",
        "ls",
        "list --reverse",
        "scan --keys-only",
        "scan -o json",
        "get plain",
        "get plain plain",
        "get plain -o json",
        "export",
        "shell < script",
    ] {
        std::fs::write(cluster.path("script"), "ls\nget plain\n").unwrap();
        let (text, code) = on_tty(&cluster, line);
        assert_eq!(code, 0, "{line}: {text:?}");
        let is_printable = |c: char| c == '\n' || c == '\t' || c.is_ascii_graphic() || c == ' ';
        assert!(!text.is_empty() && text.chars().all(is_printable), "{line}: {text:?}");
    }
    assert!(on_tty(&cluster, "ls").0.contains("plain\t\\xff\\x00\\x1b[2J\\x07\\xc2\\x9b\n"));
    // Output to a pipe is not escaped.
    let piped = cluster.cli(&["ls", "--prefix", "plain"]).stdout;
    assert_eq!(piped, [b"plain\t", &value[..], b"\n"].concat());
    assert_eq!(cluster.cli(&["get", "plain"]).stdout, value);
}

async fn a_single_value_keeps_its_text_on_a_terminal(mode: Bootstrap) {
    let cluster = Cluster::builder().mode(mode).start().await;
    let value = "-----BEGIN-----\n\t{\"path\": \"C:\\\\temp\\n\"}\n-----END-----\n";
    cluster.client().await.put("text", value).await.unwrap();
    for line in ["get text", "del text --prev"] {
        assert_eq!(on_tty(&cluster, line), (value.to_owned(), 0), "{line}");
    }
}

async fn a_missing_key_is_reported_only_on_a_terminal(mode: Bootstrap) {
    let cluster = Cluster::builder().mode(mode).start().await;
    for line in ["get color", "get color --local", "get color -o json", "del color"] {
        assert_eq!(on_tty(&cluster, line), ("not found: color\n".to_owned(), 1), "{line}");
    }
    let quiet = cluster.cli(&["get", "color"]);
    assert_eq!((&*quiet.stdout, &*quiet.stderr), (&b""[..], &b""[..]));
}

async fn bulk_delete_and_undelete_prompt_for_confirmation(mode: Bootstrap) {
    let cluster = Cluster::builder().mode(mode).start().await;
    let client = cluster.client().await;
    let before = client.put("user/ann", "admin").await.unwrap();
    let exists = async || client.get("user/ann").await.unwrap().is_some();
    let undelete = format!("undelete --prefix user/ --at {before}");
    for (line, prompt, typed, expected) in [
        ("del --prefix user/", "delete 1 key with prefix 'user/' in cluster ", "\n", true),
        ("del --prefix user/", "? [y/N] ", "y\n", false),
        (&undelete, "restore 1 key with prefix 'user/' from revision ", "no\n", false),
        (&undelete, "? [y/N] ", "Yes\n", true),
    ] {
        let (text, code) = on_tty_with_input(&cluster, line, typed);
        assert!(text.contains(prompt) && code == 0, "{line}: {text}");
        assert_eq!(exists().await, expected, "{line}: {text}");
    }
}

async fn interrupting_a_watch_in_the_shell_leaves_no_outcome_unknown(mode: Bootstrap) {
    let cluster = Cluster::builder().mode(mode).start().await;
    cluster.client().await.put("k", "current").await.unwrap();
    let mut shell = spawn_on_tty(&cluster, "shell");
    let mut input = shell.stdin.take().unwrap();
    let mut lines = BufReader::new(shell.stdout.take().unwrap()).lines().map(Result::unwrap);
    input.write_all(b"watch k --present\n").unwrap();
    let first = lines.find(|line| line.contains("current") || line.ends_with("s)")).unwrap();
    assert!(first.contains("current"), "{first}");
    input.write_all(b"\x03").unwrap();
    let timing = lines.find(|line| line.ends_with("s)")).unwrap();
    input.write_all(b"exit\n").unwrap();
    shell.wait().unwrap();
    assert!(!timing.contains("unknown"), "{timing}");
}

async fn only_a_terminal_shows_the_name_of_the_cluster(mode: Bootstrap) {
    let cluster = Cluster::builder().mode(mode).start().await;
    let client = cluster.client().await;
    let name = client.local_status().await.unwrap().cluster;
    let undelete = format!("undelete a --yes --at {}", client.put("a", "1").await.unwrap());
    std::fs::write(cluster.path("rows"), r#"{"key": "b", "value": "2"}"#).unwrap();
    for line in ["status", "import rows", "del --prefix a --yes", &undelete] {
        let (text, code) = on_tty(&cluster, line);
        assert!(code == 0 && text.lines().next().unwrap().contains(&name), "{line}: {text}");
        let piped = cluster.cli(&Vec::from_iter(line.split(' '))).stdout;
        assert!(!String::from_utf8(piped).unwrap().contains(&name), "{line}");
    }

    std::fs::write(cluster.path("script"), "del --prefix b\n").unwrap();
    let compact = async || format!("compact {}", client.put("b", "3").await.unwrap());
    for [line, piped] in [[compact().await, compact().await], ["txn script"; 2].map(String::from)] {
        let (text, code) = on_tty(&cluster, &line);
        assert!(code == 0 && text.contains(&format!(" in cluster {name}")), "{line}: {text}");
        let piped = cluster.cli(&Vec::from_iter(piped.split(' '))).stdout;
        assert!(!String::from_utf8(piped).unwrap().contains(&name), "{line}");
    }

    client.leases().grant(std::time::Duration::from_secs(3600)).await.unwrap();
    for (line, typed) in [("lease revoke --unused 0s", "n\n"), ("shell", "exit\n")] {
        let (text, code) = on_tty_with_input(&cluster, line, typed);
        assert!(code == 0 && text.contains(&name), "{line}: {text}");
    }
}

async fn the_shell_completes_keys_one_folder_at_a_time(mode: Bootstrap) {
    let cluster = Cluster::builder().mode(mode).start().await;
    let client = cluster.client().await;
    client.put("tenants/big corp/plan", "gold").await.unwrap();
    client.put("tenants/small/plan", "free").await.unwrap();
    let mut command = cluster.command_of("script");
    command.args(["-qec", &format!("stty cols 80; exec {} shell", binary()), "/dev/null"]);
    command.env("SHELL", "/bin/sh").env("TERM", "xterm").env("XDG_STATE_HOME", cluster.path(""));
    let mut shell = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
    let mut input = shell.stdin.take().unwrap();
    let mut output = BufReader::new(shell.stdout.take().unwrap());
    output.read_until(b'>', &mut Vec::new()).unwrap();
    input.write_all(b"get t\tb\t\t\n").unwrap();
    let mut lines = output.lines().map(Result::unwrap);
    let result = lines.find(|line| line.contains("gold") || line.ends_with("s)")).unwrap();
    input.write_all(b"exit\n").unwrap();
    shell.wait().unwrap();
    assert!(result.contains("gold"), "{result}");
}

// Modes: native only, because `cert show` lists the files of Quicraft's CA.
#[test]
fn tables_fit_a_terminal_of_80_columns() {
    let cluster = Cluster::builder().size(3).prepare();
    let fits = |text: &str| text.lines().all(|line| line.chars().count() <= 80);
    let (text, code) = on_tty(&cluster, "cert show");
    assert!(code == 0 && fits(&text), "{text}");
    for needle in ["certs/n1.crt", "node n1", "client client", "days left", "VALID UNTIL"] {
        assert!(text.contains(needle), "{needle}: {text}");
    }
    let more = ["cert", "node", "node-with-a-long-name", "--host", "a-long-name.example.com"];
    assert!(cluster.cli(&more).status.success());
    let (text, _) = on_tty(&cluster, "cert show");
    assert!(fits(&text) && text.contains("client client"), "{text}");
}

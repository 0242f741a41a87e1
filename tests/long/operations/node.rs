//! Operating a node: resource limits, signals during startup, configuration checks, and the error
//! messages that explain each problem.

use std::fs;
use std::process::{Command, Output, Stdio};

use harness::joiner::Joiner;
use harness::{Bootstrap, Cluster, binary, test_native_and_etcd, until};
use quicraft::client::Client;
use rustix::process::Signal;

test_native_and_etcd! {
    a_joining_node_exits_on_sigterm_but_not_on_sighup,
    a_node_survives_user_signals,
    quorum_loss_is_logged_once_and_a_clean_stop_logs_no_warning,
}

/// Runs a command to completion under a `ulimit` setting.
fn limited(cluster: &Cluster, limit: &str, args: &str) -> Output {
    let mut command = shell(cluster, limit, args);
    command.output().unwrap()
}

fn shell(cluster: &Cluster, limit: &str, args: &str) -> Command {
    let mut command = Command::new("sh");
    command.args(["-c", &format!("{limit}; exec \"$0\" {args}"), binary()]);
    command.current_dir(cluster.path("")).stdin(Stdio::null());
    harness::clear_env(&mut command);
    command
}

/// Checks that a command failed with a single error line, and returns that line.
fn only_line(output: &Output) -> String {
    let text = String::from_utf8_lossy(&output.stderr).into_owned();
    assert!(matches!(output.status.code(), Some(1 | 2)), "{:?}: {text}", output.status);
    assert!(text.starts_with("error: ") && text.lines().count() == 1, "{text}");
    text
}

// Modes: native only, because it uses the flags and files of `quicraft node`.
#[tokio::test]
async fn a_low_descriptor_limit_gives_one_error_line_and_changes_nothing() {
    let mut cluster = Cluster::builder().prepare();
    for files in [6, 12] {
        for args in ["node --config n1.toml", "node --config n1.toml --rejoin --join 127.0.0.1:9"] {
            let line = only_line(&limited(&cluster, &format!("ulimit -n {files}"), args));
            assert!(line.contains("ulimit -n"), "{line}");
        }
    }
    let line = only_line(&limited(&cluster, "ulimit -n 6", "get key"));
    assert!(line.contains("ulimit -n"), "{line}");
    assert!(!cluster.path("data/n1/joined.toml").exists());
    cluster.spawn(0);
    cluster.leader().await;
}

// Modes: native only, because it uses the flags and files of `quicraft node`.
#[tokio::test]
async fn store_max_fits_a_limited_address_space_or_is_rejected() {
    let mut cluster = Cluster::builder().prepare();
    let limit = "ulimit -v 2000000";
    let too_much = limited(&cluster, limit, "node --config n1.toml --store-max 1GiB");
    let line = only_line(&too_much);
    assert!(line.contains("flag --store-max") && line.contains("ulimit -v"), "{line}");
    cluster.spawn_command(0, &mut shell(&cluster, limit, "node --config n1.toml"));
    let put = async || cluster.cli(&["put", "key", "value"]).status.success().then_some(());
    until("a write", put).await;
    until("the log line", async || cluster.log(0).contains("store_max is").then_some(())).await;
    cluster.kill9(0);
    let log = cluster.log(0);
    assert!(log.contains("store_max is 122MiB") && log.contains("ulimit -v"), "{log}");
    cluster.spawn(0);
    cluster.leader().await;
    assert!(cluster.cli(&["get", "key"]).stdout.starts_with(b"value"));
}

async fn a_joining_node_exits_on_sigterm_but_not_on_sighup(mode: Bootstrap) {
    let cluster = Cluster::builder().mode(mode).configure();
    let mut joiner = Joiner::prepare(&cluster, "n2");
    joiner.spawn_joining("");
    let n2 = joiner.process();
    until("a join attempt", async || n2.log().contains("not yet joined").then_some(())).await;
    n2.signal(Signal::HUP);
    n2.signal(Signal::TERM);
    assert_eq!(n2.exit().await, mode.exit_status(0));
}

async fn a_node_survives_user_signals(mode: Bootstrap) {
    let mut cluster = Cluster::builder().mode(mode).start().await;
    cluster.signal(0, Signal::USR1);
    cluster.signal(0, Signal::USR2);
    cluster.client().await.put("key", "value").await.unwrap();
    assert_eq!(cluster.term(0).await, mode.exit_status(0));
}

// Modes: native only, because `quicraft etcd` logs no line to wait for before it opens the WAL.
#[tokio::test]
async fn a_starting_node_exits_on_sigterm_but_not_on_sighup() {
    let mut cluster = Cluster::builder().prepare();
    // Opening a FIFO without a writer blocks forever, which simulates a long WAL replay.
    let lock = cluster.node_path(0, "wal/LOCK");
    fs::remove_file(&lock).unwrap();
    assert!(Command::new("mkfifo").arg(&lock).status().unwrap().success());
    cluster.spawn(0);
    until("startup", async || cluster.log(0).contains("store_max is").then_some(())).await;
    cluster.signal(0, Signal::HUP);
    assert_eq!(cluster.term(0).await.code(), Some(0), "{}", cluster.log(0));
    assert!(cluster.log(0).contains("stopping after SIGTERM"));
}

async fn quorum_loss_is_logged_once_and_a_clean_stop_logs_no_warning(mode: Bootstrap) {
    // Disable slow-request warnings, which a busy machine could trigger.
    let mut cluster = Cluster::builder()
        .mode(mode)
        .size(3)
        .settings("slow_request = \"0s\"\nlog_format = \"text\"")
        .start()
        .await;
    let client: Client = cluster.client().await;
    client.put("key", "value").await.unwrap();
    // n2 must recover the key from its own WAL.
    cluster.converge().await;
    cluster.kill9(1);
    cluster.kill9(2);
    let lost = "no quorum: 2 of 3 voters are down (n2, n3); writes are blocked";
    until("quorum loss is logged", async || cluster.log(0).contains(lost).then_some(())).await;
    cluster.spawn(1);
    cluster.spawn(2);
    let resolved = "majority down (n2, n3) finding=majority_down";
    until("quorum is restored", async || cluster.log(0).contains(resolved).then_some(())).await;
    assert_eq!(cluster.log(0).matches(lost).count(), 1);
    let recovered = "recovered 1 key at index";
    until("recovery is logged", async || cluster.log(1).contains(recovered).then_some(())).await;

    // A quorum need not include n3, which stops gracefully only once it has started.
    cluster.converge().await;
    (0..3).for_each(|i| cluster.signal(i, Signal::TERM));
    for i in 0..3 {
        assert_eq!(cluster.exit(i).await, mode.exit_status(0));
        let log = cluster.log(i);
        let tail = log.rsplit_once("stopping after").unwrap().1;
        let alarms = ["lost", "cannot reach", "WARN", "ERROR", "disconnecting"];
        assert!(!alarms.iter().any(|alarm| tail.contains(alarm)), "{tail}");
    }
}

// Modes: native only, because it uses the flags and files of `quicraft node`.
#[tokio::test]
async fn a_member_list_that_disagrees_with_the_cluster_is_logged() {
    let mut cluster = Cluster::start(1).await;
    assert_eq!(cluster.term(0).await.code(), Some(0));
    let text = fs::read_to_string(cluster.path("n1.toml")).unwrap();
    let other = "[[members]]\nid = 9\nname = \"n9\"\npeer = \"h:1\"\nclient = \"h:2\"\n";
    fs::write(cluster.path("n1.toml"), text + other).unwrap();
    cluster.spawn(0);
    let message =
        "disagrees with the cluster's membership; using the cluster's: n9 is not a member";
    until("the mismatch is logged", async || cluster.log(0).contains(message).then_some(())).await;
}

// Modes: native only, because it uses the flags and files of `quicraft node`.
#[test]
fn the_configuration_is_checked_and_printed_without_starting_the_node() {
    let cluster = Cluster::builder().prepare();
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    let run = |args: &[&str]| cluster.node_command(0).args(args).stdout(Stdio::piped()).output();
    let good = run(&["--check"]).unwrap();
    assert_eq!(good.status.code(), Some(0), "{}", text(&good.stderr));
    assert!(text(&good.stdout).contains("ok: data directory data/n1"), "{}", text(&good.stdout));
    let bad = run(&["--check", "--data", "data/n7", "--certs", "nowhere"]).unwrap();
    assert_eq!(bad.status.code(), Some(2));
    assert!(text(&bad.stderr).contains("nowhere/ca.crt"), "{}", text(&bad.stderr));
    let bad = run(&["--check", "--data", "data/n7"]).unwrap();
    assert!(text(&bad.stderr).contains("data/n7 holds no data"), "{}", text(&bad.stderr));
    assert!(!cluster.path("data/n7").exists());

    let printed = text(&run(&["--print-config", "--heartbeat", "20ms"]).unwrap().stdout);
    assert!(printed.contains("heartbeat = \"20ms\" # flag --heartbeat"), "{printed}");
    assert!(printed.contains("name = \"n1\" # n1.toml:1"), "{printed}");
    fs::write(cluster.path("node.toml"), &printed).unwrap();
    let again = cluster.cli(&["node", "--print-config"]);
    let values = |text: &str| -> Vec<String> {
        text.lines().map(|line| line.split(" #").next().unwrap().to_owned()).collect()
    };
    assert_eq!(values(&text(&again.stdout)), values(&printed));

    // Without a configuration file, the defaults apply.
    fs::remove_file(cluster.path("node.toml")).unwrap();
    let printed = text(&cluster.cli(&["node", "--print-config"]).stdout);
    assert!(printed.contains("heartbeat = \"50ms\" # default"), "{printed}");
}

// Modes: native only, because `quicraft etcd` reads other variables, which `cli::etcd_port` covers.
#[test]
fn misspelled_or_non_utf8_environment_variables_are_reported() {
    use std::os::unix::ffi::OsStrExt;
    let cluster = Cluster::builder().prepare();
    for args in [&["node", "--print-config"][..], &["cert", "show"]] {
        let run = |name: &str, value: &[u8]| {
            let mut command = Command::new(binary());
            harness::clear_env(&mut command);
            command.args(args).env(name, std::ffi::OsStr::from_bytes(value));
            command.current_dir(cluster.path("")).output().unwrap()
        };
        let output = run("QUICRAFT_DATADIR", b"x");
        let text = String::from_utf8_lossy(&output.stderr).into_owned();
        assert!(output.status.success() && text.contains("did you mean QUICRAFT_DATA?"), "{text}");
        assert!(only_line(&run("QUICRAFT_DATA", b"\xff")).contains("QUICRAFT_DATA"));
    }
}

//! Input and output files of commands, with real processes: devices, pipes, symlinks, full disks
//! and stalled readers.

use std::fs::{self, File, Metadata, Permissions};
use std::io::{Read, Write};
use std::os::unix::fs::{FileTypeExt, PermissionsExt, symlink};
use std::path::Path;
use std::process::{Child, Command, Output, Stdio};

use harness::{Bootstrap, Cluster, binary, test_native_and_etcd, until};
use quicraft::client::{Client, ScanRequest};
use rustix::process::{Pid, Signal, kill_process};

test_native_and_etcd! {
    backups_and_exports_work_with_pipes_devices_and_symlinks,
    an_existing_file_is_safe_until_the_new_one_is_complete,
    an_output_error_is_distinguished_from_a_failed_change,
    an_import_waits_for_stalled_input,
    concurrent_saves_do_not_interfere_and_an_interrupted_save_leaves_no_file,
    read_only_commands_follow_symlinks_and_need_no_write_permission,
    a_piped_import_writes_all_lines_before_the_first_bad_one_and_counts_them,
    a_scan_with_a_stalled_reader_resumes_after_a_node_restart,
}

fn command(cluster: &Cluster, args: &[&str]) -> Command {
    let mut command = cluster.command();
    command.args(args).stdin(Stdio::null());
    command.stdout(Stdio::piped()).stderr(Stdio::piped());
    command
}

/// Runs a line in bash, where `quicraft` calls the binary under test.
fn shell(cluster: &Cluster, line: &str) -> Output {
    let mut command = cluster.command_of("bash");
    let line = format!("set -o pipefail; quicraft() {{ {} \"$@\"; }}; {line}", binary());
    command.args(["-c", &line]).stdin(Stdio::null());
    command.output().unwrap()
}

fn assert_exit(output: &Output, code: i32) -> String {
    let text = String::from_utf8_lossy(&output.stderr).into_owned();
    assert_eq!(output.status.code(), Some(code), "{text}");
    assert!(!text.contains("panicked"), "{text}");
    text
}

fn names(dir: &Path) -> Vec<String> {
    let entries = fs::read_dir(dir).unwrap();
    let mut names: Vec<_> =
        entries.map(|entry| entry.unwrap().file_name().into_string().unwrap()).collect();
    names.sort();
    names
}

async fn fill(client: &Client, count: usize, bytes: usize) {
    for number in 0..count {
        client.put(format!("k{number:05}"), vec![b'v'; bytes]).await.unwrap();
    }
}

async fn output_of(mut child: Child) -> Output {
    until("the process exits", async || child.try_wait().unwrap()).await;
    child.wait_with_output().unwrap()
}

async fn backups_and_exports_work_with_pipes_devices_and_symlinks(mode: Bootstrap) {
    let cluster = Cluster::builder().mode(mode).start().await;
    fill(&cluster.client().await, 20, 100).await;
    let out = cluster.path("out");
    fs::create_dir(&out).unwrap();
    for line in [
        "quicraft snapshot save out/plain && quicraft snapshot inspect out/plain",
        "quicraft snapshot save - | cat > out/pipe && quicraft snapshot inspect out/pipe",
        "quicraft snapshot save /dev/stdout > out/open && quicraft snapshot inspect - < out/open",
        "mkfifo fifo && { cat fifo > out/fifo & }; quicraft snapshot save fifo && wait",
        "[ -p fifo ]",
        "quicraft snapshot inspect <(cat out/fifo)",
        "quicraft snapshot save /dev/null && [ -c /dev/null ]",
        "{ cat fifo > out/lines & } && quicraft export fifo && wait && [ -p fifo ]",
        "quicraft export /dev/null && quicraft export | head -1",
        "[ $(wc -l < out/lines) = 20 ] && quicraft import <(cat out/lines)",
        "ln -s out/lines link && quicraft import link",
    ] {
        assert_exit(&shell(&cluster, line), 0);
    }
    assert_eq!(names(&out), ["fifo", "lines", "open", "pipe", "plain"]);
    for name in ["out/plain", "all.json"] {
        if name == "all.json" {
            assert_exit(&cluster.cli(&["export", name]), 0);
        }
        let meta = fs::metadata(cluster.path(name)).unwrap();
        assert_eq!(meta.permissions().mode() & 0o777, 0o600, "{name}");
    }
    for args in [&["snapshot", "save", "/dev/full"][..], &["export", "/dev/full"]] {
        assert!(
            assert_exit(&cluster.cli(args), 2).contains("cannot write /dev/full: No space left")
        );
    }
    assert!(fs::metadata("/dev/full").unwrap().file_type().is_char_device());
}

async fn an_existing_file_is_safe_until_the_new_one_is_complete(mode: Bootstrap) {
    let cluster = Cluster::builder().mode(mode).start().await;
    fill(&cluster.client().await, 20, 10_000).await;
    let unreachable = ["--endpoints", "127.0.0.1:1", "--timeout", "300ms"];
    for args in [&["export", "old"][..], &["snapshot", "save", "old"]] {
        fs::write(cluster.path("old"), "old").unwrap();
        // The command fails before it sends any request to the cluster.
        let refused = cluster.cli(&[args, &unreachable].concat());
        assert!(assert_exit(&refused, 2).contains("--overwrite"));
        let overwrite = [args, &["--overwrite"]].concat();
        assert_exit(&cluster.cli(&[&overwrite[..], &unreachable].concat()), 3);
        // A file size limit simulates a full disk.
        let line = format!("trap '' XFSZ; ulimit -f 8; {} {}", binary(), overwrite.join(" "));
        let text = assert_exit(&shell(&cluster, &line), 2);
        assert!(text.contains("cannot write old: File too large"), "{text}");
        assert_eq!(fs::read(cluster.path("old")).unwrap(), b"old");
        assert_exit(&cluster.cli(&overwrite), 0);
        assert!(fs::metadata(cluster.path("old")).unwrap().len() > 100_000);
    }
    assert!(names(&cluster.path("")).iter().all(|name| !name.contains("tmp")));
}

async fn concurrent_saves_do_not_interfere_and_an_interrupted_save_leaves_no_file(mode: Bootstrap) {
    let cluster = Cluster::builder().mode(mode).settings("transfer_rate = \"2MiB\"").start().await;
    // A save takes five seconds, so that even a busy machine can interrupt it midway.
    fill(&cluster.client().await, 200, 50_000).await;
    let out = cluster.path("out");
    let args = ["snapshot", "save", "out/x", "--overwrite"];
    fs::create_dir(&out).unwrap();
    fs::write(out.join("x.tmp"), "a user's own").unwrap();
    let saves: Vec<_> = (0..3).map(|_| command(&cluster, &args).spawn().unwrap()).collect();
    for save in saves {
        assert_exit(&output_of(save).await, 0);
    }
    assert_exit(&cluster.cli(&["snapshot", "inspect", "out/x"]), 0);
    let signals = [Signal::INT, Signal::TERM, Signal::HUP, Signal::KILL];
    for signal in signals.into_iter().filter(|&signal| !is_ignored(signal)) {
        let mut tries = 0;
        while let Some(code) = interrupt_save(&cluster, signal).await {
            // The save finished before the signal arrived, because this test was delayed.
            tries += 1;
            assert!(code == 0 && tries < 5, "{signal:?} did not stop the save: {code}");
            fs::remove_file(out.join("y")).unwrap();
        }
        assert_eq!(names(&out), ["x", "x.tmp"]);
    }
    assert_eq!(fs::read(out.join("x.tmp")).unwrap(), b"a user's own");
}

/// Whether this process, and therefore its children, ignores `signal`. Shells make background jobs
/// ignore some signals.
fn is_ignored(signal: Signal) -> bool {
    let status = fs::read_to_string("/proc/self/status").unwrap();
    let mask = status.lines().find_map(|line| line.strip_prefix("SigIgn:")).unwrap();
    u64::from_str_radix(mask.trim(), 16).unwrap() >> (signal.as_raw() - 1) & 1 == 1
}

/// Starts a save and sends it `signal` midway. Returns its exit code, or `None` if it was killed.
async fn interrupt_save(cluster: &Cluster, signal: Signal) -> Option<i32> {
    let save = command(cluster, &["snapshot", "save", "out/y"]).spawn().unwrap();
    let open = format!("/proc/{}/fd", save.id());
    // Wait until the incomplete output file has grown.
    until("a partially written backup", async || {
        let mut files = fs::read_dir(&open).unwrap().flatten();
        let is_new = |meta: Metadata| meta.is_file() && meta.len() > 100_000;
        files.any(|file| fs::metadata(file.path()).is_ok_and(is_new)).then_some(())
    })
    .await;
    kill_process(Pid::from_child(&save), signal).unwrap();
    output_of(save).await.status.code()
}

async fn read_only_commands_follow_symlinks_and_need_no_write_permission(mode: Bootstrap) {
    let mut cluster = Cluster::builder().mode(mode).start().await;
    fill(&cluster.client().await, 20, 100).await;
    assert_exit(&cluster.cli(&["snapshot", "save", "real.snap"]), 0);
    fs::set_permissions(cluster.path("real.snap"), Permissions::from_mode(0o400)).unwrap();
    symlink("real.snap", cluster.path("link.snap")).unwrap();
    assert_exit(&cluster.cli(&["snapshot", "inspect", "link.snap"]), 0);
    cluster.term(0).await;
    // Make a copy of the WAL directory that has only symlinks and no `LOCK` file.
    fs::create_dir_all(cluster.path("copy/wal")).unwrap();
    for name in names(&cluster.node_path(0, "wal")) {
        let real = cluster.node_path(0, "wal").join(&name);
        symlink(real, cluster.path("copy/wal").join(name)).unwrap();
    }
    fs::remove_file(cluster.path("copy/wal/LOCK")).unwrap();
    symlink("copy", cluster.path("linked")).unwrap();
    for command in ["verify", "dump"] {
        assert_exit(&cluster.cli(&["log", command, "linked"]), 0);
    }
    assert!(!cluster.path("copy/wal/LOCK").exists());
    let new = Cluster::builder().mode(mode).configure();
    assert_exit(&new.restore(0, cluster.path("link.snap").to_str().unwrap(), &[]), 0);
}

async fn a_piped_import_writes_all_lines_before_the_first_bad_one_and_counts_them(mode: Bootstrap) {
    let cluster = Cluster::builder().mode(mode).settings("value_max = \"1KiB\"").start().await;
    let client = cluster.client().await;
    let good = |key: &str| format!("{{\"key\": \"{key}\", \"value\": \"v\"}}\n");
    let long_value = format!("{{\"key\": \"b\", \"value\": \"{}\"}}\n", "v".repeat(2000));
    let long_key = good(&"k".repeat(3 << 20));
    let bad_lines: [(&[u8], &str); 6] = [
        (b"{\"key\": 3}\n", "neither a string nor"),
        (b"no json\n", "invalid JSON"),
        (b"{\"key\": {\"b64\": \"?\"}, \"value\": \"\"}\n", "not valid base64"),
        (b"{\"key\": \"\xff\", \"value\": \"\"}\n", "invalid UTF-8"),
        (long_value.as_bytes(), "the limit is 1024 bytes"),
        (long_key.as_bytes(), "a key must be 1 to 2097152 bytes long"),
    ];
    for (number, (bad, reason)) in bad_lines.into_iter().enumerate() {
        let before: String = (0..300).map(|line| good(&format!("{number} {line}"))).collect();
        // Windows editors write a byte order mark and CRLF line endings.
        let before = format!("\u{feff}{}", before.replace('\n', "\r\n"));
        fs::write(cluster.path("x.json"), [before.as_bytes(), bad, good("z").as_bytes()].concat())
            .unwrap();
        let text = assert_exit(&shell(&cluster, "quicraft import - < <(cat x.json)"), 7);
        assert!(text.contains("- line 301: ") && text.contains(reason), "{text}");
        assert!(text.contains("all earlier lines were imported (300)"), "{text}");
        let mut written = client.scan(ScanRequest::prefix(format!("{number} "))).await.unwrap();
        assert_eq!(written.finish().await.unwrap().rows, 300);
        fs::write(cluster.path("x.json"), bad).unwrap();
        let text = assert_exit(
            &cluster.cli(&["import", "x.json"]),
            if reason.contains("1024") { 4 } else { 2 },
        );
        assert!(text.contains("x.json line 1: ") && text.contains("no lines were"), "{text}");
    }
    assert_eq!(assert_exit(&cluster.cli(&["import", "data"]), 2).lines().count(), 1);
    assert!(
        assert_exit(&cluster.cli(&["import", "none.json"]), 2).contains("cannot read none.json")
    );
}

async fn an_output_error_is_distinguished_from_a_failed_change(mode: Bootstrap) {
    let cluster = Cluster::builder().mode(mode).start().await;
    let client = cluster.client().await;
    client.put("k", "0").await.unwrap();
    fs::write(cluster.path("x.json"), "{\"key\": \"a\", \"value\": \"\"}\n").unwrap();
    for (args, code) in [
        ("append k 1", 6),
        ("put a b", 6),
        ("import x.json", 6),
        ("del a", 6),
        ("snapshot save new.snap", 6),
        ("export new.json", 6),
        ("get k", 2),
        ("scan", 2),
        ("export", 2),
        ("status", 2),
        ("member list", 2),
        ("snapshot inspect new.snap", 2),
    ] {
        let line = format!("quicraft {args} > /dev/full");
        let text = assert_exit(&shell(&cluster, &line), code);
        assert!(text.contains("No space left") && text.lines().count() == 1, "{args}: {text}");
        let line = format!("quicraft {args} --overwrite 2> /dev/full");
        assert_ne!(shell(&cluster, &line).status.code(), Some(101), "{args}");
    }
    assert_eq!(&client.get("k").await.unwrap().unwrap().bytes[..], b"01");
}

async fn a_scan_with_a_stalled_reader_resumes_after_a_node_restart(mode: Bootstrap) {
    let mut cluster = Cluster::builder().mode(mode).start().await;
    let client = cluster.client().await;
    // Write more than all the buffers between the node and the reader can hold.
    fill(&client, 60, 50_000).await;
    let mut scan = command(&cluster, &["scan", "--timeout", "30s"]).spawn().unwrap();
    let mut out = scan.stdout.take().unwrap();
    let mut text = vec![0; 50_000];
    out.read_exact(&mut text).unwrap();
    cluster.term(0).await;
    cluster.spawn(0);
    cluster.leader().await;
    client.put("k00059", "later").await.unwrap();
    client.delete("k00058").await.unwrap();
    out.read_to_end(&mut text).unwrap();
    assert_exit(&output_of(scan).await, 0);
    let mut expected = Vec::new();
    for number in 0..60 {
        writeln!(expected, "k{number:05}\t{}", "v".repeat(50_000)).unwrap();
    }
    assert!(text == expected, "{} bytes instead of {}", text.len(), expected.len());
}

async fn an_import_waits_for_stalled_input(mode: Bootstrap) {
    let cluster = Cluster::builder().mode(mode).start().await;
    let client = cluster.client().await;
    let mut import = command(&cluster, &["import", "-"]);
    let mut import = import.stdin(Stdio::piped()).spawn().unwrap();
    let mut stdin = import.stdin.take().unwrap();
    for key in ["a", "b"] {
        writeln!(stdin, "{{\"key\": \"{key}\", \"value\": \"\"}}").unwrap();
        // The key is written without waiting for more input.
        until("the line is imported", async || client.get(key).await.unwrap()).await;
    }
    drop(stdin);
    assert_exit(&output_of(import).await, 0);
    let closed = File::open("/dev/null").unwrap();
    let nothing = command(&cluster, &["import", "-"]).stdin(closed).output().unwrap();
    assert_exit(&nothing, 0);
}

//! Fuzzes every command with unusual arguments and file descriptors. A command must not panic or
//! hang, and must exit with a documented code.
//!
//! Commands and flags are discovered from `--help`, so new ones are covered automatically. The
//! arguments are generated from a seed that is printed on failure. To reproduce a failure, set
//! `QUICRAFT_LINES_SEED=N`.
//!
//! Modes: none, because no cluster runs.

use std::ffi::OsString;
use std::fs::{self};
use std::net::UdpSocket;
use std::os::unix::ffi::OsStringExt;
use std::os::unix::process::ExitStatusExt;
use std::path::PathBuf;
use std::process::{Command, ExitStatus, Stdio};
use std::time::{Duration, Instant};

use harness::rng::Rng;
use harness::{Process, binary, clear_env, create_certs, free_ports};
use rustix::process::Signal;

/// All valid exit codes, from `EXIT_CODES` in the CLI and from `quicraft node`.
const CODES: [i32; 13] = [0, 1, 2, 3, 4, 5, 6, 7, 74, 75, 76, 77, 130];
/// The number of random command lines for each command.
const LINES_PER_COMMAND: usize = 8;
/// Time after which a command counts as hung. Generous even for a busy machine.
const EXIT_TIMEOUT: Duration = Duration::from_secs(20);
/// Memory limit for a command: several times the maximum value size.
const MEMORY_BYTES_MAX: u64 = 512 << 20;
/// The commands that may run, or wait for a cluster, until they are stopped.
const SERVERS: [&str; 6] = ["node", "cluster", "watch", "register", "lock", "export"];
/// Time after which a server command is assumed to have started, and is sent SIGTERM.
const RUN_TIME: Duration = Duration::from_millis(500);

#[test]
fn no_command_line_causes_a_panic_or_hang() {
    let given = std::env::var("QUICRAFT_LINES_SEED").ok();
    let given = given.map(|seed| seed.parse().expect("the seed should be a number"));
    let seed = given.unwrap_or(1);
    println!("QUICRAFT_LINES_SEED={seed}");
    let mut rng = Rng::new(seed);

    let mut commands = Vec::new();
    find_commands(&[], &mut commands);
    // It would open etcd's default ports. Its parser has property tests of its own.
    commands.retain(|command| command.path != ["etcd"]);
    assert!(commands.len() > 25, "too few commands in the help: {commands:?}");

    let sandbox = Sandbox::new();
    for number in 0..LINES_PER_COMMAND * commands.len() {
        let line = random_line(&mut rng, &commands[number % commands.len()]);
        let descriptors = random_descriptors(&mut rng);
        let (status, text) = sandbox.run(&line, descriptors);
        // Death by SIGTERM is fine: a server may receive it before installing its signal handler.
        let fine = status.code().is_some_and(|code| CODES.contains(&code))
            || status.signal() == Some(Signal::TERM.as_raw());
        assert!(
            fine && !text.contains("panicked at"),
            "QUICRAFT_LINES_SEED={seed}, line {number}: quicraft {line:?} {descriptors:?}: \
             {status}: {text}"
        );
    }
}

/// A command's syntax, parsed from its `--help` output.
#[derive(Debug)]
struct CommandSpec {
    path: Vec<String>,
    /// Number of positional arguments.
    arguments: usize,
    /// Each flag, and whether it takes a value.
    flags: Vec<(String, bool)>,
}

/// Collects the command at `path` and, recursively, all its subcommands.
fn find_commands(path: &[String], found: &mut Vec<CommandSpec>) {
    let mut command = Command::new(binary());
    clear_env(&mut command);
    let output = command.args(path).arg("--help").output().unwrap();
    assert!(output.status.success(), "{path:?} --help: {output:?}");
    let help = String::from_utf8(output.stdout).unwrap();

    let flags = help.lines().map(str::trim).filter(|line| line.starts_with('-')).map(|line| {
        let name = line.split([' ', ',']).next().unwrap();
        let long = line.split_whitespace().find(|word| word.starts_with("--"));
        (long.unwrap_or(name).to_owned(), line.contains(" <"))
    });
    let usage = help.lines().find(|line| line.starts_with("Usage:")).expect("no usage line");
    let arguments = usage.split_whitespace().filter(|word| {
        word.starts_with(['<', '[']) && !["[OPTIONS]", "[COMMAND]", "<COMMAND>"].contains(word)
    });
    found.push(CommandSpec {
        path: path.to_vec(),
        arguments: arguments.count(),
        flags: flags.collect(),
    });
    let root = quicraft::cli::definition();
    let command = path.iter().fold(&root, |parent, name| parent.find_subcommand(name).unwrap());
    for subcommand in command.get_subcommands().filter(|subcommand| !subcommand.is_hide_set()) {
        find_commands(&[path, &[subcommand.get_name().to_owned()]].concat(), found);
    }
}

fn one_in(rng: &mut Rng, times: usize) -> bool {
    rng.index(times) == 0
}

fn random_line(rng: &mut Rng, command: &CommandSpec) -> Vec<OsString> {
    let mut line: Vec<OsString> = command.path.iter().map(OsString::from).collect();
    let mut add_timeout = command.flags.iter().any(|(name, _)| name == "--timeout");
    for _ in 0..rng.index(4) {
        let Some((flag, has_value)) = command.flags.get(rng.index(command.flags.len())) else {
            break;
        };
        add_timeout &= flag != "--timeout";
        line.push(flag.into());
        if *has_value && !one_in(rng, 20) {
            line.push(random_word(rng));
        }
    }
    if add_timeout {
        line.extend(["--timeout", "50ms"].map(OsString::from));
    }
    let more = usize::from(one_in(rng, 10));
    let fewer = usize::from(one_in(rng, 10));
    for _ in 0..(command.arguments + more).saturating_sub(fewer) {
        line.push(random_word(rng));
    }
    line
}

fn random_word(rng: &mut Rng) -> OsString {
    const NUMBERS: [&str; 22] = [
        "0",
        "-1",
        "-0",
        "00",
        "3",
        "1.5",
        "4294967296",
        "9223372036854775807",
        "18446744073709551615",
        "18446744073709551616",
        "1e-300",
        "1e300",
        "NaN",
        "-inf",
        "0s",
        "1ns",
        "10000000000000000000s",
        "584942417355years",
        "5",
        "0B",
        "16EiB",
        "0x10",
    ];
    // Valid names get past argument parsing more often than numbers do.
    const WORDS: [&str; 24] = [
        "n1",
        "client",
        "certs",
        "data",
        "node.toml",
        "file",
        "@file",
        "-",
        "--",
        "@",
        "@full",
        "full",
        ".",
        "bash",
        "text",
        "json",
        "true",
        "put",
        "mixed",
        "admin",
        "127.0.0.1:1",
        "a:1,,b:2",
        "%s%n",
        "'",
    ];
    const BYTES: [&[u8]; 8] = [
        b"",
        b"\xff\xfe",
        b"\x1b[2J\x07",
        b"\n",
        b"\r\n\t",
        b" ",
        "ü\u{202e}".as_bytes(),
        b"@\xff",
    ];
    match rng.index(10) {
        0..4 => rng.choose(&NUMBERS).into(),
        4..8 => rng.choose(&WORDS).into(),
        8 => OsString::from_vec(rng.choose(&BYTES).to_vec()),
        _ => OsString::from_vec(vec![b'a' + rng.index(26) as u8; 1 + rng.index(100_000)]),
    }
}

/// Picks shell redirections for stdin, stdout and stderr. An empty string means no redirection.
fn random_descriptors(rng: &mut Rng) -> [&'static str; 3] {
    [
        rng.choose(&["", "", "<&-", "</dev/zero", "<."]),
        rng.choose(&["", "", ">&-", ">/dev/full", "| true"]),
        rng.choose(&["", "", "", "2>&-", "2>/dev/full"]),
    ]
}

/// A directory with a node's configuration and certificates, and an endpoint that never responds.
struct Sandbox {
    root: tempfile::TempDir,
    silent: UdpSocket,
    base_port: u16,
}

impl Sandbox {
    fn new() -> Sandbox {
        let root = tempfile::tempdir().unwrap();
        let dir = root.path().join("here");
        create_certs(&dir.join("certs"), 1);
        let (client, peer) = free_ports(1)[0];
        let config = format!(
            "name = \"n1\"\nsegment = \"1MiB\"\nclient_listen = \"127.0.0.1:{client}\"\n\
             peer_listen = \"127.0.0.1:{peer}\"\n[[members]]\nid = 1\nname = \"n1\"\n\
             peer = \"127.0.0.1:{peer}\"\n\
             client = \"127.0.0.1:{client}\"\n"
        );
        fs::write(dir.join("node.toml"), config).unwrap();
        fs::write(dir.join("file"), "{\"key\": \"k\", \"value\": 1}\n\u{0}").unwrap();
        std::os::unix::fs::symlink("/dev/full", dir.join("full")).unwrap();
        let silent = UdpSocket::bind("127.0.0.1:0").unwrap();
        // Neither the base port nor the ports derived from it overlap those of other tests.
        Sandbox { root, silent, base_port: 11_000 + (std::process::id() % 900) as u16 }
    }

    fn dir(&self) -> PathBuf {
        self.root.path().join("here")
    }

    /// Runs a command line and returns its exit status and standard error.
    fn run(&self, line: &[OsString], [stdin, stdout, stderr]: [&str; 3]) -> (ExitStatus, String) {
        let errors = self.root.path().join("errors");
        let mut command = Command::new("/bin/sh");
        clear_env(&mut command);
        // Simulate a reader that has exited, by closing the pipe before the command starts.
        let (reader, writer) = std::io::pipe().unwrap();
        drop(reader);
        let (stdout, out) = match stdout {
            "| true" => ("", Stdio::from(writer)),
            other => (other, Stdio::null()),
        };
        command
            .args(["-c", &format!("exec \"$0\" \"$@\" {stdin} {stdout} {stderr}"), binary()])
            .args(line)
            .current_dir(self.dir())
            .env("HOME", self.root.path())
            .env("QUICRAFT_ENDPOINTS", self.silent.local_addr().unwrap().to_string())
            .env("QUICRAFT_BASE_PORT", self.base_port.to_string())
            .stdin(Stdio::null())
            .stdout(out);
        fs::write(&errors, "").unwrap();
        let mut running = Process::spawn(&mut command, &errors);
        let is_server = line.first().is_some_and(|word| SERVERS.iter().any(|name| word == name));
        let status = wait(&mut running, is_server);
        (status, running.log())
    }
}

/// Waits for the process to exit. A server is sent SIGTERM after `RUN_TIME`.
fn wait(process: &mut Process, is_server: bool) -> ExitStatus {
    let started = Instant::now();
    let mut signaled = !is_server;
    loop {
        if let Some(status) = process.try_exit() {
            return status;
        }
        if !signaled && started.elapsed() > RUN_TIME {
            process.signal(Signal::TERM);
            signaled = true;
        }
        // Report a hung or runaway process as killed, before it starves other tests of memory.
        if started.elapsed() > EXIT_TIMEOUT || memory_bytes(process) > MEMORY_BYTES_MAX {
            return ExitStatus::from_raw(Signal::KILL.as_raw());
        }
        std::thread::sleep(Duration::from_millis(2));
    }
}

/// Returns the resident memory of the process, or 0 if it has exited.
fn memory_bytes(process: &Process) -> u64 {
    let text = fs::read_to_string(format!("/proc/{}/status", process.pid())).unwrap_or_default();
    let line = text.lines().find_map(|line| line.strip_prefix("VmRSS:"));
    let kib = line.and_then(|line| line.split_whitespace().next()?.parse::<u64>().ok());
    kib.unwrap_or(0) * 1024
}

//! Every command with odd arguments and odd descriptors: it names the mistake, and ends with a code
//! of the table.
//!
//! The commands and their flags come from `--help`, so a new one is tested from its first day. The
//! arguments are drawn from a seed, which a failure prints. `QUICRAFT_LINES_SEED=N` draws the same
//! again.

use std::ffi::OsString;
use std::fs::{self, File};
use std::net::UdpSocket;
use std::os::unix::ffi::OsStringExt;
use std::os::unix::process::ExitStatusExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::time::{Duration, Instant};

use crate::harness::{QUICRAFT, free_ports, make_certs, without_variables};
use rustix::process::{Pid, Signal, kill_process};

/// All codes that a command may end with: those of `cli/tools/failure.rs` and of `quicraft node`.
const CODES: [i32; 13] = [0, 1, 2, 3, 4, 5, 6, 7, 74, 75, 76, 77, 130];
/// The number of random command lines for each command.
const LINES_PER_COMMAND: usize = 8;
/// A command without a cluster ends long before, also on a busy machine.
const END_PATIENCE: Duration = Duration::from_secs(20);
/// The longest value there can be, some times over.
const MEMORY_BYTES_MAX: u64 = 512 << 20;
/// A server that has found no mistake by now is running, and is told to stop.
const RUN_TIME: Duration = Duration::from_millis(500);

#[test]
fn no_line_makes_a_command_panic_or_hang() {
    let given = std::env::var("QUICRAFT_LINES_SEED").ok();
    let given = given.map(|seed| seed.parse().expect("the seed is a number"));
    let seed = given.unwrap_or(1);
    println!("QUICRAFT_LINES_SEED={seed}");
    let mut draw = Draw(seed);

    let mut commands = Vec::new();
    find_commands(&[], &mut commands);
    assert!(commands.len() > 25, "the help lists few commands: {commands:?}");

    let place = Place::new();
    for number in 0..LINES_PER_COMMAND * commands.len() {
        let line = draw.line(&commands[number % commands.len()]);
        let descriptors = draw.descriptors();
        let (status, text) = place.run(&line, descriptors);
        // Only this test sends a signal, and a server may get it before it listens.
        let fine = status.code().is_some_and(|code| CODES.contains(&code))
            || status.signal() == Some(Signal::TERM.as_raw());
        assert!(
            fine && !text.contains("panicked at"),
            "QUICRAFT_LINES_SEED={seed}, line {number}: quicraft {line:?} {descriptors:?}: \
             {status}: {text}"
        );
    }
}

/// A command as its help describes it.
#[derive(Debug)]
struct Known {
    path: Vec<String>,
    /// The number of its arguments without a name.
    arguments: usize,
    /// Each flag, and whether it has a value.
    flags: Vec<(String, bool)>,
}

/// Finds the command `path` and all below it.
fn find_commands(path: &[String], found: &mut Vec<Known>) {
    let mut command = Command::new(QUICRAFT);
    without_variables(&mut command);
    let output = command.args(path).arg("--help").output().unwrap();
    assert!(output.status.success(), "{path:?} --help: {output:?}");
    let help = String::from_utf8(output.stdout).unwrap();

    let flags = help.lines().map(str::trim).filter(|line| line.starts_with('-')).map(|line| {
        let name = line.split([' ', ',']).next().unwrap();
        let long = line.split_whitespace().find(|word| word.starts_with("--"));
        (long.unwrap_or(name).to_owned(), line.contains(" <"))
    });
    let usage = help.lines().find(|line| line.starts_with("Usage:")).expect("a help has a usage");
    let arguments = usage.split_whitespace().filter(|word| {
        word.starts_with(['<', '[']) && !["[OPTIONS]", "[COMMAND]", "<COMMAND>"].contains(word)
    });
    found.push(Known { path: path.to_vec(), arguments: arguments.count(), flags: flags.collect() });
    let below = help.lines().skip_while(|line| *line != "Commands:").skip(1);
    for line in below.take_while(|line| !line.is_empty()) {
        // A longer indentation continues the line above.
        let name = line.strip_prefix("  ").and_then(|line| line.split(' ').next());
        if let Some(name) = name.filter(|name| !name.is_empty() && *name != "help") {
            find_commands(&[path, &[name.to_owned()]].concat(), found);
        }
    }
}

/// The same numbers for the same seed (SplitMix64).
struct Draw(u64);

impl Draw {
    fn below(&mut self, end: usize) -> usize {
        self.0 = self.0.wrapping_add(0x9E37_79B9_7F4A_7C15);
        let mut mixed = self.0;
        mixed = (mixed ^ (mixed >> 30)).wrapping_mul(0xBF58_476D_1CE4_E5B9);
        mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94D0_49BB_1331_11EB);
        ((mixed ^ (mixed >> 31)) % end as u64) as usize
    }

    fn one_in(&mut self, times: usize) -> bool {
        self.below(times) == 0
    }

    fn pick<T: Copy>(&mut self, all: &[T]) -> T {
        all[self.below(all.len())]
    }

    fn line(&mut self, command: &Known) -> Vec<OsString> {
        let mut line: Vec<OsString> = command.path.iter().map(OsString::from).collect();
        let mut waits = command.flags.iter().any(|(name, _)| name == "--timeout");
        for _ in 0..self.below(4) {
            let Some((flag, has_value)) = command.flags.get(self.below(command.flags.len())) else {
                break;
            };
            waits &= flag != "--timeout";
            line.push(flag.into());
            if *has_value && !self.one_in(20) {
                line.push(self.word());
            }
        }
        if waits {
            line.extend(["--timeout", "50ms"].map(OsString::from));
        }
        let more = usize::from(self.one_in(10));
        let fewer = usize::from(self.one_in(10));
        for _ in 0..(command.arguments + more).saturating_sub(fewer) {
            line.push(self.word());
        }
        line
    }

    fn word(&mut self) -> OsString {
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
        // Valid names lead further into a command than any number.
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
        match self.below(10) {
            0..4 => self.pick(&NUMBERS).into(),
            4..8 => self.pick(&WORDS).into(),
            8 => OsString::from_vec(self.pick(&BYTES).to_vec()),
            _ => OsString::from_vec(vec![b'a' + self.below(26) as u8; 1 + self.below(100_000)]),
        }
    }

    /// Redirections for a shell; most lines have the usual descriptors.
    fn descriptors(&mut self) -> [&'static str; 3] {
        [
            self.pick(&["", "", "<&-", "</dev/zero", "<."]),
            self.pick(&["", "", ">&-", ">/dev/full", "| true"]),
            self.pick(&["", "", "", "2>&-", "2>/dev/full"]),
        ]
    }
}

/// A directory with everything that a node needs, and an endpoint without a process.
struct Place {
    top: tempfile::TempDir,
    silent: UdpSocket,
    base_port: u16,
}

impl Place {
    fn new() -> Place {
        let top = tempfile::tempdir().unwrap();
        let dir = top.path().join("here");
        make_certs(&dir.join("certs"), 1);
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
        // Apart from the ports of other tests, also those that a cluster derives from it.
        Place { top, silent, base_port: 11_000 + (std::process::id() % 900) as u16 }
    }

    fn dir(&self) -> PathBuf {
        self.top.path().join("here")
    }

    /// Runs a line. Returns how it ended, and its standard error.
    fn run(&self, line: &[OsString], [stdin, stdout, stderr]: [&str; 3]) -> (ExitStatus, String) {
        let errors = self.top.path().join("errors");
        let mut command = Command::new("sh");
        without_variables(&mut command);
        // A closed reader: the pipe is closed before the command starts.
        let (reader, writer) = std::io::pipe().unwrap();
        drop(reader);
        let (stdout, out) = match stdout {
            "| true" => ("", Stdio::from(writer)),
            other => (other, Stdio::null()),
        };
        command
            .args(["-c", &format!("exec \"$0\" \"$@\" {stdin} {stdout} {stderr}"), QUICRAFT])
            .args(line)
            .current_dir(self.dir())
            .env("HOME", self.top.path())
            .env("QUICRAFT_ENDPOINTS", self.silent.local_addr().unwrap().to_string())
            .env("QUICRAFT_BASE_PORT", self.base_port.to_string())
            .stdin(Stdio::null())
            .stdout(out)
            .stderr(File::create(&errors).unwrap());
        let mut running = Running(command.spawn().unwrap());
        let is_server = line.first().is_some_and(|word| word == "node" || word == "cluster");
        let status = running.end(is_server);
        (status, read_lossy(&errors))
    }
}

fn read_lossy(path: &Path) -> String {
    String::from_utf8_lossy(&fs::read(path).unwrap()).into_owned()
}

/// A process that ends with the test.
struct Running(Child);

impl Running {
    /// Waits for the end. A server that runs is told to stop.
    fn end(&mut self, is_server: bool) -> ExitStatus {
        let begin = Instant::now();
        let mut told = !is_server;
        loop {
            if let Some(status) = self.0.try_wait().unwrap() {
                return status;
            }
            if !told && begin.elapsed() > RUN_TIME {
                kill_process(Pid::from_child(&self.0), Signal::TERM).unwrap();
                told = true;
            }
            // Before it uses the memory of other tests.
            if begin.elapsed() > END_PATIENCE || self.memory_bytes() > MEMORY_BYTES_MAX {
                return ExitStatus::from_raw(Signal::KILL.as_raw());
            }
            std::thread::sleep(Duration::from_millis(2));
        }
    }
}

impl Running {
    /// The memory of the process; 0 if it has just ended.
    fn memory_bytes(&self) -> u64 {
        let text = fs::read_to_string(format!("/proc/{}/status", self.0.id())).unwrap_or_default();
        let line = text.lines().find_map(|line| line.strip_prefix("VmRSS:"));
        let kib = line.and_then(|line| line.split_whitespace().next()?.parse::<u64>().ok());
        kib.unwrap_or(0) * 1024
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

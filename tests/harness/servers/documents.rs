//! Runs the commands in the documentation, verbatim, against the built binary.
//!
//! A `console` block is a transcript: each command follows `$ `, continues on lines that start with
//! `> `, and is followed by its complete output. Numbers may differ from the document, because
//! revisions depend on earlier writes, and `…` matches any text. If the document shows no output,
//! any output is accepted.
//!
//! A `console sample` block shows the output of an unhealthy cluster. Its commands run against a
//! healthy cluster, and only the first line of each output must match.

use std::fs::Permissions;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Instant;

use crate::poll::Poll;
use crate::programs::ChildGuard;
use crate::{WAIT_TIMEOUT, binary, clear_env, test_size};

pub const START: &str = "cargo run -- cluster";

/// Returns the lines of every fenced code block tagged with `language`.
pub fn blocks<'a>(document: &'a str, language: &str) -> Vec<Vec<&'a str>> {
    let mut blocks = Vec::new();
    let mut lines = document.lines();
    let fence = format!("```{language}");
    while lines.by_ref().any(|line| line == fence) {
        blocks.push(lines.by_ref().take_while(|line| *line != "```").collect());
    }
    blocks
}

/// The text of a section of the manual.
pub struct Section(String);

/// Reads the section with this second-level heading from a page in `docs`.
pub fn section(page: &str, heading: &str) -> Section {
    let text = std::fs::read_to_string(Path::new("docs").join(page)).unwrap();
    let found = text.split("\n## ").find(|section| section.lines().next() == Some(heading));
    Section(found.unwrap_or_else(|| panic!("{page} has no section {heading:?}")).to_owned())
}

impl Section {
    /// The first code block that contains `part`, without prompts.
    pub fn block(&self, part: &str) -> String {
        let mut blocks = self.0.split("```").skip(1).step_by(2);
        let found = blocks.find(|block| block.contains(part));
        let found = found.unwrap_or_else(|| panic!("no code block contains {part:?}: {}", self.0));
        let lines = found.lines().skip(1).map(|line| line.trim_start_matches("$ "));
        lines.collect::<Vec<_>>().join("\n")
    }
}

/// A shell command that runs in `dir` with the built `quicraft` on its `PATH`.
pub fn shell(dir: &Path, line: &str) -> Command {
    let bin = Path::new(binary()).parent().unwrap().display();
    let path = format!("{bin}:{}", std::env::var("PATH").unwrap());
    // With a changed `PATH`, only an absolute path avoids the cost of forking the test process.
    let mut command = Command::new("/bin/sh");
    clear_env(&mut command);
    command.envs(crate::etcd_flags::variables(dir));
    command.args(["-c", line]).current_dir(dir).env("PATH", path).stdin(Stdio::null());
    command
}

/// Starts a command from a document, which runs until the result is dropped.
pub fn start(dir: &Path, line: &str) -> ChildGuard {
    ChildGuard(shell(dir, &format!("exec {line}")).spawn().unwrap())
}

/// Writes a shell script that a document's command runs.
pub fn write_program(dir: &Path, name: &str, body: &str) {
    std::fs::write(dir.join(name), format!("#!/bin/sh\n{body}\n")).unwrap();
    std::fs::set_permissions(dir.join(name), Permissions::from_mode(0o755)).unwrap();
}

/// Runs a command line from a document. Returns whether it succeeded, and its output.
pub fn run(dir: &Path, line: &str) -> (bool, String) {
    // Interleave standard error with standard output, as on a terminal.
    let output = shell(dir, &format!("exec 2>&1\n{line}")).output().unwrap();
    (output.status.success(), String::from_utf8_lossy(&output.stdout).into_owned())
}

/// Retries a command line until it succeeds and its output is accepted, then returns the output.
pub fn run_until(dir: &Path, line: &str, accept: impl Fn(&str) -> bool) -> String {
    // Success may depend on several events, each with its own timeout.
    let deadline = Instant::now() + 2 * WAIT_TIMEOUT;
    let mut poll = Poll::start();
    loop {
        let (succeeded, output) = run(dir, line);
        if succeeded && accept(&output) {
            return output;
        }
        assert!(Instant::now() < deadline, "{line}: timed out: {output}");
        std::thread::sleep(poll.next_pause());
    }
}

/// Waits until the node with this name has persisted every entry of the cluster's Raft log. Neither
/// an acknowledged write nor a local read shows that, because its peers can form the quorum.
pub fn until_durable(dir: &Path, name: &str) {
    run_until(dir, "quicraft status -o json 2>/dev/null", |status| {
        let status: serde_json::Value = serde_json::from_str(status).unwrap();
        let nodes = status["nodes"].as_array().unwrap();
        let node = nodes.iter().find(|node| node["name"] == name);
        let durable = node.and_then(|node| node["durable_index"].as_u64());
        let mut lasts = nodes.iter().map(|node| node["last_log_index"].as_u64());
        lasts.all(|last| last.is_some() && last <= durable)
    });
}

/// Replaces each number with `#`. Digits in a name, such as `n1`, are kept.
pub fn without_numbers(line: &str) -> String {
    let mut text = String::new();
    let mut last = ' ';
    for c in line.chars() {
        // `#T` precedes the hour of a timestamp.
        let is_number = c.is_ascii_digit() && (!last.is_alphabetic() || text.ends_with("#T"));
        match is_number {
            true if last == '#' => {}
            true => text.push('#'),
            false => text.push(c),
        }
        last = if is_number {
            '#'
        } else if c.is_ascii_digit() {
            last
        } else {
            c
        };
    }
    text
}

/// Whether an output line matches the line in a document.
fn line_matches(actual: &str, expected: &str) -> bool {
    let actual = without_numbers(actual);
    let expected = without_numbers(expected);
    let Some((prefix, suffix)) = expected.split_once('…') else { return actual == expected };
    actual.len() >= prefix.len() + suffix.len()
        && actual.starts_with(prefix)
        && actual.ends_with(suffix)
}

/// A command in a transcript, with its expected output.
struct Step<'a> {
    command: String,
    expected: Vec<&'a str>,
}

fn steps<'a>(transcript: &[&'a str]) -> Vec<Step<'a>> {
    let mut steps: Vec<Step<'a>> = Vec::new();
    for line in transcript {
        match (line.strip_prefix("$ "), steps.last_mut()) {
            (Some(command), _) => {
                steps.push(Step { command: command.to_owned(), expected: Vec::new() });
            }
            (None, Some(step)) => match line.strip_prefix("> ") {
                Some(more) if step.expected.is_empty() => step.command += &format!("\n{more}"),
                _ => step.expected.push(line),
            },
            (None, None) => panic!("a transcript starts with a command, not with {line}"),
        }
    }
    steps
}

/// Runs a transcript and checks that each command succeeds with the documented output.
pub fn run_transcript(dir: &Path, transcript: &[&str]) {
    for Step { command, expected } in steps(transcript) {
        let matches = |output: &str| {
            let mut pairs = output.lines().zip(&expected);
            expected.is_empty()
                || output.lines().count() == expected.len()
                    && pairs.all(|(actual, expected)| line_matches(actual, expected))
        };
        match command.split(' ').nth(1) {
            // The benchmarks of the manual have no quick size.
            Some("bench") if test_size(true, false) => {}
            // These report a node that is slow at this moment as unhealthy.
            Some("health" | "status") => drop(run_until(dir, &command, matches)),
            _ => {
                let (succeeded, output) = run(dir, &command);
                assert!(succeeded, "{command}: {output}");
                assert!(matches(&output), "{command}: expected {expected:?}, but got {output:?}");
            }
        }
    }
}

/// Runs a `console sample` transcript, comparing only the first line of each output.
pub fn run_sample(dir: &Path, transcript: &[&str]) {
    for Step { command, expected } in steps(transcript) {
        let (_, output) = run(dir, &command);
        let words = |line: Option<&str>| -> Vec<String> {
            line.unwrap_or_default().split_whitespace().map(without_numbers).collect()
        };
        let actual = words(output.lines().next());
        let documented = words(expected.first().copied());
        assert_eq!(
            actual, documented,
            "{command}: the first line differs from the document: {output}"
        );
    }
}

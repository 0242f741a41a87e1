//! Sets `QUICRAFT_VERSION` to the version and commit of the build: `0.1.0 (27ed185)`, or
//! `0.1.0 (27ed185, changed)` with uncommitted changes, or `0.1.0` if the commit is unknown.

use std::fs;
use std::path::Path;
use std::process::Command;

fn main() {
    // Watch only the sources: a new commit alone does not change the binary, so it is not rebuilt.
    for path in SOURCE.iter().chain(&["build.rs"]) {
        watch(Path::new(path));
    }
    let commit = packaged_commit().or_else(checkout_commit).map(|commit| format!(" ({commit})"));
    let version = env!("CARGO_PKG_VERSION");
    println!("cargo::rustc-env=QUICRAFT_VERSION={version}{}", commit.unwrap_or_default());
}

/// Makes Cargo rerun this script when a file under `path` changes, except for test files.
fn watch(path: &Path) {
    if path.ends_with("tests") || path.ends_with("tests.rs") {
        return;
    }
    match fs::read_dir(path) {
        Ok(entries) => entries.flatten().for_each(|entry| watch(&entry.path())),
        Err(_) => println!("cargo::rerun-if-changed={}", path.display()),
    }
}

/// Reads the commit that `cargo package` recorded.
fn packaged_commit() -> Option<String> {
    let vcs_info = fs::read_to_string(".cargo_vcs_info.json").ok()?;
    let (_, rest) = vcs_info.split_once("\"sha1\": \"")?;
    rest.get(..DIGITS).map(str::to_owned)
}

fn checkout_commit() -> Option<String> {
    // Without its own `.git`, the commit would belong to an enclosing repository.
    Path::new(".git").exists().then_some(())?;
    let commit = git(&["rev-parse", &format!("--short={DIGITS}"), "HEAD"])?;
    let changed = git(&[&["status", "--porcelain", "--"], SOURCE].concat())?;
    Some(if changed.is_empty() { commit } else { format!("{commit}, changed") })
}

/// Runs git and returns its output; `None` if git is not installed or fails.
fn git(args: &[&str]) -> Option<String> {
    // Do not take optional locks, because another git process may be running.
    let mut git = Command::new("git");
    let output = git.env("GIT_OPTIONAL_LOCKS", "0").args(args).output().ok()?;
    if !output.status.success() {
        return None;
    }
    String::from_utf8(output.stdout).ok().map(|text| text.trim().to_owned())
}

/// The files and directories from which the binary is built.
const SOURCE: &[&str] = &["src", "docs/metrics.md", "node.toml", "Cargo.toml", "Cargo.lock"];
const DIGITS: usize = 7;

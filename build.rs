//! Sets `QUICRAFT_VERSION` to the version and commit of the build: `0.1.0 (27ed185)`, or
//! `0.1.0 (27ed185, changed)` with uncommitted changes, or `0.1.0` if the commit is unknown. Also
//! lists the pages of the manual for `quicraft manual`.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

fn main() {
    // Watch only the sources: a new commit alone does not change the binary, so it is not rebuilt.
    for path in SOURCE.iter().chain(&["build.rs", CONTENTS]).flat_map(|path| files(Path::new(path)))
    {
        println!("cargo::rerun-if-changed={}", path.display());
    }
    list_manual().expect("cannot write to OUT_DIR");
    let commit = packaged_commit().or_else(checkout_commit).map(|commit| format!(" ({commit})"));
    let version = env!("CARGO_PKG_VERSION");
    println!("cargo::rustc-env=QUICRAFT_VERSION={version}{}", commit.unwrap_or_default());
}

/// The files under `path`, except for test files.
fn files(path: &Path) -> Vec<PathBuf> {
    if path.ends_with("tests") || path.ends_with("tests.rs") {
        return Vec::new();
    }
    match fs::read_dir(path) {
        Ok(entries) => entries.flatten().flat_map(|entry| files(&entry.path())).collect(),
        Err(_) => vec![path.to_owned()],
    }
}

/// Writes an expression with the path and text of each page that `quicraft manual` prints.
fn list_manual() -> std::io::Result<()> {
    let mut pages = [files(Path::new("docs")), files(Path::new("internals"))].concat();
    pages.retain(|path| path.extension().is_some_and(|extension| extension == "md"));
    // These files only link to the runbooks, which the command prints instead.
    pages.retain(|path| !path.starts_with("docs/alerts"));
    pages.sort();
    pages.push("CHANGELOG.md".into());
    let row = |path: &PathBuf| {
        format!("({path:?}, include_str!(concat!(env!(\"CARGO_MANIFEST_DIR\"), \"/\", {path:?})))")
    };
    let rows: Vec<String> = pages.iter().map(row).collect();
    let directory = PathBuf::from(std::env::var_os("OUT_DIR").unwrap_or_default());
    fs::write(directory.join("manual.rs"), format!("&[{}]", rows.join(",\n")))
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
const SOURCE: &[&str] = &["src", "docs/settings.md", "Cargo.toml", "Cargo.lock"];
/// Changes whenever a page of `docs` is added or removed; touch it after adding one to `internals`.
/// The pages themselves are not watched, because that would recompile the library after each edit.
const CONTENTS: &str = "docs/SUMMARY.md";
const DIGITS: usize = 7;

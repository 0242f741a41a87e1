//! Runs the transcripts of the manual pages that need only a local cluster.
//!
//! Modes: both, with one test for each.

use std::fs;
use std::path::PathBuf;

use harness::documents::{blocks, run_sample, run_transcript, run_until};
use harness::supervisor::Supervisor;
use harness::{Bootstrap, Cluster};

/// Pages whose transcripts need several machines, or an etcd client (`tests/compat/clients`).
const TESTED_ELSEWHERE: &[&str] = &["operate.md", "membership.md", "etcd.md"];

/// The path and text of each page, in execution order: the quick start, then all other pages.
fn pages(manual: &str) -> Vec<(PathBuf, String)> {
    let files = fs::read_dir(manual).unwrap();
    let mut pages: Vec<PathBuf> = files.map(|file| file.unwrap().path()).collect();
    pages.retain(|path| path.extension().is_some_and(|extension| extension == "md"));
    pages.retain(|path| TESTED_ELSEWHERE.iter().all(|other| !path.ends_with(other)));
    pages.sort_by_key(|path| (!path.ends_with("start.md"), path.clone()));
    pages.into_iter().map(|path| (path.clone(), fs::read_to_string(path).unwrap())).collect()
}

#[test]
fn transcripts_in_the_manual_are_accurate() {
    run_transcripts("docs");
}

#[test]
fn transcripts_in_the_manual_of_the_latest_release_still_work() {
    run_transcripts("tests/released/latest/manual");
}

fn run_transcripts(manual: &str) {
    let dir = tempfile::tempdir().unwrap();
    let supervisor = Supervisor::start(dir.path());
    supervisor.wait_until_complete();
    for (path, page) in &pages(manual) {
        eprintln!("{}", path.display());
        blocks(page, "console")
            .iter()
            .for_each(|transcript| run_transcript(dir.path(), transcript));
        let samples = blocks(page, "console sample");
        samples.iter().for_each(|transcript| run_sample(dir.path(), transcript));
    }
}

#[tokio::test]
async fn the_commands_and_runbooks_work_with_etcds_flags() {
    let cluster = Cluster::builder().size(3).mode(Bootstrap::EtcdFlags).start().await;
    let dir = cluster.path("");
    run_until(&dir, "quicraft put ready yes && quicraft history ready", |it| it.contains("client"));
    // `ui` runs until Ctrl-C, and `tests/long/states` covers it.
    let applies = |transcript: &&Vec<&str>| !transcript[0].starts_with("$ quicraft ui");
    let shared =
        ["docs/commands.md", "docs/keys.md", "docs/tune.md", "docs/monitor.md", "docs/recover.md"];
    for (path, page) in
        pages("docs").iter().filter(|it| shared.iter().any(|at| it.0.starts_with(at)))
    {
        eprintln!("{}", path.display());
        let adapt = |line: &str| match line {
            _ if line.starts_with("to undo: ") => format!("{line} --endpoints …\n"),
            _ if line.ends_with(" is ready") => format!("https://{line}\n"),
            _ => format!("{line}\n"),
        };
        let page: String = page.lines().map(adapt).collect();
        blocks(&page, "console").iter().filter(applies).for_each(|it| run_transcript(&dir, it));
        blocks(&page, "console sample").iter().filter(applies).for_each(|it| run_sample(&dir, it));
    }
}

//! A seeded test of the whole product: real processes, operator commands, lasting faults and
//! clients, checked against a model. See internals/testing.md.
//!
//! `plan` turns a seed into a script, and predicts which members must serve after each step. `run`
//! performs the steps on a `deployment` in a `lab`, while the `clients` check every response.

#![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

mod clients;
mod deployment;
mod lab;
mod plan;
mod run;
mod wait;

use std::error::Error;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::sync::Mutex;
use std::time::{Duration, Instant, UNIX_EPOCH};
use std::{fs, thread};

use clap::Parser;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::SetOnce;

use crate::lab::Lab;
use crate::plan::generator::generate;
use crate::plan::script::Script;
use crate::wait::eventually;

const FIXED_SEEDS: std::ops::RangeInclusive<u64> = 1..=20;
/// Interrupts a supervised takeover, which none of `FIXED_SEEDS` does.
const SUPERVISED_SEED: u64 = 84;
const SCRIPTS: &str = "tests/system/scripts";
/// Where `build_etcd_holder` in .ci/tools.sh stores its program.
const HOLDER: &str = "target/tools/go/holder";

/// Without --seed, --replay or --duration, runs the saved scripts and a fixed set of seeds.
#[derive(Parser)]
struct Arguments {
    /// Run these seeds
    #[arg(long, num_args = 1..)]
    seed: Vec<u64>,
    /// Run these scripts
    #[arg(long, num_args = 1.., value_name = "FILE")]
    replay: Vec<PathBuf>,
    /// Start new seeds for this time, such as 2h
    #[arg(long, conflicts_with = "print")]
    duration: Option<humantime::Duration>,
    /// The number of concurrent runs
    #[arg(long, default_value = "3")]
    jobs: std::num::NonZeroUsize,
    /// Print the scripts without running them
    #[arg(long)]
    print: bool,
    #[command(flatten)]
    programs: Programs,
}

#[derive(Clone, clap::Args)]
struct Programs {
    /// The binary under test. Slow fsyncs need a dynamically linked one
    #[arg(long, default_value = harness::preload::dynamic_binary(), value_parser = find_program)]
    quicraft: PathBuf,
    /// The etcd server, version 3.4 or later
    #[arg(long, env = "ETCD", default_value = "etcd", value_parser = find_program)]
    etcd: PathBuf,
    /// The etcd client
    #[arg(long, env = "ETCDCTL", default_value = "etcdctl", value_parser = find_program)]
    etcdctl: PathBuf,
    /// The program built from holder.go
    #[arg(long, env = "HOLDER_PROGRAM", default_value = HOLDER, value_parser = find_program)]
    holder: PathBuf,
}

fn find_program(name: &str) -> Result<PathBuf, &'static str> {
    let dirs = std::env::var_os("PATH").filter(|_| !name.contains('/')).unwrap_or_default();
    let found = std::env::split_paths(&dirs).map(|dir| dir.join(name)).find(|it| it.is_file());
    found.and_then(|path| std::path::absolute(path).ok()).ok_or("no such program")
}

/// A signal cancels the runs instead of terminating the process, which would leave disks frozen.
static INTERRUPTED: SetOnce<()> = SetOnce::const_new();

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<ExitCode> {
    let arguments = Arguments::parse();
    let scripts = select_scripts(&arguments)?;
    if arguments.print {
        scripts.for_each(|(name, script)| println!("# {name}\n{script}"));
        return Ok(ExitCode::SUCCESS);
    }
    // Each run may have more than 1,000 connections.
    let maximum = getrlimit(Resource::Nofile).maximum;
    setrlimit(Resource::Nofile, Rlimit { current: maximum, maximum })?;
    for kind in [SignalKind::interrupt(), SignalKind::terminate(), SignalKind::hangup()] {
        let mut signals = signal(kind)?;
        tokio::spawn(async move { signals.recv().await.map(|()| INTERRUPTED.set(())) });
    }
    let outcomes = tokio::task::spawn_blocking(move || run_all(scripts, &arguments)).await?;
    let failed = outcomes.iter().filter(|has_passed| !**has_passed).count();
    println!("system: {} passed, {failed} failed", outcomes.len() - failed);
    Ok(if failed == 0 { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

/// The scripts to run, with their names.
fn select_scripts(arguments: &Arguments) -> Result<impl Iterator<Item = (String, Script)> + use<>> {
    let (mut seeds, mut files) = (arguments.seed.clone(), arguments.replay.clone());
    if seeds.is_empty() && files.is_empty() && arguments.duration.is_none() {
        seeds.extend(FIXED_SEEDS.chain([SUPERVISED_SEED]));
        files.extend(fs::read_dir(SCRIPTS)?.map(|entry| entry.unwrap().path()));
        files.sort();
    }
    let mut saved = Vec::new();
    for file in files {
        let script =
            fs::read_to_string(&file).map_err(|it| it.to_string()).and_then(|it| it.parse());
        let name = format!("script {}", file.file_stem().unwrap_or_default().display());
        saved.push((name, script.map_err(|error| format!("{}: {error}", file.display()))?));
    }
    let end = Instant::now() + arguments.duration.map_or(Duration::ZERO, Into::into);
    let new_seeds = (UNIX_EPOCH.elapsed()?.as_secs()..).take_while(move |_| Instant::now() < end);
    let generated =
        seeds.into_iter().chain(new_seeds).map(|seed| (format!("seed {seed}"), generate(seed)));
    Ok(saved.into_iter().chain(generated))
}

/// Returns whether each run passed.
fn run_all(
    scripts: impl Iterator<Item = (String, Script)> + Send,
    arguments: &Arguments,
) -> Vec<bool> {
    let scripts = Mutex::new(scripts.take_while(|_| !INTERRUPTED.initialized()));
    let work = || {
        let own = std::iter::from_fn(|| scripts.lock().unwrap().next());
        own.map(|(name, script)| run_and_report(&name, &script, &arguments.programs))
            .collect::<Vec<_>>()
    };
    thread::scope(|scope| {
        let jobs: Vec<_> = (0..arguments.jobs.get()).map(|_| scope.spawn(work)).collect();
        jobs.into_iter().flat_map(|job| job.join().unwrap()).collect()
    })
}

fn run_and_report(name: &str, script: &Script, programs: &Programs) -> bool {
    let dir = tempfile::TempDir::with_prefix("quicraft-system-").unwrap();
    let started = Instant::now();
    // The thread enters the namespaces of the run, which end with it.
    let run = || run_in_lab(dir.path(), script, programs).map_err(|error| error.to_string());
    let result = thread::scope(|scope| scope.spawn(run).join());
    match result.unwrap_or(Err("the test panicked".to_owned())) {
        Ok(summary) => {
            let (steps, elapsed) = (script.steps.len(), started.elapsed());
            println!("{name} passed: {steps} steps in {elapsed:.0?}, {summary}");
            true
        }
        Err(violation) => {
            let dir = dir.keep();
            let transcript = dir.join(run::TRANSCRIPT);
            println!(
                "\nFAILED {name}: {violation}\n{}logs: {}\n\
                 replay: cargo test --release --test system -- --replay {}\n",
                fs::read_to_string(&transcript).unwrap_or_default(),
                dir.display(),
                transcript.display(),
            );
            false
        }
    }
}

fn run_in_lab(dir: &Path, script: &Script, programs: &Programs) -> Result<String> {
    let lab = Lab::enter(dir)
        .map_err(|error| format!("this test needs root, TUN and loop devices: {error}"))?;
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    tokio::task::LocalSet::new().block_on(&runtime, async {
        tokio::select! {
            result = run::run(lab, programs.clone(), script) => result,
            _ = INTERRUPTED.wait() => Err("interrupted".into()),
        }
    })
}

type Result<T = (), E = Box<dyn Error>> = std::result::Result<T, E>;

/// Returns an error with this message unless the condition holds.
macro_rules! ensure {
    ($condition:expr, $($message:tt)+) => {
        if !$condition {
            return Err(format!($($message)+).into());
        }
    };
}
use ensure;

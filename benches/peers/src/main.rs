//! Compares Quicraft with etcd at the request rates of real clusters, through the etcd API.
//!
//! In each round, every system is started with empty data, run through the workloads, and stopped
//! before the next one starts. The systems are the new Quicraft binary, and optionally an older
//! one, etcd, and the [`floor`]. Clients and peers use mutual TLS, except in the floor. CPU times
//! are the sum over all nodes.
//!
//! `packaging/train` uses the same workloads for profile-guided optimization, and
//! `benches/etcd-benchmark` uses the [`mod@bench`] subcommand as its load generator.

mod apiserver;
mod args;
mod bench;
mod client;
mod cluster;
mod etcd;
mod floor;
mod http2;
mod large;
mod load;
mod loopback;
mod nats;
mod ports;
mod protobuf;
mod report;
mod usage;
mod workloads;
mod zookeeper;

use std::fs;
use std::path::{self, Path};
use std::time::Instant;

use anyhow::{Context, Result, anyhow, ensure};
use clap::Parser;

use args::{Args, Command, Row};
use cluster::{Cluster, Kind, System};
use ports::Ports;
use report::{Figures, Report};

fn main() -> Result<()> {
    let mut args = Args::parse();
    if let Some(Command::Bench(options)) = &args.command {
        return bench::run(options);
    }
    if let Some(number) = args.floor_node {
        return floor::run(number, Ports(args.port));
    }
    // Make the paths absolute, because each server runs in its own directory.
    let optional = args.old.iter_mut().chain(&mut args.etcd);
    for program in optional.chain([&mut args.new, &mut args.apiserver]) {
        if program.components().count() > 1 {
            *program = path::absolute(&program)?;
        }
    }
    args.rows.sort_unstable();
    args.rows.dedup();
    ensure!(!args.page_keys.contains(&0), "--page-keys must be at least 1");
    let large_flags = args.rows.contains(&Row::Large).then(|| args.large.flags()).transpose()?;
    let systems = systems(&args)?;
    let about = describe(&systems)?;
    fs::create_dir_all(&args.results)?;
    let names = systems.iter().map(|system| system.name.clone()).collect();
    let mut report = Report::create(&args.results.join("rates.tsv"), names)?;
    let (mut failures, mut text) = (0, String::new());
    for round in 1..=args.rounds {
        let started = Instant::now();
        // Each round starts with another system, so that none always follows the same one.
        for system in systems.iter().cycle().skip(round as usize - 1).take(systems.len()) {
            let has_row = |row: &Row| match system.kind {
                Kind::Quicraft(_) => true,
                Kind::Etcd => *row != Row::Native,
                Kind::Floor => *row <= Row::Single,
            };
            let rows: Vec<Row> = args.rows.iter().copied().filter(has_row).collect();
            for rows in rows.chunk_by(|_, next| *next <= Row::Put) {
                let flags = large_flags.as_deref().filter(|_| rows == [Row::Large]).unwrap_or(&[]);
                if let Err(error) = run_cluster(&args, system, rows, flags, round, &mut report) {
                    report.add_problem(round, &system.name, &format!("{error:#}"));
                    failures += 1;
                }
                text = format!("{about}- Rounds: {round}\n\n{}", report.markdown());
                fs::write(args.results.join("rates.md"), &text)?;
            }
        }
        eprintln!("round {round} took {:.0?}", started.elapsed());
    }
    print!("{text}");
    ensure!(failures == 0, "{failures} runs failed");
    Ok(())
}

fn systems(args: &Args) -> Result<Vec<System>> {
    let system = |name: &str, program: &Path, kind| System {
        name: name.into(),
        program: program.into(),
        kind,
    };
    let mut all =
        Vec::from_iter(args.old.iter().map(|old| system("old", old, Kind::Quicraft(Vec::new()))));
    all.push(system("new", &args.new, Kind::Quicraft(Vec::new())));
    for variant in &args.variants {
        let (setting, value) = variant.split_once('=').context("--variants needs SETTING=VALUE")?;
        let flag = format!("--{}={value}", setting.replace('_', "-"));
        all.push(system(&format!("new, `{variant}`"), &args.new, Kind::Quicraft(vec![flag])));
    }
    all.extend(args.etcd.iter().map(|etcd| system("etcd", etcd, Kind::Etcd)));
    if !args.no_floor {
        all.push(system("floor", &std::env::current_exe()?, Kind::Floor));
    }
    Ok(all)
}

/// Describes the machine, the programs' versions and the command line.
fn describe(systems: &[System]) -> Result<String> {
    let kernel = fs::read_to_string("/proc/sys/kernel/osrelease")?;
    let mut text = format!("- {} CPUs, Linux {kernel}", std::thread::available_parallelism()?);
    text += &format!("- MTU: {}\n", loopback::mtu().context("cannot read the MTU")?);
    for system in systems.iter().filter(|system| !matches!(system.kind, Kind::Floor)) {
        let version = cluster::run(&system.program, Path::new("."), &["--version"])?;
        text += &format!("- {}: {}\n", system.name, version.lines().next().unwrap_or_default());
    }
    Ok(text + &format!("- Arguments: `{}`\n", Vec::from_iter(std::env::args().skip(1)).join(" ")))
}

/// Runs workloads on a new cluster. After a failure, only the servers' logs are kept.
fn run_cluster(
    args: &Args,
    system: &System,
    rows: &[Row],
    flags: &[String],
    round: u32,
    report: &mut Report,
) -> Result<()> {
    let dir = path::absolute(args.work.join(format!("rates-{}", std::process::id())))?;
    fs::create_dir_all(&args.work)?;
    fs::create_dir(&dir).with_context(|| format!("cannot create {}", dir.display()))?;
    let nodes = if rows == [Row::Large] { args.large.nodes.into() } else { 3 };
    let result = Cluster::start(system, args, &dir, nodes, flags).and_then(|mut cluster| {
        rows.iter().try_for_each(|&row| {
            let mut figures = Figures::default();
            let result = run_row(&mut cluster, row, args, &mut figures);
            report.add(round, &system.name, figures)?;
            result.with_context(|| format!("row {row:?}"))
        })?;
        cluster.stop()
    });
    let logs = args.results.join("failed");
    if result.is_err() {
        fs::create_dir_all(&logs)?;
        for entry in fs::read_dir(&dir)?.flatten() {
            if entry.path().extension().is_some_and(|extension| extension == "log") {
                fs::copy(entry.path(), logs.join(entry.file_name()))?;
            }
        }
    }
    fs::remove_dir_all(&dir)?;
    result.map_err(|error| anyhow!("{error:#}; see the logs in {}", logs.display()))
}

fn run_row(cluster: &mut Cluster<'_>, row: Row, args: &Args, figures: &mut Figures) -> Result<()> {
    let (duration, short) = (args.duration(), args.duration() / 2);
    match row {
        Row::Idle => workloads::idle(cluster, duration, figures),
        Row::Busy => workloads::updates(cluster, Some(500), duration, figures),
        Row::Slow => workloads::updates(cluster, Some(50), duration, figures),
        Row::Single => workloads::updates(cluster, None, short, figures),
        Row::Get => workloads::saturated(cluster, false, short, figures),
        Row::Put => workloads::saturated(cluster, true, short, figures),
        Row::Native => workloads::native(cluster, short, figures),
        Row::Pages => workloads::pages(cluster, args, figures),
        Row::CheckPerf => workloads::check_perf(cluster, args, figures),
        Row::Apiserver => apiserver::run(cluster, args, figures),
        Row::Large => large::run(cluster, &args.large, figures),
    }
}

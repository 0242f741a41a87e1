//! The command line, and the driver that runs seeds in parallel and checks each one.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::process::ExitCode;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Instant;

use harness::test_size;

use crate::coverage::Coverage;
use crate::options::Options;
use crate::oracle::Violation;
use crate::wan;
use crate::world::World;
use crate::{linearizability, liveness, maintenance};

pub(crate) struct Arguments {
    first: u64,
    seeds: u64,
    events: u64,
    threads: u64,
    /// The minimum acceptable speed, in events per second per thread.
    floor: u64,
    /// Run one seed, and print all its events.
    single: bool,
    /// Run only the multi-region latency check.
    wan: bool,
    /// Check liveness on unequal machines in every seed.
    liveness: bool,
    /// Continue after a failing seed, and print one line per failure.
    keep_going: bool,
}

impl Arguments {
    pub(crate) fn parse(words: impl Iterator<Item = String>) -> Result<Arguments, String> {
        let mut arguments = Arguments {
            first: 1,
            seeds: test_size(2, SHORT_RUN_SEEDS),
            events: 20_000,
            threads: 2,
            floor: 0,
            single: false,
            wan: false,
            liveness: false,
            keep_going: false,
        };
        let mut words = words;
        while let Some(word) = words.next() {
            let mut number = || {
                let value = words.next().ok_or(format!("{word} needs a number"))?;
                value.parse::<u64>().map_err(|_| format!("{word} {value}: not a number"))
            };
            match word.as_str() {
                "--seeds" => arguments.seeds = number()?,
                "--events" => arguments.events = number()?,
                "--floor" => arguments.floor = number()?,
                "--first" => arguments.first = number()?,
                "--threads" | "--test-threads" => arguments.threads = number()?.max(1),
                "--seed" => {
                    arguments.first = number()?;
                    (arguments.seeds, arguments.single) = (1, true);
                }
                "--liveness" => arguments.liveness = true,
                "--keep-going" => arguments.keep_going = true,
                "--wan" => arguments.wan = true,
                // Ignore the arguments that `cargo test` passes to every test binary.
                "--nocapture" | "--quiet" | "-q" | "--show-output" => {}
                other => return Err(format!("unknown argument {other}: see tests/sim/main.rs")),
            }
        }
        Ok(arguments)
    }

    fn checks_liveness(&self, seed: u64) -> bool {
        self.liveness || liveness::is_chosen(seed)
    }

    fn options(&self, seed: u64) -> Options {
        if self.checks_liveness(seed) { liveness::options(seed) } else { Options::generate(seed) }
    }
}

/// The result of one seed.
struct Outcome {
    trace: u64,
    events: u64,
    simulated_us: u64,
    coverage: Coverage,
}

pub(crate) fn all(arguments: &Arguments) -> ExitCode {
    let coverage = match check_before_seeds(arguments) {
        Ok(coverage) => coverage,
        Err(problem) => {
            eprintln!("{problem}");
            return ExitCode::FAILURE;
        }
    };
    if arguments.wan && !arguments.single {
        return ExitCode::SUCCESS;
    }
    let start = Instant::now();
    let next = AtomicU64::new(0);
    let failed = AtomicBool::new(false);
    let traces = AtomicU64::new(0);
    let totals = Mutex::new((coverage, 0_u64, 0_u64));
    std::thread::scope(|scope| {
        for _ in 0..arguments.threads.min(arguments.seeds) {
            scope.spawn(|| {
                loop {
                    let number = next.fetch_add(1, Ordering::Relaxed);
                    let must_stop = !arguments.keep_going && failed.load(Ordering::Relaxed);
                    if number >= arguments.seeds || must_stop {
                        return;
                    }
                    let seed = arguments.first + number;
                    match run_checked(seed, arguments, number.is_multiple_of(50)) {
                        Ok(outcome) => {
                            traces.fetch_add(outcome.trace, Ordering::Relaxed);
                            let mut totals = totals.lock().unwrap();
                            totals.0.add(&outcome.coverage);
                            totals.1 += outcome.events;
                            totals.2 += outcome.simulated_us;
                        }
                        Err(violation) => {
                            failed.store(true, Ordering::Relaxed);
                            report(seed, arguments, &violation);
                        }
                    }
                }
            });
        }
    });
    let failed = failed.into_inner();
    if failed && !arguments.keep_going {
        return ExitCode::FAILURE;
    }
    let (coverage, events, simulated_us) = totals.into_inner().unwrap();
    let seconds = start.elapsed().as_secs_f64();
    coverage.print();
    println!("sum of all traces: {:016x}", traces.into_inner());
    let speed = events as f64 / seconds / arguments.threads as f64;
    println!(
        "{} seeds, {events} events, {} simulated seconds in {seconds:.1} s: {speed:.0} events per \
         second per thread",
        arguments.seeds,
        simulated_us / 1_000_000
    );
    if speed < arguments.floor as f64 {
        eprintln!("too slow: expected at least {} events per second per thread", arguments.floor);
        return ExitCode::FAILURE;
    }
    let missing = coverage.missing();
    if arguments.seeds >= SEEDS_FOR_COVERAGE && !arguments.liveness && !missing.is_empty() {
        eprintln!("never reached: {}", missing.join(", "));
        return ExitCode::FAILURE;
    }
    if failed { ExitCode::FAILURE } else { ExitCode::SUCCESS }
}

/// Tests the linearizability checker, measures multi-region latency, and runs the fixed scenarios.
fn check_before_seeds(arguments: &Arguments) -> Result<Coverage, Violation> {
    let is_short = arguments.seeds <= SHORT_RUN_SEEDS && !arguments.wan;
    linearizability::self_test(if is_short { 2000 } else { 20_000 })?;
    if !arguments.single && !is_short {
        println!("{}", wan::check()?);
    }
    let variants = (arguments.seeds / 10).clamp(1, 10) as usize;
    if arguments.single { Ok(Coverage::default()) } else { maintenance::check(variants) }
}

fn report(seed: u64, arguments: &Arguments, violation: &str) {
    if arguments.keep_going {
        eprintln!("seed {seed} failed: {}", violation.lines().next().unwrap_or_default());
        return;
    }
    eprintln!("seed {seed} failed: {violation}");
    eprintln!("{:#?}", arguments.options(seed));
    let events = arguments.events;
    let flag = if arguments.liveness { " --liveness" } else { "" };
    eprintln!(
        "replay: cargo test-storage --release --test sim -- --seed {seed} --events {events}{flag}"
    );
}

/// Runs a seed. If `twice`, runs it again and checks that the trace is identical.
fn run_checked(seed: u64, arguments: &Arguments, twice: bool) -> Result<Outcome, Violation> {
    let outcome = run_caught(seed, arguments)?;
    if twice && run_caught(seed, arguments)?.trace != outcome.trace {
        return Err("nondeterminism: the same seed produced a different trace".to_owned());
    }
    Ok(outcome)
}

fn run_caught(seed: u64, arguments: &Arguments) -> Result<Outcome, Violation> {
    let caught = catch_unwind(AssertUnwindSafe(|| run(seed, arguments)));
    caught.unwrap_or_else(|panic| {
        let text = panic.downcast_ref::<String>().cloned();
        let text = text.or_else(|| panic.downcast_ref::<&str>().map(|text| (*text).to_owned()));
        Err(format!("panic: {}", text.unwrap_or_default()))
    })
}

fn run(seed: u64, arguments: &Arguments) -> Result<Outcome, Violation> {
    let options = arguments.options(seed);
    if arguments.single {
        println!("{options:#?}");
        // Print the nodes' logs. The subscriber is global, so it can be set only once per process.
        let _ = tracing_subscriber::fmt().with_writer(std::io::stderr).without_time().try_init();
    }
    let mut world = World::new(options)?;
    if arguments.checks_liveness(seed) {
        liveness::check(&mut world)?;
    } else {
        world.coverage.count_options(&world.options);
        while world.events < arguments.events {
            world.step()?;
        }
        world.heal_and_settle()?;
        world.check_history()?;
        world.check_isolated_recovery()?;
        world.check_reopened()?;
    }
    if arguments.single {
        println!("trace {:016x}, {} requests", world.trace, world.records.len());
    }
    Ok(Outcome {
        trace: world.trace,
        events: world.events,
        simulated_us: world.now,
        coverage: world.coverage,
    })
}

/// The number of seeds needed to enforce coverage. Fewer may miss a counter by chance.
const SEEDS_FOR_COVERAGE: u64 = 2000;
/// A run of at most this many seeds omits the latency check, and suits an unoptimized build.
const SHORT_RUN_SEEDS: u64 = 6;

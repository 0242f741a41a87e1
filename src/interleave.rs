//! Explores the interleavings of threads that share the real store, with `shuttle`.
//!
//! In tests, every access to an arena word and every acquisition of a lock is a *scheduling point*.
//! The threads of [`explore`] run one at a time, in bursts of a random number of such points. Short
//! bursts interleave single accesses, and long bursts fit whole writes between two loads. Memory is
//! sequentially consistent here; the loom tests in `store::tests::publication` check the orderings.
//!
//! A run depends only on its seed. `INTERLEAVING_SEED` sets the first seed. By default it is 0 at
//! the quick size, and random at the full size, so that each long run explores new schedules.

use std::cell::Cell;
use std::io::Write;
use std::sync::{TryLockError, TryLockResult};

use shuttle::rand::{Rng, thread_rng};
use shuttle::scheduler::RandomScheduler;
pub(crate) use shuttle::thread::{JoinHandle, spawn};
use shuttle::{Config, FailurePersistence, MaxSteps, Runner};

use crate::test_size::test_size;

thread_local! {
    /// The scheduling points until the next switch; 0 unless this OS thread runs [`explore`].
    static BURST: Cell<u32> = const { Cell::new(0) };
}

/// Runs `scenario` once for each of `seeds` schedules. It must start its threads with [`spawn`],
/// join them, and draw random numbers only from [`random`].
pub(crate) fn explore(seeds: u64, scenario: fn()) {
    let first = first_seed();
    for seed in first..first + seeds {
        let mut config = Config::new();
        config.stack_size = 2 << 20;
        config.max_steps = MaxSteps::FailAfter(SWITCHES_MAX);
        config.failure_persistence = FailurePersistence::None;

        let _report = scopeguard::guard_on_unwind((), |()| {
            BURST.set(0);
            eprintln!("to repeat this schedule first, set INTERLEAVING_SEED={seed}");
        });
        Runner::new(RandomScheduler::new_from_seed(seed, 1), config).run(move || {
            BURST.set(1);
            scenario();
            BURST.set(0);
        });
    }
}

fn first_seed() -> u64 {
    if let Ok(seed) = std::env::var("INTERLEAVING_SEED") {
        return seed.parse().expect("INTERLEAVING_SEED must be a number");
    }
    if test_size(true, false) {
        return 0;
    }

    // The shift leaves space for the following seeds.
    let seed = crate::random::number() >> 16;
    let thread = std::thread::current();
    let line = format!("INTERLEAVING_SEED={seed} for {}\n", thread.name().unwrap_or("this test"));
    // Unlike `eprintln!`, this also reaches the log if the test passes, hangs or is killed.
    std::io::stderr().write_all(line.as_bytes()).expect("standard error is writable");
    seed
}

/// A random number below `bound`.
pub(crate) fn random(bound: u64) -> u64 {
    thread_rng().gen_range(0..bound)
}

/// Lets another thread run if the current burst ends here.
#[inline]
pub(crate) fn scheduling_point() {
    match BURST.get() {
        0 => {}
        1 => switch(),
        left => BURST.set(left - 1),
    }
}

/// Acquires a lock with `try_lock`, or returns `None` unless [`explore`] runs. Blocking would stop
/// the lock's holder too, because all threads share one OS thread.
pub(crate) fn acquire<Guard>(try_lock: impl Fn() -> TryLockResult<Guard>) -> Option<Guard> {
    scheduling_point();
    while BURST.get() > 0 {
        match try_lock() {
            Ok(guard) => return Some(guard),
            Err(TryLockError::Poisoned(poisoned)) => return Some(poisoned.into_inner()),
            Err(TryLockError::WouldBlock) => switch(),
        }
    }
    None
}

fn switch() {
    if std::thread::panicking() {
        return BURST.set(0);
    }
    let longest = 1 << random(BURST_BITS_MAX + 1);
    BURST.set(1 + random(longest) as u32);
    shuttle::thread::yield_now();
}

/// The longest burst has 1,024 scheduling points, which is enough for several writes.
const BURST_BITS_MAX: u64 = 10;
/// A run with more switches has a thread that waits forever.
const SWITCHES_MAX: usize = 20_000_000;

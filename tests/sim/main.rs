//! Deterministic simulation of a cluster. The event loop, WAL, recovery, store, snapshots, sessions
//! and wire format are the production code. Disks, network and clocks are simulated, with faults
//! chosen by a seed.
//!
//! `cargo test --release --test sim -- --seeds N --events M [--first S] [--threads T] [--floor
//! EVENTS-PER-SECOND]` runs many seeds. `--seed S` runs one and prints all its events, and `--wan`
//! measures multi-region latency. `docs/testing.md` describes what is and is not simulated.

#![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

mod alone;
mod cell;
mod clients;
mod clock;
mod compose;
mod coverage;
mod ending;
mod event;
mod forward;
mod history;
mod hostile;
mod lifetimes;
mod linear;
mod lockers;
mod members;
mod minds;
mod model;
mod nemesis;
mod network;
mod newcomers;
mod options;
mod repair;
mod rng;
mod run;
mod running;
mod seats;
mod state;
mod steps;
mod syncs;
mod talk;
mod transfer;
mod truth;
mod versions;
mod wan;
mod watchers;
mod wire;
mod world;

use std::process::ExitCode;

fn main() -> ExitCode {
    match run::Arguments::parse(std::env::args().skip(1)) {
        Ok(arguments) => run::all(&arguments),
        Err(problem) => {
            eprintln!("{problem}");
            ExitCode::from(2)
        }
    }
}

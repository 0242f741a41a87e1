//! Deterministic simulation of a cluster. The event loop, WAL, recovery, store, snapshots, sessions
//! and wire format are the production code. Disks, network and clocks are simulated, with faults
//! chosen by a seed.
//!
//! `cargo test-storage --release --test sim -- --seeds N --events M [--first S] [--threads T]
//! [--floor EVENTS-PER-SECOND]` runs many seeds. `--seed S` runs one and prints all its events, and
//! `--wan` measures multi-region latency. `--liveness` runs only the check on small and slow
//! machines. `--keep-going` continues after a failing seed, and prints one line per failure.
//! `internals/testing.md` describes what is and is not simulated.

#![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

mod addresses;
mod authors;
mod bindings;
mod clients;
mod clock;
mod clones;
mod commit_recovery;
mod compose;
mod compression;
mod coverage;
mod event;
mod exit_hints;
mod final_checks;
mod forward;
mod growth;
mod history;
mod host;
mod hostile;
mod images;
mod joiners;
mod lease_expiry;
mod linearizability;
mod liveness;
mod lockers;
mod lost_values;
mod machines;
mod maintenance;
mod member_rules;
mod members;
mod model;
mod nemesis;
mod network;
mod options;
mod oracle;
mod peer_urls;
mod process;
mod repair;
mod requests;
mod revocation;
mod run;
mod state;
mod steps;
mod syncs;
mod transfer;
mod versions;
mod wan;
mod watchers;
mod wire;
mod work;
mod workloads;
mod world;

use std::process::ExitCode;

#[global_allocator]
static HEAP: mimalloc::MiMalloc = mimalloc::MiMalloc;

fn main() -> ExitCode {
    match run::Arguments::parse(std::env::args().skip(1)) {
        Ok(arguments) => run::all(&arguments),
        Err(problem) => {
            eprintln!("{problem}");
            ExitCode::from(2)
        }
    }
}

//! Runs the manual's ten procedures and two mistakes in sequences that contain every ordered pair,
//! with configuration files and with join tokens, and checks the cluster after each step.
//!
//! `PROCEDURE_SEED` selects other sequences and variants. `PROCEDURES="grow restore"` runs only
//! that sequence. A failure prints both variables for a replay.

mod checks;
mod cluster;
mod keys;
mod mistakes;
mod plan;
mod steps;

use std::{env, panic, thread};

use harness::Bootstrap;
use harness::mounts::TMPFS;
use libtest_mimic::Trial;

use self::cluster::Cluster;
use self::plan::Procedure;

pub(crate) fn trials() -> Vec<Trial> {
    let seed = env::var("PROCEDURE_SEED").map_or(1, |seed| seed.parse().unwrap());
    let sequences = match env::var("PROCEDURES") {
        Ok(names) => vec![names.split_whitespace().map(Procedure::named).collect()],
        Err(_) => plan::sequences(seed),
    };
    let mut trials = Vec::new();
    for (index, sequence) in (0..).zip(sequences) {
        for (name, mode) in [("files", Bootstrap::Configuration), ("tokens", Bootstrap::Tokens)] {
            let sequence = sequence.clone();
            let name = format!("procedures::{name}::{index}");
            trials.push(crate::trial(name, Some(&TMPFS), move || {
                Box::pin(async move { run(mode, seed + index, &sequence) })
            }));
        }
    }
    trials
}

fn run(mode: Bootstrap, seed: u64, sequence: &[Procedure]) {
    let mut started = Vec::new();
    // The thread moves to the workstation's network namespace, so no other test may reuse it.
    let result = thread::scope(|scope| {
        let test = scope.spawn(|| {
            let mut cluster = Cluster::bootstrap(mode, seed);
            checks::check(&mut cluster);
            for &procedure in sequence {
                started.push(procedure.name());
                steps::run(&mut cluster, procedure);
                checks::check(&mut cluster);
            }
        });
        test.join()
    });
    if let Err(cause) = result {
        eprintln!("replay: PROCEDURE_SEED={seed} PROCEDURES='{}'", started.join(" "));
        panic::resume_unwind(cause);
    }
}

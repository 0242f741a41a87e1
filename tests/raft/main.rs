//! Tests of the Raft core against the paper: golden scripts (`scripts/`) and seeded random runs.
//!
//! A script consists of commands (see `command.rs`), `---`, and the expected trace. To regenerate
//! the traces, run `UPDATE_GOLDENFILES=1 cargo test --test raft` and review every changed line.

mod actions;
mod checks;
mod cluster;
mod command;
mod forge;
mod links;
mod node;
mod quorum_check;
mod random;
mod replacement;
mod script;
mod silent_leader;
mod slow_disks;
mod trace;

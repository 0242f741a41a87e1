//! Deploys a cluster as the manual describes, and checks what each source of health information
//! reports about its state.

mod commands;
pub mod deployment;
pub mod expected;
mod repairs;
pub mod sources;
pub mod suggestions;

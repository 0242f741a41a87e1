//! What a run does, and what it expects. These modules perform no I/O, so a seed always yields the
//! same script.

pub(crate) mod access;
pub(crate) mod generator;
pub(crate) mod machine_set;
pub(crate) mod script;
pub(crate) mod state;
pub(crate) mod tolerance;

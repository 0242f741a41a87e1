//! Commands that act on the local host: `node` and `cluster` run nodes, and `log` reads the WAL of
//! a stopped node.

mod allocator;
pub(super) mod build;
pub(super) mod cluster;
mod first_start;
pub(super) mod forced;
pub(super) mod log;
pub(super) mod node;
mod plan;
mod restore;
pub(super) mod stop;

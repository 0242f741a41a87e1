//! Watches, which deliver each change to a key range once and in order, from any retained revision.
//!
//! The node reports its store's revision to the [`Hub`] after each event-loop iteration. A frontend
//! creates a [`Watcher`] for each watch and calls [`Watcher::read`] until it is caught up. The
//! watcher then waits, and the hub signals its [`Notifier`] on the next change to its keys.
//!
//! Permissions, limits on the number of watches and the timing of progress notifications are up to
//! the frontends. This module has no clock and no tasks, so the simulator can drive it.
//!
//! # Invariants
//!
//! - Changes are read from the store, so a watcher buffers nothing, however slow its client is.
//! - A change costs one search (`ranges.rs`) while any watcher is waiting, and nothing otherwise.
//! - A large revision is visited once by the hub and once for all watchers (`runs.rs`). Beyond
//!   that, it costs a watcher only its own changes and a binary search.
//! - Each read does a bounded amount of work, so no watcher starves the others.
//! - Each read advances its watcher, unless the watcher has reached the revision of that read.

mod filter;
mod hub;
mod position;
mod ranges;
mod runs;
mod scans;
#[cfg(test)]
mod tests;
mod watcher;

pub use filter::ChangeFilter;
pub use hub::{Hub, Notifier};
pub use watcher::{ChangeBatch, Compacted, WatchSpec, Watcher};

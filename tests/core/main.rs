//! The core tier: clusters of real processes fail over, lose their quorum, catch up from snapshots
//! and restart after SIGKILL. `.ci/run` runs these tests with the unoptimized binary.

#![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

mod failover;
mod minority;
mod quick_start;
mod snapshot;

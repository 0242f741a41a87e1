//! The core tier: clusters of real processes fail over, lose their quorum, catch up from snapshots
//! and restart after SIGKILL, and the manual's transcripts are accurate.
//! See `internals/testing.md`.

#![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

mod application;
mod failover;
mod manual;
mod minority;
mod quick_start;
mod restart;
mod snapshot;

//! Checks that every source of health information reports the same findings for a real cluster.
//!
//! Each state is produced for real: processes are killed or paused, a relay partitions the network,
//! disks fill up and certificates expire. All sources must then report the same findings with the
//! same text, and keep reporting them. A real put verifies what they report about writes, and the
//! commands that findings suggest are run exactly as printed.
//!
//! With `--nocapture`, the tests print how long the sources took to agree on each state,
//! and each repair that a test needed.

mod certificates;
mod coverage;
mod down;
mod errors;
mod members;
mod network;
mod separate_clusters;
mod simulated;
mod single_node;
mod systemd;

//! Delays the fsyncs of a running server. Unlike dm-delay, this needs no optional kernel module.

use std::fs;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use harness::mounts::run;

pub(crate) const FSYNC_DELAY: Duration = Duration::from_millis(50);
/// The file in the lab's directory that each server preloads.
pub(super) const LIBRARY: &str = "slow_fsync.so";
/// The file in a machine's directory that enables the delay.
const FLAG: &str = "slow-fsync";

pub(super) fn build_library(lab_dir: &Path) {
    run(Command::new("cc")
        .args([format!("-DFLAG={FLAG:?}"), format!("-DDELAY_US={}", FSYNC_DELAY.as_micros())])
        .args(["-shared", "-fPIC", "tests/system/lab/slow_fsync.c", "-o"])
        .arg(lab_dir.join(LIBRARY)));
}

pub(super) fn set(machine_dir: &Path, is_slow: bool) {
    let flag = machine_dir.join(FLAG);
    if is_slow { fs::write(flag, "") } else { fs::remove_file(flag) }.unwrap();
}

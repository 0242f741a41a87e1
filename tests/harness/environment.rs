//! The environment of the test runner: what it selects, and what child processes must not inherit.

use std::path::PathBuf;
use std::process::Command;
use std::sync::{LazyLock, Once};
use std::{env, fs};

/// The binary under test: the one that Cargo built with the test, or else the absolute path in
/// `TEST_BINARY`, whose file name must be `quicraft`.
pub fn binary() -> &'static str {
    static PATH: LazyLock<String> = LazyLock::new(|| {
        env::var("TEST_BINARY")
            .unwrap_or_else(|_| format!("{}/quicraft", profile_directory().display()))
    });
    &PATH
}

/// The directory in which Cargo built this test program, such as `target/debug`.
pub(crate) fn profile_directory() -> PathBuf {
    // The path of a test program is TARGET/PROFILE/build/PACKAGE/HASH/out/NAME-HASH.
    env::current_exe().unwrap().ancestors().nth(5).unwrap().to_owned()
}

/// The binary of a real etcd.
pub fn etcd_binary() -> String {
    env::var("ETCD").expect("set ETCD to the absolute path of the etcd binary")
}

/// Returns `full` if `FULL_TESTS` is set, and `quick` otherwise.
pub fn test_size<T>(quick: T, full: T) -> T {
    if env::var_os("FULL_TESTS").is_some() { full } else { quick }
}

/// Keeps the `QUICRAFT_*` environment variables and the login of the test runner from reaching a
/// child process, and likewise the signals that the runner ignores under `nohup` or as a background
/// job.
pub fn clear_env(command: &mut Command) {
    static SIGNALS: Once = Once::new();
    SIGNALS.call_once(catch_ignored_signals);
    command.env("XDG_CONFIG_HOME", "/dev/null");
    for (name, _) in env::vars_os() {
        if ["QUICRAFT_", "ETCDCTL_"].iter().any(|it| name.to_string_lossy().starts_with(it)) {
            command.env_remove(name);
        }
    }
    if let Some(threads) = env::var_os("TEST_API_THREADS") {
        command.env("QUICRAFT_API_THREADS", threads);
    }
}

/// Replaces `SIG_IGN`, which a child process inherits, with an empty handler, which it does not.
fn catch_ignored_signals() {
    extern "C" fn ignore(_: libc::c_int) {}
    let status = fs::read_to_string("/proc/self/status").unwrap();
    let mask = status.lines().find_map(|line| line.strip_prefix("SigIgn:")).unwrap();
    let ignored = u64::from_str_radix(mask.trim(), 16).unwrap();
    for signal in [libc::SIGHUP, libc::SIGINT, libc::SIGQUIT] {
        if ignored & (1 << (signal - 1)) != 0 {
            // SAFETY: the handler does nothing, so it is async-signal-safe.
            unsafe { libc::signal(signal, ignore as *const () as libc::sighandler_t) };
        }
    }
}

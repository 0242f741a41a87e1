//! Handlers for the signals that report a failed file access: SIGBUS when a mapped file can no
//! longer be read or written, and SIGXFSZ when a file reaches the process's file size limit.

use std::io;

/// The exit code after SIGBUS, which means that a mapped file was truncated or its device failed.
pub const EXIT_BUS: i32 = 75;

/// Installs a SIGBUS handler that prints `line` to standard error and exits with [`EXIT_BUS`]. The
/// process cannot continue, because the faulting instruction cannot be completed.
///
/// # Errors
/// If the handler cannot be installed.
pub fn install_sigbus_handler(line: String) -> io::Result<()> {
    // Leak the message: the handler must not allocate, and lives as long as the process.
    let line: &'static str = line.leak();
    // SAFETY: the handler calls write and _exit only, which are async-signal-safe (POSIX.1-2017,
    // 2.4.3).
    unsafe {
        signal_hook_registry::register(libc::SIGBUS, move || {
            libc::write(libc::STDERR_FILENO, line.as_ptr().cast(), line.len());
            libc::_exit(EXIT_BUS);
        })
    }
    .map(|_| ())
}

/// Makes a write beyond `ulimit -f` return an error instead of killing the process. This installs a
/// no-op SIGXFSZ handler rather than `SIG_IGN`, which child processes would inherit.
///
/// # Errors
/// If the handler cannot be installed.
pub fn install_sigxfsz_handler() -> io::Result<()> {
    // SAFETY: the handler does nothing.
    unsafe { signal_hook_registry::register(libc::SIGXFSZ, || {}) }.map(|_| ())
}

/// The message that a node prints on SIGBUS.
pub const BUS_ERROR: &str = "a memory-mapped file is no longer accessible (SIGBUS): it was \
     truncated or its disk failed; the node is exiting. No acknowledged write depends on this \
     process: check the disk and restart the node";

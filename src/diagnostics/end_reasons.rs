//! Reports why a node exits, in the configured log format.
//!
//! With JSON logs, the reason is emitted as JSON so that log collectors can parse it. Otherwise the
//! caller prints it as plain text.

use std::backtrace::{Backtrace, BacktraceStatus};
use std::fmt::Display;
use std::panic::PanicHookInfo;
use std::thread;

use super::global;
use super::lines::{LogFormat, error_without_timestamp, is_journal};

/// Logs the exit reason if the log format is JSON. Otherwise returns false, and the caller prints
/// the reason like any command error.
pub fn log_exit(reason: &dyn Display) -> bool {
    let is_logged = logs_json_errors();
    if is_logged {
        tracing::error!("{reason}");
    }
    is_logged
}

/// Logs a panic if the log format is JSON, and returns false otherwise.
pub fn log_panic(panic: &PanicHookInfo<'_>) -> bool {
    let is_logged = logs_json_errors();
    if is_logged {
        let thread = thread::current();
        let reason = panic.payload_as_str().unwrap_or("no panic message");
        // The backtrace is captured only if RUST_BACKTRACE is set.
        let backtrace = Backtrace::capture();
        let backtrace = (backtrace.status() == BacktraceStatus::Captured).then_some(backtrace);
        tracing::error!(
            thread = thread.name(),
            at = panic.location().map(tracing::field::display),
            backtrace = backtrace.map(tracing::field::display),
            "the node panicked: {reason}"
        );
    }
    is_logged
}

/// Preformats the line for an exit during which logging is impossible, such as in a signal handler.
/// The JSON form has no timestamp.
pub fn fatal_line(reason: &str) -> String {
    match global() {
        Some(own) if own.format == LogFormat::Json => {
            error_without_timestamp(&own.about.name, reason, is_journal())
        }
        _ => format!("error: {reason}\n"),
    }
}

/// Whether errors are logged as JSON. False at level `off`, so the caller prints the exit reason.
fn logs_json_errors() -> bool {
    let is_json = global().is_some_and(|own| own.format == LogFormat::Json);
    is_json && tracing::enabled!(tracing::Level::ERROR)
}

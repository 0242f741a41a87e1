//! Prints command errors and warnings on standard error. Node logging is in `diagnostics`.
//!
//! Each message is a single line without control sequences, even if it includes untrusted text.

use std::fmt::Display;
use std::io::{self, Write};

use tracing_subscriber::filter::Targets;
use tracing_subscriber::layer::SubscriberExt;
use tracing_subscriber::util::SubscriberInitExt;

use crate::{diagnostics, text};

/// Prints a line on standard error. Unlike `eprintln!`, drops the line instead of panicking if the
/// write fails.
pub(crate) fn eprint_line(text: impl Display) {
    let _ = io::stderr().lock().write_all(format!("{text}\n").as_bytes());
}

/// Prints a command's error message, with a priority prefix if standard error goes to the journal.
pub(crate) fn error(error: &dyn Display) {
    let priority = if diagnostics::is_journal() { "<3>" } else { "" };
    eprint_line(format_args!("{priority}error: {}", text::sanitize_line(&error.to_string())));
}

/// Prints the client library's warnings on standard error. Used by all commands except `node`.
pub(crate) fn show_warnings() {
    // The subscriber is global, so it would print the warnings of all other unit tests.
    if cfg!(test) {
        return;
    }
    let log = tracing_subscriber::fmt()
        .with_writer(io::stderr)
        .with_ansi(false)
        .with_target(false)
        .without_time()
        .fmt_fields(diagnostics::fields())
        .compact()
        .finish();
    let own = Targets::new().with_target("quicraft", tracing::Level::WARN);
    // Fails only if a subscriber is already installed.
    let _ = log.with(own).try_init();
}

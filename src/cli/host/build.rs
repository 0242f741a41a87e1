//! The warning that an unoptimized binary gives where its speed matters.

use crate::cli::console::eprint_line;

/// `None` in an optimized build.
pub(super) fn unoptimized_warning() -> Option<&'static str> {
    cfg!(debug_assertions).then_some(
        "this build is unoptimized and many times slower: for deployments and benchmarks, use \
         `cargo run --release` or `cargo install --path . --locked`",
    )
}

/// Prints the warning on standard error, for a command that has no log.
pub(crate) fn warn_if_unoptimized() {
    if let Some(warning) = unoptimized_warning() {
        eprint_line(format_args!("warning: {warning}"));
    }
}

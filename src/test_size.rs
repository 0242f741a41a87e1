//! The size of randomized, exhaustive and large tests.
//!
//! `.ci/full` sets `FULL_TESTS`, and so runs every test at its full size.

/// Returns `full` if the environment variable `FULL_TESTS` is set, and `quick` otherwise.
pub(crate) fn test_size<T>(quick: T, full: T) -> T {
    if std::env::var_os("FULL_TESTS").is_some() { full } else { quick }
}

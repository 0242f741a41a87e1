//! The size of randomized and exhaustive tests.
//!
//! `.ci/run` repeats the tests that use this module at their full size.

/// Returns `full` in an optimized build or if `FULL_TESTS` is set, and `quick` otherwise.
pub(crate) fn test_size<T>(quick: T, full: T) -> T {
    if !cfg!(debug_assertions) || std::env::var_os("FULL_TESTS").is_some() { full } else { quick }
}

//! The `quicraft` binary.

use std::process::ExitCode;

/// Request handling makes many small allocations on several threads, which suits mimalloc.
#[global_allocator]
static HEAP: mimalloc::MiMalloc = mimalloc::MiMalloc;

fn main() -> ExitCode {
    quicraft::cli::main()
}

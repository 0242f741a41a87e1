//! The `quicraft` binary.

use std::process::ExitCode;

/// Request handling makes many small allocations on several threads, which suits mimalloc.
#[global_allocator]
static HEAP: mimalloc::MiMalloc = mimalloc::MiMalloc;

fn main() -> ExitCode {
    quicraft::cli::MANUAL.get_or_init(|| include!(concat!(env!("OUT_DIR"), "/manual.rs")));
    quicraft::cli::main()
}

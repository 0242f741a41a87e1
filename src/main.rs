//! The `quicraft` binary.

use std::process::ExitCode;

use mimalloc::sys::{mi_option_allow_thp, mi_option_get, mi_option_set_default, mi_process_init};

/// Request handling makes many small allocations on several threads, which suits mimalloc.
#[global_allocator]
static HEAP: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// mimalloc maps its first memory before `main`, in a constructor with priority 101.
// SAFETY: the section contains pointers to C functions, which the loader calls by priority.
#[unsafe(link_section = ".init_array.00100")]
#[used]
static INITIALIZE_HEAP: extern "C" fn() = initialize_heap;

/// Makes mimalloc neither request huge pages nor purge in their units, because both keep more
/// memory than the budget allows for. `MIMALLOC_ALLOW_THP` takes precedence.
///
/// With that option, mimalloc also disables huge pages for the whole process and its children. This
/// is reverted, because the store uses them.
extern "C" fn initialize_heap() {
    const ZERO: libc::c_ulong = 0;
    // SAFETY: no other thread exists yet, and the calls take no pointers. mimalloc permits them
    // before its constructor, which then skips the initialization.
    unsafe {
        let had_huge_pages = libc::prctl(libc::PR_GET_THP_DISABLE, ZERO, ZERO, ZERO, ZERO) == 0
            && mi_option_get(mi_option_allow_thp) != 0;
        mi_option_set_default(mi_option_allow_thp, 0);
        mi_process_init();
        if had_huge_pages {
            libc::prctl(libc::PR_SET_THP_DISABLE, ZERO, ZERO, ZERO, ZERO);
        }
    }
}

fn main() -> ExitCode {
    quicraft::cli::MANUAL.get_or_init(|| include!(concat!(env!("OUT_DIR"), "/manual.rs")));
    quicraft::cli::main()
}

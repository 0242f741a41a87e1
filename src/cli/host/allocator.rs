//! Limits the freed memory that the allocator keeps, which no other limit counts.
//!
//! mimalloc returns freed pages to the kernel after a delay, so a busy node keeps about as much as
//! it frees within that delay. The delay therefore follows the memory budget. A shorter one costs
//! page faults, mostly for large values: see `internals/resources.md`.

use std::ffi::c_long;
use std::time::Duration;
use std::{io, thread};

use mimalloc::sys::{mi_option_arena_purge_mult, mi_option_purge_delay, mi_option_set_default};

use crate::server::MemoryBudget;

/// Adapts the allocator to the budget, unless `MIMALLOC_PURGE_DELAY` is set.
pub(super) fn configure(budget: MemoryBudget) {
    // SAFETY: the function checks the option's number, and stores one word. Another thread may read
    // that word meanwhile, and both the old and the new value are valid.
    unsafe {
        mi_option_set_default(mi_option_purge_delay, purge_delay_ms(budget));
        // By default, whole pages are kept for a multiple of the delay.
        mi_option_set_default(mi_option_arena_purge_mult, 1);
    }
    // The C libraries use glibc's allocator, which would reserve 64 MiB of address space for each
    // thread.
    #[cfg(target_env = "gnu")]
    // SAFETY: the function takes no pointers, and locks the allocator.
    unsafe {
        libc::mallopt(libc::M_ARENA_MAX, GLIBC_ARENAS_MAX);
    }
}

/// Starts a thread that returns the pages whose delay has expired, until the process exits.
///
/// mimalloc itself checks them only after many allocations, so a node that becomes idle would keep
/// the memory of its last burst. A purge takes time in proportion to that memory, so it must not
/// run on the event loop.
pub(super) fn start_purge_thread() -> io::Result<()> {
    let purge = || {
        loop {
            thread::sleep(PURGE_INTERVAL);
            mimalloc::collect(false);
        }
    };
    thread::Builder::new().name("purge".to_owned()).spawn(purge)?;
    Ok(())
}

fn purge_delay_ms(budget: MemoryBudget) -> c_long {
    (budget.total() / BYTES_PER_MS).min(PURGE_DELAY_MS_MAX) as c_long
}

/// A node that frees 1 GiB per second keeps about 1/16 of its budget.
const BYTES_PER_MS: u64 = 16 << 20;
/// The default of mimalloc.
const PURGE_DELAY_MS_MAX: u64 = 1000;
const PURGE_INTERVAL: Duration = Duration::from_secs(1);
#[cfg(target_env = "gnu")]
const GLIBC_ARENAS_MAX: libc::c_int = 4;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_small_budget_shortens_the_default_purge_delay() {
        let delay_ms = || mimalloc::option_get(mi_option_purge_delay);
        assert_eq!(delay_ms(), PURGE_DELAY_MS_MAX as c_long, "mimalloc's default has changed");

        for (mib, expected_ms) in [(256, 16), (65_536, 1000)] {
            configure(MemoryBudget::new(mib << 20, 1));
            assert_eq!(delay_ms(), expected_ms);
            assert_eq!(mimalloc::option_get(mi_option_arena_purge_mult), 1);
        }
    }
}

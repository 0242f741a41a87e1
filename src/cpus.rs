//! Decides how many threads a job runs on.
//!
//! Each thread has buffers and an allocator heap of its own, and a small container may see all CPUs
//! of a large host. The number of CPUs is therefore limited by the process's memory budget.

use std::num::NonZero;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::thread::available_parallelism;

/// The most CPUs that this process uses.
static CPUS_MAX: AtomicUsize = AtomicUsize::new(usize::MAX);

/// The number of CPUs that a process with this memory budget uses. Reads several cgroup files.
pub(crate) fn within(memory_bytes: u64) -> usize {
    available().min(affordable(memory_bytes))
}

/// Applies a memory budget to [`for_files`].
pub(crate) fn set_budget(memory_bytes: u64) {
    CPUS_MAX.store(affordable(memory_bytes), Ordering::Relaxed);
}

/// The number of threads that read a snapshot or a backup. Each holds up to 4 MiB.
pub(crate) fn for_files() -> usize {
    available().min(CPUS_MAX.load(Ordering::Relaxed)).min(FILE_THREADS_MAX)
}

fn available() -> usize {
    available_parallelism().map_or(1, NonZero::get)
}

fn affordable(memory_bytes: u64) -> usize {
    usize::try_from(memory_bytes / BYTES_PER_CPU).unwrap_or(usize::MAX).max(2)
}

/// The part of the memory budget that justifies the threads for one more CPU.
const BYTES_PER_CPU: u64 = 128 << 20;
/// This many threads outpace a disk or a network.
const FILE_THREADS_MAX: usize = 8;

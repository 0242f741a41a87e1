//! Resource usage of this process and of file systems, as reported by the kernel.

use std::io;
use std::path::Path;
use std::time::Duration;

use procfs::process::{Process, Stat};
use procfs::{CurrentSI, KernelStats};
use rustix::fs::StatVfsMountFlags;

/// The CPU and memory usage of this process.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ProcessLoad {
    /// The total user and system CPU time.
    pub cpu: Duration,
    pub resident_bytes: u64,
}

/// The full resource usage of this process.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct ProcessUsage {
    /// CPU and memory usage.
    pub load: ProcessLoad,
    /// The size of the virtual address space.
    pub virtual_bytes: u64,
    pub open_files: u64,
    /// The limit on open file descriptors. `None` if unlimited.
    pub files_max: Option<u64>,
    /// The process start time, since the Unix epoch.
    pub started: Duration,
}

/// The free and total space of a file system.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Space {
    /// Bytes that can still be allocated.
    pub free_bytes: u64,
    /// Free plus used bytes, excluding the blocks reserved for root.
    pub size_bytes: u64,
}

impl ProcessLoad {
    fn of(stat: &Stat) -> ProcessLoad {
        ProcessLoad {
            cpu: from_ticks(stat.utime + stat.stime),
            resident_bytes: stat.rss * procfs::page_size(),
        }
    }
}

fn from_ticks(ticks: u64) -> Duration {
    Duration::from_millis(ticks * 1000 / procfs::ticks_per_second())
}

/// Reads this process's CPU and memory usage from one small file. `None` if `/proc` is unavailable.
pub fn process_load() -> Option<ProcessLoad> {
    Some(ProcessLoad::of(&Process::myself().ok()?.stat().ok()?))
}

/// Reads the full resource usage of this process. `None` if `/proc` is unavailable.
pub fn process_usage() -> Option<ProcessUsage> {
    let process = Process::myself().ok()?;
    let stat = process.stat().ok()?;
    let boot = Duration::from_secs(KernelStats::current().ok()?.btime);
    Some(ProcessUsage {
        load: ProcessLoad::of(&stat),
        virtual_bytes: stat.vsize,
        open_files: process.fd_count().ok()? as u64,
        files_max: files_max(),
        started: boot + from_ticks(stat.starttime),
    })
}

/// The limit on open file descriptors. `None` if unlimited.
pub(super) fn files_max() -> Option<u64> {
    rustix::process::getrlimit(rustix::process::Resource::Nofile).current
}

/// The number of this process's threads that have this name.
#[cfg(test)]
pub(crate) fn threads_named(name: &str) -> usize {
    let threads = Process::myself().and_then(|it| it.tasks()).expect("/proc is mounted");
    threads.flatten().filter(|thread| thread.stat().is_ok_and(|stat| stat.comm == name)).count()
}

/// The space of the file system that contains `path`. A reported size of 0 means no known limit.
pub(super) fn space(path: &Path) -> io::Result<Space> {
    let found = rustix::fs::statvfs(path)?;
    if found.f_blocks == 0 {
        return Ok(Space { free_bytes: u64::MAX, size_bytes: u64::MAX });
    }
    let bytes = |blocks: u64| blocks.saturating_mul(found.f_frsize);
    let used = found.f_blocks.saturating_sub(found.f_bfree);
    let size_bytes = bytes(used.saturating_add(found.f_bavail));
    Ok(Space { free_bytes: bytes(found.f_bavail), size_bytes })
}

/// Whether `path` is on a file system that is mounted read-only. For a path that does not exist,
/// its nearest existing ancestor is checked.
pub fn is_read_only(path: &Path) -> bool {
    let found = nearest(path, |path| rustix::fs::statvfs(path).ok());
    found.is_some_and(|found| found.f_flag.contains(StatVfsMountFlags::RDONLY))
}

/// The size of the file system that contains `path`, or would contain it once created.
pub fn disk_bytes(path: &Path) -> Option<u64> {
    nearest(path, |path| space(path).ok()).map(|space| space.size_bytes)
}

/// The first `Some` that `find` returns for `path` or one of its ancestors, nearest first.
fn nearest<T>(path: &Path, find: impl Fn(&Path) -> Option<T>) -> Option<T> {
    std::path::absolute(path).ok()?.ancestors().find_map(find)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn process_usage_is_plausible() {
        let usage = process_usage().expect("cannot read /proc");
        let now = std::time::SystemTime::UNIX_EPOCH.elapsed().unwrap();
        assert!(
            usage.open_files >= 3 && usage.virtual_bytes > usage.load.resident_bytes,
            "{usage:?}"
        );
        assert!((100 << 10..1 << 40).contains(&usage.load.resident_bytes), "{usage:?}");
        assert!(usage.started <= now + Duration::from_secs(2), "{usage:?}");
        assert!(now - usage.started.min(now) < Duration::from_secs(86_400), "{usage:?}");
        let space = space(Path::new("/")).unwrap();
        assert!(space.free_bytes <= space.size_bytes && space.size_bytes > 0, "{space:?}");
    }
}

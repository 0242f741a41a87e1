//! Resource usage of this process and of file systems, as reported by the kernel.

use std::fs;
use std::io;
use std::path::Path;
use std::time::Duration;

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

/// The fields of `/proc/self/stat`.
struct Stat(String);

impl Stat {
    fn read() -> Option<Stat> {
        fs::read_to_string("/proc/self/stat").ok().map(Stat)
    }

    /// Parses a 1-based field. Field 2, the name, may contain spaces and parentheses, so skip it.
    fn field(&self, number: usize) -> Option<u64> {
        self.0.rsplit_once(") ")?.1.split(' ').nth(number - 3)?.parse().ok()
    }

    fn load(&self) -> Option<ProcessLoad> {
        let cpu = seconds(self.field(14)? + self.field(15)?);
        let resident_bytes = self.field(24)? * rustix::param::page_size() as u64;
        Some(ProcessLoad { cpu: Duration::try_from_secs_f64(cpu).ok()?, resident_bytes })
    }
}

fn seconds(ticks: u64) -> f64 {
    ticks as f64 / rustix::param::clock_ticks_per_second() as f64
}

/// Reads this process's CPU and memory usage from one small file. `None` if `/proc` is unavailable.
pub fn process_load() -> Option<ProcessLoad> {
    Stat::read()?.load()
}

/// Reads the full resource usage of this process. `None` if `/proc` is unavailable.
pub fn process_usage() -> Option<ProcessUsage> {
    let stat = Stat::read()?;
    let boot: f64 = {
        let text = fs::read_to_string("/proc/stat").ok()?;
        text.lines().find_map(|line| line.strip_prefix("btime "))?.parse().ok()?
    };
    Some(ProcessUsage {
        load: stat.load()?,
        virtual_bytes: stat.field(23)?,
        open_files: fs::read_dir("/proc/self/fd").ok()?.count() as u64,
        files_max: files_max(),
        started: Duration::try_from_secs_f64(boot + seconds(stat.field(22)?)).ok()?,
    })
}

/// The limit on open file descriptors. `None` if unlimited.
pub(super) fn files_max() -> Option<u64> {
    rustix::process::getrlimit(rustix::process::Resource::Nofile).current
}

/// The number of this process's threads that have this name.
#[cfg(test)]
pub(crate) fn threads_named(name: &str) -> usize {
    let threads = fs::read_dir("/proc/self/task").expect("/proc is mounted").flatten();
    let names = threads.filter_map(|it| fs::read_to_string(it.path().join("comm")).ok());
    names.filter(|it| it.trim_end() == name).count()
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

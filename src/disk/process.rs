//! What this process and its file system take, as the system counts it.

use std::fs;
use std::io;
use std::path::Path;
use std::time::Duration;

use rustix::fs::StatVfsMountFlags;

/// What this process takes of processors and memory.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ProcessLoad {
    /// The time that processors have worked for it.
    pub cpu: Duration,
    /// Bytes that are in memory.
    pub resident_bytes: u64,
}

/// Everything that this process takes.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct ProcessUsage {
    /// Processors and memory.
    pub load: ProcessLoad,
    /// Bytes of its address space.
    pub virtual_bytes: u64,
    pub open_files: u64,
    /// Files that it may have open; none without a limit.
    pub files_max: Option<u64>,
    /// Its start, counted from 1970.
    pub started: Duration,
}

/// The room of a file system.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Space {
    /// Bytes that can still be allocated.
    pub free_bytes: u64,
    /// These and the used ones. Bytes that are reserved for the system are left out.
    pub size_bytes: u64,
}

/// The fields of `/proc/self/stat`.
struct Stat(String);

impl Stat {
    fn read() -> Option<Stat> {
        fs::read_to_string("/proc/self/stat").ok().map(Stat)
    }

    /// The name of the process may have spaces and brackets. The third field follows it.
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

/// What this process takes of processors and memory; none if the system does not tell. It reads one
/// small file.
pub fn process_load() -> Option<ProcessLoad> {
    Stat::read()?.load()
}

/// What this process takes; none if the system does not tell.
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

/// How many files this process may have open; none if there is no limit.
pub(super) fn files_max() -> Option<u64> {
    rustix::process::getrlimit(rustix::process::Resource::Nofile).current
}

/// The room of the file system that has this path. One that tells no size has no known limit.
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

/// Whether nothing can be written to this path, because its file system is mounted read-only. A
/// missing path counts as the directory above it.
pub fn is_read_only(path: &Path) -> bool {
    let found = nearest(path, |path| rustix::fs::statvfs(path).ok());
    found.is_some_and(|found| found.f_flag.contains(StatVfsMountFlags::RDONLY))
}

/// The size of the file system that has this path, or will have it.
pub fn disk_bytes(path: &Path) -> Option<u64> {
    nearest(path, |path| space(path).ok()).map(|space| space.size_bytes)
}

/// What is found for the path or the nearest directory above it.
fn nearest<T>(path: &Path, find: impl Fn(&Path) -> Option<T>) -> Option<T> {
    std::path::absolute(path).ok()?.ancestors().find_map(find)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_running_program_has_files_and_began_before_now() {
        let Some(usage) = process_usage() else { return };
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

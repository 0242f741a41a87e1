//! Memory cgroups (version 1 or 2) for the processes of a test.

use std::fs::{self, File};
use std::io::{self, Write};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::Command;

/// A cgroup with a memory limit and no swap. Drop it after its processes have exited.
pub(crate) struct Cgroup {
    dir: PathBuf,
}

impl Cgroup {
    pub(crate) fn create(name: &str, bytes: u64) -> io::Result<Cgroup> {
        let groups = fs::read_to_string("/proc/self/cgroup")?;
        let own = |marker| groups.lines().find_map(|line| Some(line.split_once(marker)?.1));
        let (parent, limit, swap) = match (own(":memory:/"), own("0::/")) {
            (Some(own), _) => {
                let parent = Path::new("/sys/fs/cgroup/memory").join(own);
                (parent, "memory.limit_in_bytes", "memory.swappiness")
            }
            // In version 2, a group that has processes cannot have children with limits.
            (None, own) => {
                let parent = own.and_then(|own| Path::new(own).parent()).unwrap_or(Path::new(""));
                (Path::new("/sys/fs/cgroup").join(parent), "memory.max", "memory.swap.max")
            }
        };
        let dir = parent.join(format!("quicraft-test-{}-{name}", std::process::id()));
        fs::create_dir(&dir)?;
        let group = Cgroup { dir };
        fs::write(group.dir.join(limit), bytes.to_string())?;
        // The file is missing if the kernel has no swap support.
        let _ = fs::write(group.dir.join(swap), "0");
        Ok(group)
    }

    /// Makes the command's processes start in this cgroup.
    pub(crate) fn confine(&self, command: &mut Command) {
        let mut processes =
            File::options().write(true).open(self.dir.join("cgroup.procs")).unwrap();
        // SAFETY: the closure only calls `write`, which is async-signal-safe.
        unsafe { command.pre_exec(move || processes.write_all(b"0")) };
    }

    /// The number of processes that the kernel has killed for lack of memory.
    pub(crate) fn oom_kills(&self) -> u64 {
        let files = ["memory.oom_control", "memory.events"];
        files.into_iter().find_map(|file| counter(&self.dir.join(file), &["oom_kill"])).unwrap()
    }

    /// Returns a function that reads the group's anonymous memory, in bytes.
    pub(crate) fn memory_gauge(&self) -> impl Fn() -> Option<u64> + use<> {
        let path = self.dir.join("memory.stat");
        move || counter(&path, &["rss", "anon"])
    }
}

impl Drop for Cgroup {
    fn drop(&mut self) {
        let _ = fs::remove_dir(&self.dir);
    }
}

/// Reads the first counter with one of these names from a cgroup file.
fn counter(path: &Path, names: &[&str]) -> Option<u64> {
    let text = fs::read_to_string(path).ok()?;
    let mut counters = text.lines().filter_map(|line| line.split_once(' '));
    counters.find(|(name, _)| names.contains(name))?.1.parse().ok()
}

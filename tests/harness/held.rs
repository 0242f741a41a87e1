//! Holds a thread of another process, as a disk or a processor that hangs does.

use std::fs;

/// A thread that does nothing until this is dropped. All others go on.
pub struct Held(libc::pid_t);

impl Held {
    /// Holds the thread with this name. Panics if the system does not allow ptrace.
    pub fn take(pid: u32, thread: &str) -> Held {
        let tasks = fs::read_dir(format!("/proc/{pid}/task")).unwrap();
        let is_meant = |path: &std::path::PathBuf| {
            fs::read_to_string(path.join("comm")).is_ok_and(|name| name.trim_end() == thread)
        };
        // The first thread has the name of the process, and others may have it, too.
        let found = tasks.filter_map(|task| Some(task.ok()?.path())).filter(is_meant);
        let ids = found.filter_map(|path| path.file_name()?.to_str()?.parse().ok());
        let (task, mut status): (libc::pid_t, _) = (ids.min().expect("a thread with this name"), 0);
        let none = std::ptr::null_mut::<libc::c_void>();
        // SAFETY: the requests take no memory, and `status` lives as long as the call.
        let held = unsafe {
            libc::ptrace(libc::PTRACE_SEIZE, task, none, none) == 0
                && libc::ptrace(libc::PTRACE_INTERRUPT, task, none, none) == 0
                && libc::waitpid(task, &raw mut status, libc::__WALL) == task
        };
        assert!(held, "ptrace failed: {}", std::io::Error::last_os_error());
        Held(task)
    }
}

impl Drop for Held {
    fn drop(&mut self) {
        let none = std::ptr::null_mut::<libc::c_void>();
        // SAFETY: as above.
        unsafe { libc::ptrace(libc::PTRACE_DETACH, self.0, none, none) };
    }
}

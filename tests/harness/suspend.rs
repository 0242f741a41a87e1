//! Suspends one thread of another process, to simulate a hung disk or CPU starvation.

use std::fs;

/// A thread that stays suspended until this value is dropped. The other threads keep running.
pub struct SuspendedThread(libc::pid_t);

impl SuspendedThread {
    /// Suspends the named thread of process `pid`. Panics if the system does not allow ptrace.
    pub fn new(pid: u32, thread: &str) -> SuspendedThread {
        let tasks = fs::read_dir(format!("/proc/{pid}/task")).unwrap();
        let has_name = |path: &std::path::PathBuf| {
            fs::read_to_string(path.join("comm")).is_ok_and(|name| name.trim_end() == thread)
        };
        // Take the lowest ID: other threads may share the process name with the main thread.
        let found = tasks.filter_map(|task| Some(task.ok()?.path())).filter(has_name);
        let ids = found.filter_map(|path| path.file_name()?.to_str()?.parse().ok());
        let (task, mut status): (libc::pid_t, _) = (ids.min().expect("no thread has this name"), 0);
        let none = std::ptr::null_mut::<libc::c_void>();
        // SAFETY: these ptrace requests dereference no pointers, and `status` outlives the call.
        let suspended = unsafe {
            libc::ptrace(libc::PTRACE_SEIZE, task, none, none) == 0
                && libc::ptrace(libc::PTRACE_INTERRUPT, task, none, none) == 0
                && libc::waitpid(task, &raw mut status, libc::__WALL) == task
        };
        assert!(suspended, "ptrace failed: {}", std::io::Error::last_os_error());
        SuspendedThread(task)
    }
}

impl Drop for SuspendedThread {
    fn drop(&mut self) {
        let none = std::ptr::null_mut::<libc::c_void>();
        // SAFETY: `PTRACE_DETACH` dereferences no pointers.
        unsafe { libc::ptrace(libc::PTRACE_DETACH, self.0, none, none) };
    }
}

//! Finds the descendants of a command in `/proc`, by their parent PIDs or their environment.
//!
//! Every call scans all processes, because a command can start new ones at any time. With
//! `hidepid`, `/proc` omits some processes, so the kernel is asked about those that are known.

use std::ffi::OsStr;

use procfs::process::{Stat, all_processes};
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::process::{
    Pid, PidfdFlags, Signal, WaitId, WaitIdOptions, kill_process, pidfd_open, waitid,
};

/// Linux's upper bound on `pid_max`.
const PID_LIMIT: i32 = 1 << 22;

/// A process at the time of a scan.
#[derive(Clone, Copy, Debug)]
pub(super) struct Process {
    pub(super) pid: Pid,
    pub(super) parent: Option<Pid>,
    pub(super) group: Option<Pid>,
    /// The start time in clock ticks, which distinguishes processes with the same PID.
    started: u64,
    /// Whether the process has exited but has not been reaped yet.
    is_zombie: bool,
}

impl Process {
    pub(super) fn find(pid: Pid) -> Option<Process> {
        Process::of(&open(pid)?.stat().ok()?)
    }

    fn of(stat: &Stat) -> Option<Process> {
        Some(Process {
            pid: Pid::from_raw(stat.pid)?,
            parent: Pid::from_raw(stat.ppid),
            // The group of a dead process is -1.
            group: Pid::from_raw(stat.pgrp.max(0)),
            started: stat.starttime,
            // The state is that of the main thread, which may exit before the others.
            is_zombie: matches!(stat.state, 'Z' | 'X' | 'x') && stat.num_threads <= 1,
        })
    }

    pub(super) fn is_same_as(&self, other: &Process) -> bool {
        (self.pid, self.started) == (other.pid, other.started)
    }

    /// Whether the PID still belongs to this process, and the process has not exited.
    pub(super) fn is_running(&self) -> bool {
        Process::find(self.pid).is_some_and(|now| now.is_same_as(self) && !now.is_zombie)
    }
}

/// Returns the live processes among `roots` and their descendants, parents before children.
pub(super) fn find_tree(roots: &[Pid]) -> Vec<Process> {
    let live = all().filter(|process| !process.is_zombie);
    let (mut found, mut others): (Vec<_>, Vec<_>) = live.partition(|it| roots.contains(&it.pid));
    let mut parents = roots.to_vec();
    while let Some(parent) = parents.pop() {
        for child in others.extract_if(.., |process| process.parent == Some(parent)) {
            parents.push(child.pid);
            found.push(child);
        }
    }
    found
}

/// Removes `excluded` and their descendants from a result of [`find_tree`]. The removed processes
/// replace `excluded`, so that they are still recognized after their parents have exited.
pub(super) fn remove_trees(tree: &mut Vec<Process>, excluded: &mut Vec<Process>) {
    let mut removed: Vec<Process> = Vec::new();
    tree.retain(|process| {
        let is_excluded = excluded.iter().any(|it| it.is_same_as(process))
            || removed.iter().any(|it| Some(it.pid) == process.parent);
        if is_excluded {
            removed.push(*process);
        }
        !is_excluded
    });
    *excluded = removed;
}

/// The PIDs of [`find_tree`], and of the running `roots` that `/proc` does not list.
pub(super) fn tree(roots: &[Pid]) -> Vec<Pid> {
    let mut found = Vec::from_iter(find_tree(roots).iter().map(|process| process.pid));
    for &root in roots {
        if !found.contains(&root) && has_not_exited(root) {
            found.push(root);
        }
    }
    found
}

fn has_not_exited(pid: Pid) -> bool {
    pidfd_open(pid, PidfdFlags::empty()).is_ok_and(|process| {
        poll(&mut [PollFd::new(&process, PollFlags::IN)], Some(&Timespec::default())) == Ok(0)
    })
}

/// The running children of this process that `/proc` does not list. If it hides any process, this
/// tries every PID, which takes about a second.
pub(super) fn hidden_children() -> Vec<Pid> {
    if Process::find(Pid::INIT).is_some() {
        return Vec::new();
    }
    let options = WaitIdOptions::EXITED | WaitIdOptions::NOWAIT | WaitIdOptions::NOHANG;
    let is_running_child = |pid: &Pid| matches!(waitid(WaitId::Pid(*pid), options), Ok(None));
    let children = (1..PID_LIMIT).filter_map(Pid::from_raw).filter(is_running_child);
    children.filter(|pid| Process::find(*pid).is_none()).collect()
}

/// Returns the processes that are no older than `oldest`, and in whose initial environment
/// `variable` has `word` among its space-separated words.
pub(super) fn find_by_variable(oldest: &Process, variable: &str, word: &str) -> Vec<Pid> {
    let has_word = |pid: &Pid| {
        let environment = open(*pid).and_then(|process| process.environ().ok()).unwrap_or_default();
        environment.get(OsStr::new(variable)).is_some_and(|value| {
            value.as_encoded_bytes().split(|&byte| byte == b' ').any(|it| it == word.as_bytes())
        })
    };
    let candidates = all().filter(|process| process.started >= oldest.started);
    candidates.map(|process| process.pid).filter(has_word).collect()
}

/// Sends a signal to each process, ignoring those that have already exited.
pub(super) fn send(pids: &[Pid], signal: Signal) {
    for &pid in pids {
        let _ = kill_process(pid, signal);
    }
}

/// Returns the name of a process, sanitized for use in a message.
pub(super) fn name(pid: Pid) -> String {
    let stat = open(pid).and_then(|process| process.stat().ok());
    crate::text::sanitize_fragment(&stat.map(|stat| stat.comm).unwrap_or_default())
}

fn open(pid: Pid) -> Option<procfs::process::Process> {
    procfs::process::Process::new(pid.as_raw_pid()).ok()
}

fn all() -> impl Iterator<Item = Process> {
    let processes = all_processes().into_iter().flatten().flatten();
    processes.filter_map(|process| Process::of(&process.stat().ok()?))
}

#[cfg(test)]
mod tests {
    use std::io::{BufRead, BufReader};
    use std::os::unix::ffi::OsStrExt;
    use std::process::{Command, Stdio};

    use rustix::process::{getpgrp, getpid};

    use super::*;
    use crate::cli::console::signals;

    #[test]
    fn a_process_is_inspected_whatever_its_name() {
        const SCRIPT: &str = r#"trap '' USR1; printf %s "$NAME" >/proc/$$/comm; echo; read line"#;
        for (bytes, shown) in
            [(&b"a) Z 3 (b)"[..], "a) Z 3 (b)"), (b"caf\xe9", "caf"), (b"a\nb: c", "b: c")]
        {
            let mark = crate::random::number().to_string();
            let mut shell = Command::new("sh");
            shell.args(["-c", SCRIPT]).env("NAME", OsStr::from_bytes(bytes));
            shell.env("MARKS", format!("other {mark}"));
            let mut child = shell.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
            BufReader::new(child.stdout.take().unwrap()).read_line(&mut String::new()).unwrap();
            let pid = Pid::from_child(&child);

            let process = Process::find(pid).unwrap();
            assert!(process.is_running());
            assert_eq!((process.parent, process.group), (Some(getpid()), Some(getpgrp())));
            assert!(tree(&[getpid()]).contains(&pid));
            assert_eq!(find_by_variable(&process, "MARKS", &mark), [pid]);
            assert!(name(pid).contains(shown), "{}", name(pid));
            assert!(signals::is_ignored_by(pid, Signal::USR1));
            assert!(!signals::is_ignored_by(pid, Signal::TERM));

            drop(child.stdin.take());
            waitid(WaitId::Pid(pid), WaitIdOptions::EXITED | WaitIdOptions::NOWAIT).unwrap();
            assert!(Process::find(pid).unwrap().is_zombie && !process.is_running());
            child.wait().unwrap();
        }
    }
}

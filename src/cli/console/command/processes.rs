//! Finds the descendants of a command in `/proc`, by their parent PIDs or their environment.
//!
//! Every call scans all processes, because a command can start new ones at any time.

use std::fs;

use rustix::process::{Pid, Signal, WaitId, WaitIdOptions, getpid, kill_process, waitid};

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
        parse(pid, &fs::read(format!("/proc/{pid}/stat")).ok()?)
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
    let mut next = 0;
    while let Some(parent) = found.get(next).map(|process| process.pid) {
        found.extend(others.extract_if(.., |process| process.parent == Some(parent)));
        next += 1;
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

/// The PIDs of [`find_tree`]. If `/proc` is unavailable, returns `roots`.
pub(super) fn tree(roots: &[Pid]) -> Vec<Pid> {
    if Process::find(getpid()).is_none() {
        return roots.to_vec();
    }
    find_tree(roots).into_iter().map(|process| process.pid).collect()
}

/// Returns the processes that are no older than `oldest`, and in whose initial environment
/// `variable` has `word` among its space-separated words.
pub(super) fn find_by_variable(oldest: &Process, variable: &str, word: &str) -> Vec<Pid> {
    let prefix = format!("{variable}=");
    let has_word = |pid: &Pid| {
        let environment = fs::read(format!("/proc/{pid}/environ")).unwrap_or_default();
        let entries = environment.split(|&byte| byte == 0);
        let values = entries.filter_map(|entry| entry.strip_prefix(prefix.as_bytes()));
        values.flat_map(|value| value.split(|&byte| byte == b' ')).any(|it| it == word.as_bytes())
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

/// Reaps the children other than `command` that have exited. A subreaper adopts orphans.
pub(super) fn reap_others(command: Pid) {
    let is_over = |process: &Process| process.is_zombie && process.parent == Some(getpid());
    for Process { pid, .. } in all().filter(is_over).filter(|process| process.pid != command) {
        let _ = waitid(WaitId::Pid(pid), WaitIdOptions::EXITED | WaitIdOptions::NOHANG);
    }
}

/// Reaps all children of this process that have exited.
pub(super) fn reap_all() {
    let ended = WaitIdOptions::EXITED | WaitIdOptions::NOHANG;
    while matches!(waitid(WaitId::All, ended), Ok(Some(_))) {}
}

/// Returns the name of a process, sanitized for use in a message.
pub(super) fn name(pid: Pid) -> String {
    let name = fs::read_to_string(format!("/proc/{pid}/comm")).unwrap_or_default();
    crate::text::sanitize_fragment(name.trim_end())
}

fn all() -> impl Iterator<Item = Process> {
    let entries = fs::read_dir("/proc").into_iter().flatten().flatten();
    let pids = entries.filter_map(|entry| entry.file_name().to_str()?.parse().ok());
    pids.filter_map(Pid::from_raw).filter_map(Process::find)
}

/// Parses `/proc/PID/stat`: `PID (NAME) STATE PARENT GROUP …`, with the start time as field 22.
/// The name may contain any byte.
fn parse(pid: Pid, stat: &[u8]) -> Option<Process> {
    let name_end = stat.iter().rposition(|&byte| byte == b')')?;
    let rest = str::from_utf8(&stat[name_end + 1..]).ok()?;
    let mut fields = rest.split_ascii_whitespace();
    let is_zombie = matches!(fields.next()?, "Z" | "X" | "x");
    let parent = Pid::from_raw(fields.next()?.parse().ok()?);
    // The group of a dead process is -1.
    let group = Pid::from_raw(fields.next()?.parse::<i32>().ok()?.max(0));
    let started = fields.nth(16)?.parse().ok()?;
    Some(Process { pid, parent, group, started, is_zombie })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stat_is_parsed_despite_parentheses_in_the_name() {
        let stat = b"17 (a) S 3 (b)) Z 42 16 15 0 -1 4194304 9 0 0 0 1 2 0 0 20 0 1 0 777 5 6";
        let parsed = parse(getpid(), stat).unwrap();
        assert!(parsed.is_zombie);
        assert_eq!((parsed.parent, parsed.group), (Pid::from_raw(42), Pid::from_raw(16)));
        assert_eq!(parsed.started, 777);
        assert!(parse(getpid(), b"17 (a").is_none());
    }
}

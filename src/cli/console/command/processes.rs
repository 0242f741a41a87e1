//! Finds the descendants of a command by following parent PIDs in `/proc`.
//!
//! Every call scans all processes, because a command can start new ones at any time.

use std::fs;

use rustix::io::Errno;
use rustix::process::{Pid, Signal, WaitId, WaitIdOptions, getpid, kill_process, waitid};

struct Process {
    pid: Pid,
    parent: Option<Pid>,
    /// Whether the process has exited but has not been reaped yet.
    is_zombie: bool,
}

/// Returns the live processes among `roots` and their descendants, parents before children. If
/// `/proc` is unavailable, returns `roots`.
pub(super) fn tree(roots: &[Pid]) -> Vec<Pid> {
    let all: Vec<_> = all().filter(|process| !process.is_zombie).collect();
    if all.is_empty() {
        return roots.to_vec();
    }
    let is_root = |process: &&Process| roots.contains(&process.pid);
    let mut found: Vec<_> = all.iter().filter(is_root).map(|process| process.pid).collect();
    let mut next = 0;
    while let Some(&parent) = found.get(next) {
        for child in all.iter().filter(|process| process.parent == Some(parent)) {
            if !found.contains(&child.pid) {
                found.push(child.pid);
            }
        }
        next += 1;
    }
    found
}

/// Sends a signal to each process, ignoring those that have already exited.
pub(super) fn send(pids: &[Pid], signal: Signal) {
    for &pid in pids {
        let _ = kill_process(pid, signal);
    }
}

/// Waits for `child` to exit without reaping it, so that its PID cannot be reused.
pub(super) fn wait(child: Pid) {
    let unread = WaitIdOptions::EXITED | WaitIdOptions::NOWAIT;
    while !matches!(waitid(WaitId::Pid(child), unread | WaitIdOptions::NOHANG), Ok(Some(_))) {
        // Reap other children meanwhile: as a subreaper, this process adopts orphans.
        if matches!(waitid(WaitId::All, unread), Err(Errno::CHILD)) {
            return;
        }
        let is_over = |process: &Process| process.is_zombie && process.parent == Some(getpid());
        for Process { pid, .. } in all().filter(is_over).filter(|process| process.pid != child) {
            let _ = waitid(WaitId::Pid(pid), WaitIdOptions::EXITED);
        }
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
    pids.filter_map(Pid::from_raw).filter_map(|pid| {
        let stat = fs::read(format!("/proc/{pid}/stat")).ok()?;
        parse(pid, &stat)
    })
}

/// Parses `/proc/PID/stat`: `PID (NAME) STATE PARENT …`. The name may contain any byte.
fn parse(pid: Pid, stat: &[u8]) -> Option<Process> {
    let name_end = stat.iter().rposition(|&byte| byte == b')')?;
    let rest = str::from_utf8(&stat[name_end + 1..]).ok()?;
    let mut fields = rest.split_ascii_whitespace();
    let is_zombie = matches!(fields.next()?, "Z" | "X" | "x");
    Some(Process { pid, parent: Pid::from_raw(fields.next()?.parse().ok()?), is_zombie })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stat_is_parsed_despite_parentheses_in_the_name() {
        let parsed = parse(getpid(), b"17 (a) S 3 (b)) Z 42 17 17 0").unwrap();
        assert!(parsed.is_zombie);
        assert_eq!(parsed.parent, Pid::from_raw(42));
        assert!(parse(getpid(), b"17 (a").is_none());
    }
}

//! Saves and restores the controlling terminal around a child command.

use std::fs::File;
use std::io;
use std::mem::MaybeUninit;
use std::os::unix::process::CommandExt;
use std::process::{Child, Command};
use std::ptr;

use rustix::io::Errno;
use rustix::process::{Resource, getpgrp, setrlimit, test_kill_process_group};
use rustix::termios::{OptionalActions, Termios, tcgetattr, tcgetpgrp, tcsetattr, tcsetpgrp};

use crate::cli::console::environment::inherited_file_limit;

/// The controlling terminal and its saved settings.
pub(super) struct Terminal {
    device: File,
    modes: Termios,
}

/// Opens the controlling terminal, if this process group is in its foreground.
fn open() -> Option<File> {
    let device = File::options().read(true).write(true).open("/dev/tty").ok()?;
    (tcgetpgrp(&device) == Ok(getpgrp())).then_some(device)
}

/// Spawns a child process with the open-file limit of this process's caller.
///
/// The `pre_exec` closure also prevents the use of `vfork`. With `vfork`, Ctrl-Z can stop the
/// child before `exec`; the parent then blocks and cannot be stopped, so the shell never regains
/// the terminal.
pub(super) fn start(command: &mut Command) -> io::Result<Child> {
    let limit = inherited_file_limit();
    let before_exec = move || {
        // This fails only if the hard limit has since been lowered, which then applies.
        let _ = setrlimit(Resource::Nofile, limit);
        Ok(())
    };
    // SAFETY: the closure makes one system call, and does not allocate.
    unsafe { command.pre_exec(before_exec) };
    command.spawn()
}

impl Terminal {
    /// Saves the terminal's settings. Returns `None` if there is no terminal or another job owns
    /// it.
    pub(super) fn save() -> Option<Terminal> {
        let device = open()?;
        let modes = tcgetattr(&device).ok()?;
        Some(Terminal { device, modes })
    }

    /// Restores the saved settings after a command was killed. Does nothing if another job now owns
    /// the terminal.
    pub(super) fn restore(&self) {
        let Ok(group) = tcgetpgrp(&self.device) else { return };
        // If the killed command was a shell, its dead process group may still own the terminal.
        let is_free = || test_kill_process_group(group) == Err(Errno::SRCH);
        if group == getpgrp() || is_free() {
            with_sigttou_blocked(|| {
                let _ = tcsetpgrp(&self.device, getpgrp());
                let _ = tcsetattr(&self.device, OptionalActions::Now, &self.modes);
            });
        }
    }
}

/// Runs `act` with SIGTTOU blocked, so that a background process can change the terminal.
fn with_sigttou_blocked(act: impl FnOnce()) {
    let mut blocked = MaybeUninit::uninit();
    let mut before = MaybeUninit::uninit();
    // SAFETY: `sigemptyset` initialises `blocked`, and `pthread_sigmask` initialises `before`. Only
    // this thread's signal mask changes.
    unsafe {
        libc::sigemptyset(blocked.as_mut_ptr());
        libc::sigaddset(blocked.as_mut_ptr(), libc::SIGTTOU);
        libc::pthread_sigmask(libc::SIG_BLOCK, blocked.as_ptr(), before.as_mut_ptr());
    }
    act();
    // SAFETY: the first `pthread_sigmask` call has initialised `before`.
    unsafe {
        libc::pthread_sigmask(libc::SIG_SETMASK, before.as_ptr(), ptr::null_mut());
    }
}

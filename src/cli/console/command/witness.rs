//! A process that shows whether a signal was sent to the whole process group.
//!
//! The receiver of a signal cannot distinguish `kill PID` from `kill -- -GROUP`. The witness is a
//! member of the group that is never signaled individually, so a signal that is pending there has
//! also reached the user's command. The same holds if a service manager signals all its processes.
//!
//! The witness is a `cat` that blocks its signals and waits for the end of its input. It is not
//! this binary, because tools such as `start-stop-daemon` signal every process of an executable.

use std::io;
use std::process::{Child, Command, Stdio};

use rustix::process::Pid;

use super::terminal;
use crate::cli::console::signals;

/// Handle to a witness process. Dropping it kills and reaps the witness.
pub(super) struct Witness(Child);

impl Witness {
    pub(super) fn start() -> io::Result<Witness> {
        let start = |program| {
            let mut witness = Command::new(program);
            witness.stdin(Stdio::piped()).stdout(Stdio::null()).stderr(Stdio::null());
            signals::block_in_child(&mut witness);
            terminal::start(&mut witness)
        };
        start("/bin/cat").or_else(|_| start("cat")).map(Witness)
    }

    pub(super) fn pid(&self) -> Pid {
        Pid::from_child(&self.0)
    }

    /// The mask of the signals that have reached the witness. They stay pending, so further signals
    /// need a new witness.
    pub(super) fn into_signals(mut self) -> u64 {
        if self.is_running() { signals::pending_in(self.pid()) } else { 0 }
    }

    fn is_running(&mut self) -> bool {
        matches!(self.0.try_wait(), Ok(None))
    }
}

impl Drop for Witness {
    fn drop(&mut self) {
        // A witness that has exited may have been reaped as an orphan, and its PID reused.
        if self.is_running() && self.0.kill().is_ok() {
            let _ = self.0.wait();
        }
    }
}

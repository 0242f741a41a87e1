//! Reaps the orphans that this process adopts, as a subreaper or as the first process of a
//! container.

use std::io;
use std::sync::atomic::{AtomicBool, Ordering};

use rustix::process::{Pid, WaitId, WaitIdOptions, waitid};
use tokio::signal::unix::{SignalKind, signal};

use crate::cli::console::signals;
use crate::lock::Mutex;
use crate::task;

/// The children whose exit status is still needed.
static CLAIMED: Mutex<Vec<Pid>> = Mutex::new(Vec::new());

/// Reaps children from now on, until the runtime ends. This must precede the start of a command:
/// if SIGCHLD was inherited as ignored, the kernel discards exit codes until it has a handler.
pub(super) fn start() -> io::Result<()> {
    static IS_STARTED: AtomicBool = AtomicBool::new(false);
    if !IS_STARTED.swap(true, Ordering::Relaxed) {
        let mut exits = signal(SignalKind::child())?;
        task::spawn(async move {
            while exits.recv().await.is_some() {
                reap();
            }
        });
    }
    Ok(())
}

/// Keeps a child from being reaped, so that its PID cannot be reused.
pub(super) struct Claim(Pid);

impl Claim {
    pub(super) fn new(pid: Pid) -> Claim {
        CLAIMED.lock().push(pid);
        Claim(pid)
    }
}

impl Drop for Claim {
    fn drop(&mut self) {
        CLAIMED.lock().retain(|pid| *pid != self.0);
        reap();
    }
}

/// Stops at a claimed child, because the kernel reports it again until it is reaped.
fn reap() {
    while let Some(pid) = signals::exited_child().filter(|pid| !CLAIMED.lock().contains(pid)) {
        let _ = waitid(WaitId::Pid(pid), WaitIdOptions::EXITED | WaitIdOptions::NOHANG);
    }
}

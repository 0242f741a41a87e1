//! Reports the node's state to systemd using the `sd_notify(3)` protocol.
//!
//! | message | meaning |
//! |---|---|
//! | `READY=1` | the node has loaded its data and opened its ports; peers may still be unreachable |
//! | `EXTEND_TIMEOUT_USEC=…` | startup, or the final snapshot at shutdown, is still making progress |
//! | `WATCHDOG=1` | the node's thread is making progress; otherwise systemd restarts the node |
//! | `STATUS=…` | one line for `systemctl status` |
//! | `STOPPING=1` | the node is shutting down |
//!
//! A dedicated thread sends the messages and never blocks on the node. It is started only if
//! `NOTIFY_SOCKET` is set.

use std::ffi::OsStr;
use std::io;
use std::mem::replace;
use std::os::linux::net::SocketAddrExt;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::net::{SocketAddr, UnixDatagram};
use std::sync::Arc;
use std::thread::{self, JoinHandle};
use std::time::Duration;

use tokio::runtime::Builder;
use tokio::sync::oneshot;
use tokio::time::{sleep, timeout};

use crate::proto::client::{MemberInfo, RoleName, Status};
use crate::server::{Overview, Phase};

/// Handle to the thread that notifies systemd. Dropping it stops and joins the thread.
pub struct SystemdNotifier {
    end: Option<oneshot::Sender<()>>,
    thread: Option<JoinHandle<()>>,
}

impl SystemdNotifier {
    /// Starts the notification thread, or returns `None` if `NOTIFY_SOCKET` is not set.
    pub(super) fn start(overview: &Arc<Overview>) -> io::Result<Option<SystemdNotifier>> {
        let Some(name) = std::env::var_os("NOTIFY_SOCKET") else { return Ok(None) };
        let reporter = Reporter {
            socket: connect(&name)?,
            watchdog: watchdog(|name| std::env::var(name).ok(), std::process::id()),
            overview: Arc::clone(overview),
            reported: ReportedState::default(),
        };
        SystemdNotifier::spawn(async move |ended| reporter.run(ended).await).map(Some)
    }

    /// Like `start`, but only extends the startup timeout, for a restore that
    /// precedes the node's start. Requests to a backup target have timeouts of their own.
    pub fn during_restore() -> io::Result<Option<SystemdNotifier>> {
        let Some(name) = std::env::var_os("NOTIFY_SOCKET") else { return Ok(None) };
        let socket = connect(&name)?;
        let text = format!("EXTEND_TIMEOUT_USEC={}\nSTATUS=restoring", EXTENSION.as_micros());
        let extend = async move |mut ended: oneshot::Receiver<()>| {
            while timeout(POLL_INTERVAL_MAX, &mut ended).await.is_err() {
                // Ignore a full queue, because the message is repeated.
                let _ = socket.send(text.as_bytes());
            }
        };
        SystemdNotifier::spawn(extend).map(Some)
    }

    fn spawn(
        report: impl AsyncFnOnce(oneshot::Receiver<()>) + Send + 'static,
    ) -> io::Result<SystemdNotifier> {
        let (end, ended) = oneshot::channel();
        // Built on the new thread, because a runtime must not be dropped inside another one.
        let body = move || {
            let runtime = Builder::new_current_thread().enable_time().build();
            runtime.expect("a runtime without I/O needs no resources").block_on(report(ended));
        };
        let thread = thread::Builder::new().name("notify".to_owned()).spawn(body)?;
        Ok(SystemdNotifier { end: Some(end), thread: Some(thread) })
    }
}

impl Drop for SystemdNotifier {
    fn drop(&mut self) {
        drop(self.end.take());
        if let Some(thread) = self.thread.take() {
            // The join cannot fail: a panic would have aborted the process.
            let _ = thread.join();
        }
    }
}

/// Connects to systemd's notification socket. A leading `@` denotes an abstract socket.
fn connect(name: &OsStr) -> io::Result<UnixDatagram> {
    let socket = UnixDatagram::unbound()?;
    match name.as_bytes().strip_prefix(b"@") {
        Some(name) => socket.connect_addr(&SocketAddr::from_abstract_name(name)?)?,
        None => socket.connect(name)?,
    }
    // Non-blocking, so that a hung service manager cannot delay the node's shutdown.
    socket.set_nonblocking(true)?;
    Ok(socket)
}

/// Returns systemd's watchdog timeout, if the watchdog is enabled for this process.
fn watchdog(variable: impl Fn(&str) -> Option<String>, own_pid: u32) -> Option<Duration> {
    let is_meant = variable("WATCHDOG_PID").is_none_or(|pid| pid == own_pid.to_string());
    let time = variable("WATCHDOG_USEC")?.parse().ok().map(Duration::from_micros)?;
    (is_meant && !time.is_zero()).then_some(time)
}

struct Reporter {
    socket: UnixDatagram,
    watchdog: Option<Duration>,
    overview: Arc<Overview>,
    reported: ReportedState,
}

impl Reporter {
    async fn run(mut self, mut ended: oneshot::Receiver<()>) {
        let mut phases = self.overview.activity().phases();
        let pause = self.watchdog.map_or(POLL_INTERVAL_MAX, |time| POLL_INTERVAL_MAX.min(time / 4));
        let mut is_over = false;
        loop {
            self.report(is_over);
            if is_over {
                return;
            }
            is_over = tokio::select! {
                _ = &mut ended => true,
                _ = phases.changed() => false,
                () = sleep(pause) => false,
            };
        }
    }

    /// Sends any state changes and keep-alives to systemd. `is_over` means the node has stopped.
    fn report(&mut self, is_over: bool) {
        let activity = self.overview.activity();
        let phase = if is_over { Phase::Stopping } else { activity.phase() };
        let silence = activity.stall_time();
        // A healthy event loop runs every few milliseconds, so a long stall means that it is hung.
        let has_turns = |watchdog| phase != Phase::Running || silence < watchdog / 2;
        let is_stuck = phase == Phase::Stopping && silence >= STOP_TIMEOUT;
        let is_alive = phase.is_alive(silence) && !is_stuck && self.watchdog.is_none_or(has_turns);
        let status = match self.overview.service() {
            _ if is_over => "stopped".to_owned(),
            Some(service) if phase == Phase::Running => {
                role_text(&service.status(), &service.members())
            }
            _ => activity.to_string(),
        };
        let before = self.reported.clone();
        let text = self.reported.update(phase, is_alive, self.watchdog.is_some(), status);
        if !text.is_empty() && self.socket.send(text.as_bytes()).is_err() {
            // systemd's queue is full. Resend on the next poll, because systemd would kill the node
            // if `READY=1` were lost.
            self.reported = before;
        }
    }
}

/// The state that has already been reported to systemd.
#[derive(Clone, Default)]
struct ReportedState {
    is_ready: bool,
    is_stopping: bool,
    status: String,
}

impl ReportedState {
    /// Returns the `sd_notify` message for this state. Keep-alives are included only if `is_alive`.
    fn update(&mut self, phase: Phase, is_alive: bool, is_watched: bool, status: String) -> String {
        let mut lines = Vec::new();
        let is_stopping = phase == Phase::Stopping;
        if phase.is_started() && !is_stopping && !replace(&mut self.is_ready, true) {
            lines.push("READY=1".to_owned());
        }
        if is_stopping && !replace(&mut self.is_stopping, true) {
            lines.push("STOPPING=1".to_owned());
        }
        if is_alive && (!self.is_ready || is_stopping) {
            lines.push(format!("EXTEND_TIMEOUT_USEC={}", EXTENSION.as_micros()));
        }
        if is_alive && is_watched {
            lines.push("WATCHDOG=1".to_owned());
        }
        if status != self.status {
            lines.push(format!("STATUS={status}"));
            self.status = status;
        }
        lines.join("\n")
    }
}

/// Describes a running node's Raft role for `systemctl status`.
fn role_text(status: &Status, members: &[MemberInfo]) -> String {
    let term = status.term;
    let leader = status.leader.and_then(|id| members.iter().find(|member| member.id == id));
    match (status.role, leader) {
        (RoleName::Leader, _) => format!("leader of {}, term {term}", members.len()),
        (_, Some(leader)) => format!("follower of {}, term {term}", leader.name),
        (_, None) => format!("no leader, term {term}"),
    }
}

/// Maximum interval between two polls of the node's state.
const POLL_INTERVAL_MAX: Duration = Duration::from_secs(1);
/// A shutdown is considered stuck if its disk I/O makes no progress for this long.
const STOP_TIMEOUT: Duration = Duration::from_secs(20);
/// The extra time requested from systemd on each poll while startup or shutdown makes progress.
const EXTENSION: Duration = Duration::from_secs(30);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn state_changes_are_sent_once_and_keep_alives_repeatedly() {
        let mut reported = ReportedState::default();
        let extend = "EXTEND_TIMEOUT_USEC=30000000\nWATCHDOG=1";
        let mut report = |phase, is_alive, status: &str| {
            reported.update(phase, is_alive, true, status.to_owned())
        };
        assert_eq!(report(Phase::Reading, true, "read 1 %"), format!("{extend}\nSTATUS=read 1 %"));
        assert_eq!(report(Phase::Replaying, true, "read 1 %"), extend);
        assert_eq!(report(Phase::Replaying, false, "read 1 %"), "");
        assert_eq!(report(Phase::Running, true, "a"), "READY=1\nWATCHDOG=1\nSTATUS=a");
        assert_eq!(report(Phase::Running, true, "a"), "WATCHDOG=1");
        assert_eq!(report(Phase::Running, false, "a"), "");
        assert_eq!(report(Phase::Stopping, true, "a"), format!("STOPPING=1\n{extend}"));
        assert_eq!(report(Phase::Stopping, true, "a"), extend);
        assert_eq!(report(Phase::Stopping, false, "a"), "", "a stuck shutdown gets no extension");
        let stopped = ReportedState::default().update(Phase::Stopping, false, true, "b".to_owned());
        assert_eq!(stopped, "STOPPING=1\nSTATUS=b", "the node never became ready");
    }

    #[test]
    fn only_the_watched_process_feeds_the_watchdog() {
        let of = |time: Option<&str>, pid: Option<&str>| {
            let variable = |name: &str| if name == "WATCHDOG_PID" { pid } else { time };
            watchdog(|name| variable(name).map(str::to_owned), 7)
        };
        assert_eq!(of(Some("30000000"), None), Some(Duration::from_secs(30)));
        assert_eq!(of(Some("30000000"), Some("7")), Some(Duration::from_secs(30)));
        assert_eq!((of(Some("30000000"), Some("8")), of(Some("0"), None)), (None, None));
        assert_eq!((of(Some("x"), None), of(None, None)), (None, None));
    }
}

//! Shuts a node down on SIGTERM, on SIGINT, or when its supervisor exits.
//!
//! Signals are handled on a dedicated thread, because the node's thread can be busy for a long time
//! replaying or repairing the WAL, or writing the final snapshot.
//!
//! The first signal starts a graceful shutdown. If the node is still starting, the process exits
//! immediately, which is as safe as a crash because nothing has been acknowledged. A second signal
//! after [`SIGNAL_DEBOUNCE`] also exits immediately. A blocked standard error delays an exit by at
//! most [`EXIT_TIMEOUT`].

use std::future::pending;
use std::io::{self, Read};
use std::sync::OnceLock;
use std::time::Duration;
use std::{env, process, thread};

use rustix::process::Signal as Number;
use tokio::runtime::Builder;
use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio::sync::oneshot;
use tokio::time::timeout;
use tracing::info;

use crate::cli::console::{SIGNAL_DEBOUNCE, block_stop_signals, eprint_line};
use crate::diagnostics;

/// The signal that requested the shutdown.
static RECEIVED: OnceLock<Number> = OnceLock::new();

/// The signal that requested the shutdown, if one did.
pub(crate) fn received_signal() -> Option<Number> {
    RECEIVED.get().copied()
}

/// Returns a future that completes when the node should shut down: on a signal or, if
/// `on_stdin_end` is set, when standard input closes.
pub(crate) fn shutdown(
    on_stdin_end: bool,
    is_running: impl Fn() -> bool + Send + 'static,
) -> io::Result<impl Future<Output = ()>> {
    let runtime = Builder::new_current_thread().enable_all().build()?;
    let (terminate, interrupt) = {
        let _context = runtime.enter();
        (signal(SignalKind::terminate())?, signal(SignalKind::interrupt())?)
    };
    block_stop_signals(false);
    let (stop, stopped) = oneshot::channel::<oneshot::Sender<()>>();
    let stdin_end = on_stdin_end.then(watch_stdin).transpose()?;
    let listen =
        move || runtime.block_on(listen(terminate, interrupt, stdin_end, is_running, stop));
    thread::Builder::new().name("signals".to_owned()).spawn(listen)?;
    Ok(async move {
        match stopped.await {
            Ok(ack) => drop(ack.send(())),
            Err(_) => pending().await,
        }
    })
}

/// Waits for a signal or the supervisor's exit, asks the node to shut down through `stop`, and
/// waits for its acknowledgement. A second signal exits the process immediately.
async fn listen(
    mut terminate: Signal,
    mut interrupt: Signal,
    stdin_end: Option<oneshot::Receiver<()>>,
    is_running: impl Fn() -> bool,
    stop: oneshot::Sender<oneshot::Sender<()>>,
) {
    let mut next = async || {
        let (number, name) = tokio::select! {
            _ = terminate.recv() => (Number::TERM, "SIGTERM"),
            _ = interrupt.recv() => (Number::INT, "SIGINT"),
        };
        RECEIVED.get_or_init(|| number);
        name
    };
    let why = tokio::select! {
        why = next() => why,
        Some(_) = async { Some(stdin_end?.await) } => "its supervisor exited",
    };
    // Log before notifying the node, so that this line precedes the node's final one.
    info!("stopping after {why}");
    let (ack, acked) = oneshot::channel();
    // Ignore the error: the node may be exiting on its own.
    let _ = stop.send(ack);
    let second_signal = async {
        let repeated = async {
            loop {
                next().await;
            }
        };
        let _ = timeout(SIGNAL_DEBOUNCE, repeated).await;
        next().await;
    };
    tokio::select! {
        Err(when) = wait_for_ack(acked, is_running) => {
            info!("stopped {when}");
            exit_after_timeout(|| exit(0));
            diagnostics::finish();
            exit(0);
        }
        () = second_signal => {}
    }
    exit_after_timeout(|| exit(1));
    diagnostics::finish();
    eprint_line("error: a second signal aborted the graceful shutdown");
    exit(1);
}

/// Waits until the node starts its graceful shutdown. The error says why it has not.
async fn wait_for_ack(
    mut acked: oneshot::Receiver<()>,
    is_running: impl Fn() -> bool,
) -> Result<(), &'static str> {
    if timeout(ACK_TIMEOUT, &mut acked).await.is_ok() {
        return Ok(());
    }
    if !is_running() {
        return Err("before startup had completed");
    }
    timeout(STALL_TIMEOUT, acked).await.map(drop).map_err(|_| "while the event loop was stalled")
}

/// Ends the process without running exit handlers. That of the TLS library aborts the process if
/// another thread is generating random numbers.
pub(crate) fn exit(code: u8) -> ! {
    // An instrumented build writes its profile in an exit handler.
    if env::var_os("LLVM_PROFILE_FILE").is_some() {
        process::exit(code.into());
    }
    // SAFETY: `_exit` has no preconditions.
    unsafe { libc::_exit(code.into()) }
}

/// Calls `end` to terminate the process if it is still running after [`EXIT_TIMEOUT`]. Writing the
/// final log lines can block forever if nothing reads standard error.
pub(crate) fn exit_after_timeout(end: impl FnOnce() + Send + 'static) {
    // If spawning fails there is no timeout: the process exits once its log writes unblock.
    let _ = thread::Builder::new().spawn(move || {
        thread::sleep(EXIT_TIMEOUT);
        end();
    });
}

/// Returns a channel that closes when standard input reaches end-of-file. The reading thread is
/// detached and blocks until then.
fn watch_stdin() -> io::Result<oneshot::Receiver<()>> {
    let (ended, end) = oneshot::channel::<()>();
    thread::Builder::new().spawn(move || {
        let mut buffer = [0; 256];
        while matches!(io::stdin().read(&mut buffer), Ok(1..)) {}
        drop(ended);
    })?;
    Ok(end)
}

/// How long to wait for a starting node to acknowledge a shutdown request.
const ACK_TIMEOUT: Duration = Duration::from_secs(1);
/// The additional time for a running node, which may have to transfer leadership or save values.
const STALL_TIMEOUT: Duration = Duration::from_secs(15);
/// How long an exiting process may spend writing its final log lines.
const EXIT_TIMEOUT: Duration = Duration::from_secs(3);

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn only_a_running_node_may_acknowledge_late() {
        for (is_running, delay_s, is_graceful) in
            [(false, 0, true), (false, 5, false), (true, 5, true), (true, 60, false)]
        {
            let (ack, acked) = oneshot::channel();
            let node = async {
                tokio::time::sleep(Duration::from_secs(delay_s)).await;
                let _ = ack.send(());
            };
            let (result, ()) = tokio::join!(wait_for_ack(acked, || is_running), node);
            assert_eq!(result.is_ok(), is_graceful, "running: {is_running}, {delay_s} s");
        }
    }
}

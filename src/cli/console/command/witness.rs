//! A process that shows whether a signal was sent to the whole process group.
//!
//! The receiver of a signal cannot distinguish `kill PID` from `kill -- -GROUP`. The witness is a
//! member of the group that nobody addresses by itself, so a signal that is pending there has also
//! reached the user's command. The same holds if a service manager signals all its processes.
//!
//! The witness blocks its signals. For each byte on its standard input, which is a socket, it
//! clears the pending signals and responds with their little-endian 64-bit mask.

use std::io::{self, stdin};
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream as StdUnixStream;
use std::os::unix::process::CommandExt;
use std::process::{Command, ExitCode, Stdio};
use std::time::Duration;

use rustix::io::{read, write};
use rustix::process::Pid;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::UnixStream;
use tokio::time::timeout;

use super::terminal;
use crate::cli::console::signals;

/// The internal first argument that starts the binary as a witness.
const NAME: &str = "signal-witness";
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(2);

/// Handle to a witness process. Dropping it makes the witness exit.
pub(super) struct Witness {
    pub(super) pid: Pid,
    socket: UnixStream,
}

impl Witness {
    pub(super) fn start() -> io::Result<Witness> {
        let (socket, input) = StdUnixStream::pair()?;
        socket.set_nonblocking(true)?;
        let socket = UnixStream::from_std(socket)?;

        // The command line omits the name of the binary, so that `pkill -f` does not match it.
        let mut witness = Command::new("/proc/self/exe");
        witness.arg0("exe").arg(NAME);
        witness.stdin(OwnedFd::from(input)).stdout(Stdio::null()).stderr(Stdio::null());
        signals::block_in_child(&mut witness);
        let pid = Pid::from_child(&terminal::start(&mut witness)?);
        Ok(Witness { pid, socket })
    }

    /// The mask of the signals that have reached the witness since the last call. Returns `None` if
    /// the witness does not respond, after which it must not be used.
    pub(super) async fn take_signals(&mut self) -> Option<u64> {
        let exchange = async {
            self.socket.write_u8(0).await?;
            self.socket.read_u64_le().await
        };
        timeout(RESPONSE_TIMEOUT, exchange).await.ok()?.ok()
    }
}

/// Runs the witness if this process was started as one. Returns `None` otherwise.
pub(crate) fn main() -> Option<ExitCode> {
    std::env::args_os().nth(1).filter(|word| word == NAME)?;
    while read(stdin(), &mut [0]) == Ok(1) {
        if write(stdin(), &signals::take_pending().to_le_bytes()).is_err() {
            break;
        }
    }
    Some(ExitCode::SUCCESS)
}

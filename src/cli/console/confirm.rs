//! Confirmation prompt for bulk changes and for the deletion of private keys.

use std::io::{self, BufRead, IsTerminal, Write};
use std::time::Duration;

use rustix::event::{PollFd, PollFlags, Timespec, poll};

use super::failure::{Failure, Result};
use super::flags::ClientFlags;
use crate::client::Client;
use crate::task;

/// Asks the user to confirm an action such as `delete 2 keys` in the cluster of `client`. Without a
/// terminal, fails with a message that suggests `--yes`.
pub(crate) async fn prompt(action: &str, client: &Client, flags: &ClientFlags) -> Result<bool> {
    ask(&format!("{action} in {}", flags.describe_cluster(client).await)).await
}

/// Like [`prompt`], for an action that involves no cluster.
pub(crate) async fn ask(action: &str) -> Result<bool> {
    if !(io::stdin().is_terminal() && io::stderr().is_terminal()) {
        return Err(Failure::usage(format!("add --yes to {action}")));
    }
    write!(io::stderr(), "{action}? [y/N] ")?;
    // Poll instead of blocking: in the shell, Ctrl-C cancels the prompt, and a thread left blocked
    // in a read would consume the shell's next lines.
    while !has_line()? {
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    // Read on another thread, so that the connection stays alive.
    let input = task::spawn_blocking(|| {
        let mut line = String::new();
        io::stdin().lock().read_line(&mut line).map(|_| line)
    });
    let line = input.await.ok().and_then(Result::ok).unwrap_or_default();
    Ok(["y", "yes"].contains(&line.trim().to_lowercase().as_str()))
}

/// Whether a line or end-of-file can be read from the terminal without blocking.
fn has_line() -> io::Result<bool> {
    let stdin = io::stdin();
    let mut terminal = [PollFd::new(&stdin, PollFlags::IN)];
    Ok(poll(&mut terminal, Some(&Timespec::default()))? > 0)
}

/// How often to poll the terminal for input; short enough to be unnoticeable.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

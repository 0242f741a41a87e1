//! Support for `--local` reads, which see only the Raft log entries that one node has applied.
//!
//! Unapplied entries are reported on standard error, so that data saved from a local read is never
//! silently incomplete.

use std::time::{Duration, Instant};

use tokio::time::sleep;

use crate::cli::console::{Result, eprint_line, terminal_text};
use crate::client::{Client, Status};
use crate::proto::report::Report;
use crate::text::counted;

/// Waits briefly for the node to apply its Raft log, and warns about entries that stay unapplied.
pub(crate) async fn catch_up(client: &Client) -> Result {
    let mut status = client.local_status().await?;
    let wanted = status.last_log_index;
    let started = Instant::now();
    while is_applying(&status, wanted) && started.elapsed() < TIMEOUT.min(client.timeout()) {
        sleep(POLL_INTERVAL).await;
        status = client.local_status().await?;
    }
    let Some(text) = missing(&status, wanted) else { return Ok(()) };
    // A restart would destroy the only copy of the data of a node that has lost its files.
    let has_files = |report: Report| !report.is_displaced() && !report.is_withheld;
    if is_applying(&status, wanted) || client.local_report().await.is_ok_and(has_files) {
        eprint_line(text);
    } else {
        eprint_line(format_args!(
            "{} has no leader, so the result may omit its last writes. Before you stop it, check \
             with `quicraft status` that it has not lost its files",
            terminal_text(status.name.as_bytes())
        ));
    }
    Ok(())
}

/// Whether the node can still be expected to apply more entries up to the index `wanted`.
fn is_applying(status: &Status, wanted: u64) -> bool {
    let known = if status.leader.is_some() { wanted } else { wanted.min(status.commit_index) };
    status.applied_index < known
}

/// Returns a warning if the node has not applied all entries up to the index `wanted`.
fn missing(status: &Status, wanted: u64) -> Option<String> {
    let count = wanted.checked_sub(status.applied_index).filter(|&count| count > 0)?;
    let name = terminal_text(status.name.as_bytes());
    let entries = counted(count, "entry");
    Some(if is_applying(status, wanted) {
        format!(
            "{name} is lagging: the result omits {entries} not yet applied; run the command again"
        )
    } else {
        format!(
            "{name} has no leader, so the result omits the last {entries} of its Raft log, which \
             may be uncommitted. If the other nodes are permanently lost, restart it with \
             --force-new-cluster to continue with all of its data"
        )
    })
}

/// How long to wait for the node to apply pending entries, which normally takes far less.
const TIMEOUT: Duration = Duration::from_secs(2);
const POLL_INTERVAL: Duration = Duration::from_millis(10);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unapplied_entries_are_reported_with_a_hint() {
        let of = |leader, applied_index, commit_index, wanted| {
            let name = "n3".to_owned();
            let status = Status { name, leader, applied_index, commit_index, ..Status::default() };
            (is_applying(&status, wanted), missing(&status, wanted))
        };
        assert_eq!(of(None, 7, 7, 7), (false, None));
        assert_eq!(of(Some(1), 9, 9, 7), (false, None), "later entries were applied");
        let (false, Some(text)) = of(None, 7, 7, 8) else { panic!("expected a warning") };
        assert!(
            text.contains("the last 1 entry") && text.contains("--force-new-cluster"),
            "{text}"
        );
        for (leader, commit) in [(Some(1), 7), (None, 9)] {
            let (true, Some(text)) = of(leader, 7, commit, 9) else { panic!("no warning") };
            assert!(text.contains("2 entries") && text.contains("command again"), "{text}");
        }
    }
}

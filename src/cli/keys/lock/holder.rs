//! Describes the current holder of a lock or leader of an election, for messages to waiters.

use std::convert::Infallible;
use std::fs;
use std::time::{Duration, SystemTime};

use tokio::time::sleep;

use crate::cli::console::{eprint_line, terminal_text};
use crate::client::{Client, Error, Revision, Row, ScanMode, Sort, prefix};
use crate::text;

/// The lock value that identifies this process to waiters: its host name and PID.
pub(super) fn this_process() -> String {
    let host = fs::read_to_string("/proc/sys/kernel/hostname").unwrap_or_default();
    format!("{}, process {}", host.trim_end(), std::process::id())
}

/// Reports the lock's holder once the wait gets long, and again whenever the holder changes.
pub(super) async fn report(client: &Client, name: &[u8]) -> Infallible {
    let shown = terminal_text(name);
    let mut pause = REPORT_DELAY;
    let mut reported = None;
    let mut is_unreachable = false;
    loop {
        sleep(pause).await;
        pause = POLL_INTERVAL;
        match client.leader_of(name).await {
            Ok(Some(holder)) if is_unreachable || reported.as_ref() != Some(&holder.key) => {
                eprint_line(format_args!(
                    "{shown}: waiting for {}",
                    describe(client, &holder).await
                ));
                if let Ok(Some(key)) = older_foreign_key(client, name, &holder).await {
                    eprint_line(format_args!(
                        "{shown}: etcd clients also wait for the older key {}, which is not a \
                         lock key",
                        terminal_text(&key)
                    ));
                }
                (reported, is_unreachable) = (Some(holder.key), false);
            }
            Err(_) if !is_unreachable => {
                eprint_line(format_args!(
                    "{shown}: waiting for the cluster, which is not responding"
                ));
                is_unreachable = true;
            }
            Ok(_) | Err(_) => {}
        }
    }
}

/// The error message for `--now` when the lock is already held.
pub(super) async fn refusal(client: &Client, name: &[u8]) -> String {
    let refusal = format!("lock {} is held by another client", terminal_text(name));
    match client.leader_of(name).await {
        Ok(Some(holder)) => format!("{refusal}: {}", describe(client, &holder).await),
        // The lock has just been released, or its holder cannot be read.
        Ok(None) | Err(_) => refusal,
    }
}

async fn describe(client: &Client, holder: &Row) -> String {
    let key = terminal_text(&holder.key);
    let who = match &holder.value[..] {
        b"" => key,
        value => format!("{} ({key})", text::part(&String::from_utf8_lossy(value))),
    };
    match written_at(client, holder.create_revision).await {
        Ok(Some(time)) => {
            // Show only minutes, because the cluster's timestamps are no more precise.
            let minute = humantime::format_rfc3339_seconds(time).to_string();
            format!("{who}, since about {}Z", &minute[..MINUTE_CHARS])
        }
        Ok(None) | Err(_) => who,
    }
}

/// Returns the oldest key under `NAME/` if it predates the holder's key and so is not a lock key.
async fn older_foreign_key(
    client: &Client,
    name: &[u8],
    holder: &Row,
) -> Result<Option<Vec<u8>>, Error> {
    let all = prefix([name, b"/"].concat()).get().mode(ScanMode::Keys);
    let found = client.txn().then(all.sort(Sort::CreateRevision).limit(1)).commit().await?;
    let first = found.rows(0).first().filter(|row| row.create_revision < holder.create_revision);
    Ok(first.map(|row| row.key.to_vec()))
}

/// Estimates when a revision was written. Returns `None` if it predates the retained history.
async fn written_at(client: &Client, revision: Revision) -> Result<Option<SystemTime>, Error> {
    let now = SystemTime::now();
    let existed = async |age_s: u64| match client.revision_ago(Duration::from_secs(age_s)).await {
        Ok(newest) => Ok(newest >= revision),
        Err(Error::BeforeHistory { oldest, .. }) => Ok(oldest >= revision),
        Err(error) => Err(error),
    };
    // Binary search: the revision existed `least` seconds ago, but not `most` seconds ago.
    let mut least = 0;
    let mut most = PRECISION_S;
    while existed(most).await? {
        (least, most) = (most, most * 2);
        if most > AGE_S_MAX {
            return Ok(None);
        }
    }
    while most - least > PRECISION_S {
        let middle = least.midpoint(most);
        if existed(middle).await? { least = middle } else { most = middle }
    }
    Ok(Some(now - Duration::from_secs(least)))
}

/// How long to wait for a lock before reporting its holder.
const REPORT_DELAY: Duration = Duration::from_secs(1);
const POLL_INTERVAL: Duration = Duration::from_secs(10);
const PRECISION_S: u64 = 30;
const AGE_S_MAX: u64 = 30 * 24 * 3600;
/// Length of a timestamp such as `2026-01-31T12:00:00Z` when truncated after the minutes.
const MINUTE_CHARS: usize = 16;

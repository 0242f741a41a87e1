//! Explains to a client which lost values prevent a backup.

use std::sync::atomic::Ordering;
use std::time::Duration;

use tokio::time::{Instant, sleep};

use super::Service;
use super::caller::Caller;
use crate::proto::client::Refusal;
use crate::raft::Index;
use crate::store::{LostValue, Reader};
use crate::task::spawn_blocking;
use crate::text::counted;

impl Service {
    /// Like [`Service::snapshot`], but waits for a repair of lost values, or lists them.
    pub(crate) async fn intact_snapshot(&self, caller: &Caller) -> Result<Index, Refusal> {
        let index = self.snapshot(caller).await?;
        if self.corrupt_reader().is_none() {
            return Ok(index);
        }
        let deadline = Instant::now() + REPAIR_TIMEOUT;
        while self.corrupt_reader().is_some() {
            let is_late = Instant::now() >= deadline;
            let is_stuck = is_late || self.monitoring.unreadable_values.load(Ordering::Relaxed) > 0;
            if is_stuck && let Some(reason) = self.describe_lost_values(|_| ()).await {
                return Err(Refusal::Invalid { reason });
            }
            if is_late {
                break;
            }
            sleep(POLL_INTERVAL).await;
        }
        self.snapshot(caller).await
    }

    /// Lists the first lost values, for a client that may read all keys. `search` can look for
    /// further corrupt files beforehand.
    pub(crate) async fn describe_lost_values(&self, search: fn(&Reader)) -> Option<String> {
        let reader = self.corrupt_reader()?;
        let node = self.name();
        let list = move || {
            search(&reader);
            describe(&node, reader.lost_values())
        };
        spawn_blocking(list).await.ok()?
    }

    fn corrupt_reader(&self) -> Option<Reader> {
        let reader = self.published_view().map(|view| view.reader);
        reader.filter(Reader::has_corrupt_files)
    }
}

fn describe(node: &str, mut lost: impl Iterator<Item = LostValue>) -> Option<String> {
    let name = |LostValue { want, revision, .. }| {
        format!("{:.KEY_CHARS_MAX$} at revision {revision}", want.from.escape_ascii().to_string())
    };
    let names: Vec<_> = lost.by_ref().take(NAMES_MAX).map(name).collect();
    let count = counted((names.len() + lost.count()) as u64, "value");
    (!names.is_empty()).then(|| {
        format!(
            "{node} cannot read {count}. To save the other keys with --skip-unreadable, see \
             `quicraft manual recover.md#values-are-unreadable`. The first unreadable keys: {}",
            names.join(", ")
        )
    })
}

/// How long a backup waits for a repair that is making progress.
const REPAIR_TIMEOUT: Duration = Duration::from_secs(30);
const POLL_INTERVAL: Duration = Duration::from_millis(250);
const NAMES_MAX: usize = 10;
const KEY_CHARS_MAX: usize = 200;

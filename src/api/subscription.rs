//! A watch that is driven by one task, which alternates between reading changes and waiting.

use std::sync::Arc;

use tokio::task::yield_now;

use crate::node::ReadView;
use crate::proto::client::{Refusal, Watch};
use crate::server::{ActiveWatch, Caller, Service};
use crate::store::Reader;
use crate::watch::{ChangeBatch, Notifier};

/// A watch together with the notifier that wakes its task.
pub(super) struct Subscription {
    pub(super) watching: ActiveWatch,
    notifier: Arc<Notifier>,
    /// Whether the last read left changes unread.
    pub(super) has_more: bool,
}

impl Subscription {
    /// Starts a watch.
    ///
    /// # Errors
    /// The rejection to send to the client.
    pub(super) async fn start(
        service: &Service,
        caller: &Caller,
        watch: &Watch<'_>,
    ) -> Result<Subscription, Refusal> {
        let notifier = Arc::<Notifier>::default();
        // Boxed, so that a long-lived watch does not retain the memory of this setup future.
        let watching = Box::pin(service.watch(caller, watch, Arc::clone(&notifier), 0)).await?;
        Ok(Subscription { watching, notifier, has_more: false })
    }

    /// Reads the next batch of changes, which may be empty, and passes it to the callback with its
    /// reader.
    ///
    /// # Errors
    /// If this node has no leader, the caller has lost access, or the changes have been compacted.
    pub(super) fn read<T>(
        &mut self,
        service: &Service,
        caller: &Caller,
        on_changes: impl FnOnce(&ChangeBatch<'_>, &Reader) -> T,
    ) -> Result<T, Refusal> {
        let view = service.read_changes()?;
        Ok(on_changes(&self.next_batch(caller, &view)?, &view.reader))
    }

    /// Like [`Subscription::read`], with a view from `Service::read_changes`.
    pub(super) fn next_batch<'v>(
        &mut self,
        caller: &Caller,
        view: &'v ReadView,
    ) -> Result<ChangeBatch<'v>, Refusal> {
        self.watching.authorize(caller, view)?;
        let news = self.watching.watcher.read(&view.reader, view.at);
        let news = news.map_err(|compacted| Refusal::Compacted { oldest: compacted.oldest.0 })?;
        self.has_more = news.more;
        Ok(news)
    }

    /// Waits until there may be changes to read. Yields to other tasks even if some are pending.
    pub(super) async fn changed(&self) {
        if self.has_more {
            yield_now().await;
        } else {
            self.notifier.notified().await;
        }
    }
}

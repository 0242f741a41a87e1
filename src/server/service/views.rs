//! Publishes the read view of each turn, and hands it out to the threads that serve reads.
//!
//! # Invariants
//!
//! - A view's store, revision and permissions belong together. The event loop builds the view, and
//!   it is published and fetched as a whole. A store reader never advances.
//! - The event loop publishes a view before it sends the responses of the same turn, so the
//!   published view includes everything that this node has acknowledged or returned.
//! - A caller is authorized against the view that it reads from, and therefore reads nothing that
//!   was written after its access was withdrawn.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use tokio::time::{Instant, timeout};

use super::caller::Caller;
use super::retry::retry_until;
use super::{Published, Service};
use crate::auth::Access;
use crate::node::{ReadView, RequestBody, Response};
use crate::proto::client::{Consistency, Refusal};
use crate::proto::command::Revision;
use crate::proto::lease::LeaseId;
use crate::proto::mode::Mode;
use crate::store::{Keys, Reader};

const UNAVAILABLE: Refusal = Refusal::NotLeader { leader: None };

impl Service {
    /// Makes `view` the state that local reads see. `update` replaces the rest of the published
    /// state under the same lock.
    pub(crate) fn publish(&self, view: &ReadView, update: impl FnOnce(&mut Published)) {
        self.membership.set_revocations(&view.metadata.enrollment.revocations);
        self.access_rules.update(&view.metadata);

        // Frontends and probes contend for this lock, so new values are built before taking it and
        // old values are dropped after releasing it.
        let new_view = view.clone();
        let new_metadata = Arc::clone(&view.metadata);
        let mut published = self.published();
        let old_view = published.view.replace(new_view);
        let old_metadata = published.metadata.replace(new_metadata);
        update(&mut published);
        drop(published);
        drop(old_view);

        if old_metadata.is_some_and(|old| old.version() != view.metadata.version()) {
            // An idle watch must also notice that it has lost its permission.
            self.watches.hub.wake_all();
        }
    }

    /// Drops the published view. It pins the store, whose memory is needed to load it again.
    pub(crate) fn release_store(&self) {
        self.published().view = None;
    }

    /// The read view of the last turn; `None` while the store is not loaded. To serve a client from
    /// it, first call [`Caller::authorize_at`].
    pub fn published_view(&self) -> Option<ReadView> {
        self.published().view.clone()
    }

    /// Returns a read view with the given consistency, if the caller may read these ranges from it.
    ///
    /// # Errors
    /// The refusal, if the read is denied or cannot be served.
    pub async fn read(
        &self,
        caller: &Caller,
        accesses: &[Access<'_>],
        consistency: Consistency,
    ) -> Result<ReadView, Refusal> {
        if consistency == Consistency::Local {
            return self.read_now(caller, accesses);
        }
        match self.request(caller, accesses, RequestBody::Read).await {
            Response::ReadView(view) => caller.authorize_at(&view, accesses).map(|()| view),
            Response::Refused(refusal) => Err(refusal),
            _ => Err(Refusal::Unknown),
        }
    }

    /// Returns a read view of the locally applied state, if the caller may read these ranges from
    /// it.
    ///
    /// # Errors
    /// If the read is denied, or [`Refusal::NotLeader`] while the node has no readable state.
    pub fn read_now(&self, caller: &Caller, accesses: &[Access<'_>]) -> Result<ReadView, Refusal> {
        caller.authorize(accesses)?;
        let view = self.local_view()?;
        caller.authorize_at(&view, accesses)?;
        Ok(view)
    }

    /// Reads all keys of a lease linearizably, and returns them with their revision. It authorizes
    /// no access to these keys.
    ///
    /// # Errors
    /// The refusal, if the read cannot be served.
    pub async fn lease_keys(
        &self,
        caller: &Caller,
        id: LeaseId,
    ) -> Result<(Revision, Option<Keys>), Refusal> {
        match self.request(caller, &[], RequestBody::LeaseKeys(id)).await {
            Response::LeaseKeys(revision, keys) => Ok((revision, keys)),
            Response::Refused(refusal) => Err(refusal),
            _ => Err(Refusal::Unknown),
        }
    }

    /// Returns a new reader to continue a read that was authorized at revision `at` or later.
    ///
    /// # Errors
    /// If `at` has been compacted, or the node has no readable state.
    pub fn reopen_reader(&self, at: Revision) -> Result<Reader, Refusal> {
        let view = self.local_view()?;
        view.at(Some(at.0))?;
        Ok(view.reader)
    }

    /// Returns a read view that includes `revision`, which must have been acknowledged. To read any
    /// later revision from it, first call [`Caller::authorize_at`].
    ///
    /// # Errors
    /// The refusal, if the read cannot be served.
    pub async fn read_from(
        &self,
        caller: &Caller,
        revision: Revision,
    ) -> Result<ReadView, Refusal> {
        if let Some(view) = self.local_view().ok().filter(|view| view.at >= revision) {
            return Ok(view);
        }
        // The response to a forwarded write can overtake its commit notice on another thread.
        match timeout(NOTICE_TIMEOUT, self.wait_for_revision(revision)).await {
            Ok(view) => Ok(view),
            // This node has not applied `revision` yet, so wait for a linearizable read.
            Err(_) => self.read(caller, &[], Consistency::Linearizable).await,
        }
    }

    /// Like [`Service::read_from`], but without a request to the leader. It needs a timeout.
    pub async fn wait_for_revision(&self, revision: Revision) -> ReadView {
        loop {
            let published = self.entries_published.notified();
            if let Some(view) = self.local_view().ok().filter(|view| view.at >= revision) {
                return view;
            }
            published.await;
        }
    }

    /// Returns a read view from which watches read their events.
    ///
    /// # Errors
    /// [`Refusal::NotLeader`] if this node receives no changes.
    pub fn read_changes(&self) -> Result<ReadView, Refusal> {
        let view = self.published_view().filter(|it| self.watches.outage(|| it.at).is_none());
        view.ok_or(UNAVAILABLE)
    }

    /// Waits until local reads on this node see all writes acknowledged before the call.
    ///
    /// # Errors
    /// The last refusal, if the deadline passes.
    pub async fn catch_up(&self, caller: &Caller, until: Instant) -> Result<(), Refusal> {
        retry_until(until, || self.read(caller, &[], Consistency::Linearizable)).await?;
        self.has_caught_up.store(true, Ordering::Release);
        self.activity.finish_takeover();
        Ok(())
    }

    /// Whether this node has caught up at least once since it started. Until then, its store may be
    /// older than what clients read from it before the restart.
    pub fn has_caught_up(&self) -> bool {
        self.has_caught_up.load(Ordering::Acquire)
    }

    /// Whether a long read must drop its store reader, because the node needs the memory of shards
    /// that a compaction has replaced. A read that would fail without it gets more time, unless its
    /// client has stopped reading.
    pub fn must_release_reader(&self, is_dispensable: bool) -> bool {
        self.stats().reader_eviction.applies(is_dispensable)
    }

    /// The published view, unless clients must not see it.
    fn local_view(&self) -> Result<ReadView, Refusal> {
        self.was_read.store(true, Ordering::Relaxed);
        let view = self.published_view().ok_or(UNAVAILABLE)?;
        // Before the bootstrap, the store may be empty because the node has lost its data.
        if view.at <= Revision(1) && self.membership.admission.borrow().starts_empty() {
            return Err(UNAVAILABLE);
        }
        if !self.has_caught_up() && self.may_lower_revision(view.at) {
            return Err(UNAVAILABLE);
        }
        Ok(view)
    }

    /// Whether this restored member may abandon the revision `at` for a lower one. That requires
    /// etcd's flags, with which a majority bootstraps without the other members.
    fn may_lower_revision(&self, at: Revision) -> bool {
        self.mode == Mode::EtcdFlags && self.membership.admission.borrow().is_proposal(at)
    }
}

/// How long a read waits for a revision before it asks the leader.
const NOTICE_TIMEOUT: Duration = Duration::from_millis(2);

//! Leader election: one client at a time is the leader, and publishes a value such as its address.
//!
//! A [`Leadership`] is a [`Lock`] with a value, and has the same guarantees. [`Client::observe`]
//! reports each new leader.

use std::ops::Deref;

use super::lock::Lock;
use super::queue::{self, QueueEntry, all_keys};
use crate::client::data::rows::Row;
use crate::client::{Client, Error, Revision, key};
use crate::proto::queue::Queue;

/// A guard for the leadership of an election that this client has won.
#[derive(Debug)]
#[must_use = "the leadership is released when this is dropped"]
pub struct Leadership {
    lock: Lock,
}

/// Follows the successive leaders of an election. Created by [`Client::observe`].
#[derive(Debug)]
pub struct Observer {
    client: Client,
    name: Vec<u8>,
    /// The leader found by the last check.
    last: Option<Row>,
    /// The revision of the last check.
    seen: Option<Revision>,
}

impl Client {
    /// Campaigns in an election and waits until this client is the leader. Observers see `value`.
    ///
    /// # Errors
    /// As [`Client::lock`].
    pub async fn elect(
        &self,
        name: impl AsRef<[u8]>,
        value: impl AsRef<[u8]>,
    ) -> Result<Leadership, Error> {
        let entry = QueueEntry::wait(self, name.as_ref(), value.as_ref()).await?;
        Ok(Leadership { lock: Lock { entry } })
    }

    /// Becomes the leader without waiting. Returns `None` if there is a leader or other candidates.
    ///
    /// # Errors
    /// As [`Client::put`].
    pub async fn try_elect(
        &self,
        name: impl AsRef<[u8]>,
        value: impl AsRef<[u8]>,
    ) -> Result<Option<Leadership>, Error> {
        let entry = QueueEntry::try_acquire(self, name.as_ref(), value.as_ref()).await?;
        Ok(entry.map(|entry| Leadership { lock: Lock { entry } }))
    }

    /// Returns the current leader of an election or the holder of a lock: its key, its value, and
    /// the revision at which it became a candidate.
    ///
    /// # Errors
    /// As [`Client::get`].
    pub async fn leader_of(&self, name: impl AsRef<[u8]>) -> Result<Option<Row>, Error> {
        Ok(queue::holder(self, name.as_ref()).await?.0)
    }

    /// Observes an election: see [`Observer::next`].
    pub fn observe(&self, name: impl Into<Vec<u8>>) -> Observer {
        Observer { client: self.clone(), name: name.into(), last: None, seen: None }
    }
}

impl Leadership {
    /// Updates the value that observers see.
    ///
    /// # Errors
    /// [`Error::Lost`] if this client is no longer the leader; otherwise as [`Client::put`].
    pub async fn proclaim(&self, value: impl Into<Vec<u8>>) -> Result<Revision, Error> {
        let QueueEntry { client, key: own, .. } = &self.lock.entry;
        let put = key(&**own).put(value).lease(self.lease());
        let done = client.txn().when(self.is_mine()).then(put).commit().await?;
        if done.succeeded { Ok(done.revision) } else { Err(Error::Lost) }
    }

    /// Gives up the leadership, so that the next candidate is elected.
    ///
    /// # Errors
    /// As [`Lock::release`].
    pub async fn resign(self) -> Result<(), Error> {
        self.lock.release().await
    }
}

impl Deref for Leadership {
    type Target = Lock;

    fn deref(&self) -> &Lock {
        &self.lock
    }
}

impl Observer {
    /// Returns the current leader on the first call, and afterwards each new leader or updated
    /// value. Waits while there is no leader. A leader that is replaced quickly may be skipped.
    ///
    /// # Errors
    /// As [`Client::get`]. The observer remains usable after an error.
    pub async fn next(&mut self) -> Result<Row, Error> {
        loop {
            if let Some(seen) = self.seen {
                queue::wait_for_change(&self.client, &all_keys(&Queue::of(&self.name)), seen).await;
            }
            let (leader, revision) = queue::holder(&self.client, &self.name).await?;
            self.seen = Some(revision);
            if leader != self.last {
                self.last.clone_from(&leader);
                if let Some(leader) = leader {
                    return Ok(leader);
                }
            }
        }
    }
}

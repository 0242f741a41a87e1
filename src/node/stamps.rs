//! Stamps the leader's new log entries with their author and its wall-clock time, and finds
//! revisions by that time.

use super::{ClientIdentity, Node};
use crate::proto::author::{Author, EntryStamp};
use crate::proto::client::Refusal;
use crate::proto::encode;
use crate::proto::lease::LeaseReply;
use crate::proto::users::Login;
use crate::store::RevisionAtTime;

impl ClientIdentity {
    /// The author of this client's changes.
    pub fn author(&self) -> Author<&str> {
        let user = match &self.login {
            Login::User { name, .. } => Some(name.as_str()),
            Login::Exempt | Login::Anonymous => None,
        };
        Author::of_client(&self.owner.name, self.issued_ms.is_some(), user)
    }
}

/// Encodes the stamps for one batch of entries, omitting what the previous stamp has stated.
pub(super) struct Stamper<'a> {
    /// The time of the batch, until a stamp has stated it.
    time_ms: Option<u64>,
    last: Option<Author<&'a str>>,
    author: Vec<u8>,
    stamp: Vec<u8>,
}

impl Node {
    /// The reply to a request for the revision that was current at a wall-clock time.
    pub(super) fn revision_at(&self, time_ms: u64) -> Result<LeaseReply, Refusal> {
        let oldest = self.store.oldest().0;
        let exact =
            |revision, now_ms| LeaseReply::Then { revision, oldest, oldest_ago_ms: 0, now_ms };
        match self.store.revision_by_stamps(time_ms) {
            RevisionAtTime::Exact(revision) => Ok(exact(Some(revision.0), time_ms)),
            RevisionAtTime::Compacted { oldest_ms } => Ok(exact(None, oldest_ms)),
            RevisionAtTime::Unknown => {
                Ok(LeaseReply::Revision(self.store.revision_at(time_ms).0.max(oldest)))
            }
            RevisionAtTime::Ambiguous(first, second) => Err(Refusal::Invalid {
                reason: format!(
                    "the cluster's clock was set back, so that time occurred twice: specify \
                     revision {first} or {second} instead"
                ),
            }),
        }
    }

    /// The revision that was current `ms` ago, if the history reaches back that far. Where the
    /// stamps do not determine it, it is estimated by log time.
    pub(super) fn revision_ago(&self, ms: u64) -> LeaseReply {
        let (wall_ms, now_ms) = (self.log_time.wall_ms, self.log_time.now());
        let start_ms = self.store.history_start_ms();
        let oldest_ago_ms = now_ms.saturating_sub(start_ms.unwrap_or(now_ms));
        let (revision, oldest_ago_ms) = match self
            .store
            .revision_by_stamps(wall_ms.saturating_sub(ms))
        {
            RevisionAtTime::Exact(revision) => (Some(revision), oldest_ago_ms),
            RevisionAtTime::Compacted { oldest_ms } => (None, wall_ms.saturating_sub(oldest_ms)),
            RevisionAtTime::Unknown | RevisionAtTime::Ambiguous(..) => {
                let then_ms = now_ms.saturating_sub(ms);
                let is_readable = start_ms.is_some_and(|start_ms| then_ms >= start_ms);
                (is_readable.then(|| self.store.revision_at(then_ms)), oldest_ago_ms)
            }
        };
        let oldest = self.store.oldest().0;
        LeaseReply::Then { revision: revision.map(|it| it.0), oldest, oldest_ago_ms, now_ms }
    }
}

impl<'a> Stamper<'a> {
    pub(super) fn new(wall_ms: u64) -> Stamper<'a> {
        Stamper { time_ms: Some(wall_ms), last: None, author: Vec::new(), stamp: Vec::new() }
    }

    /// The bytes to append to the next entry. The store supplies the author of a lease expiry.
    pub(super) fn stamp(&mut self, author: Option<Author<&'a str>>) -> &[u8] {
        let new = author.filter(|_| author != self.last);
        if let Some(new) = &new {
            self.last = author;
            self.author.clear();
            encode(new, &mut self.author);
        }
        let author = new.is_some().then_some(&self.author[..]);
        self.stamp.clear();
        encode(&EntryStamp { time_ms: self.time_ms.take(), author }, &mut self.stamp);
        &self.stamp
    }
}

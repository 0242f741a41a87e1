//! Leases by their ids: granting, keeping alive, looking, revoking. And other questions that only
//! the leader answers.
//!
//! **Left out:** keeping a lease alive in the background, which [`Lease`](crate::client::Lease)
//! does.

use std::time::{Duration, SystemTime};

use bytes::Bytes;

use crate::client::connections::answer::Answer;
use crate::client::connections::dial_error::To;
use crate::client::connections::retry::draw_number;
use crate::client::data::steps::whole_seconds;
use crate::client::{Client, Error, LeaseId, LeaseInfo, Revision};
use crate::proto::command::{Op, Outcome};
use crate::proto::frame::FrameKind;
use crate::proto::lease::{LeaseReply, LeaseRequest};
use crate::task::Boxed;

/// The leases of a cluster; made by [`Client::leases`].
#[derive(Clone, Copy, Debug)]
pub struct Leases<'c> {
    client: &'c Client,
}

impl Client {
    /// The newest revision that is known to be from this time or before. It is a few seconds old at
    /// most.
    ///
    /// # Errors
    /// [`Error::BeforeHistory`] for a time that the readable history does not have.
    /// [`Error::Invalid`] while the cluster's time differs from this machine's, because no node ran
    /// for a while: [`Client::revision_ago`] does not depend on it. Otherwise as [`Client::get`].
    pub async fn revision_at(&self, time: SystemTime) -> Result<Revision, Error> {
        self.revision_of(SystemTime::now().duration_since(time).unwrap_or_default(), true).await
    }

    /// The newest revision of a moment so long ago. Time in which no node ran does not count.
    ///
    /// # Errors
    /// [`Error::BeforeHistory`] as above; otherwise as [`Client::get`].
    pub async fn revision_ago(&self, ago: Duration) -> Result<Revision, Error> {
        self.revision_of(ago, false).await
    }

    fn revision_of(&self, ago: Duration, is_by_clock: bool) -> Boxed<'_, Result<Revision, Error>> {
        Box::pin(async move {
            let ms = u64::try_from(ago.as_millis()).unwrap_or(u64::MAX);
            let take = |reply| revision_then(reply, is_by_clock);
            match self.leases().look(LeaseRequest::Ago { ms }, take).await {
                // An older node does not know the question, and answers another one less exactly.
                Err(Error::Invalid { .. }) => {
                    let time_ms = since_1970_ms(SystemTime::now()).saturating_sub(ms);
                    self.leases().look(LeaseRequest::RevisionAt { time_ms }, take).await?
                }
                answered => answered?,
            }
        })
    }

    /// The leases of the cluster. [`Client::lease`] makes one that is kept alive.
    pub fn leases(&self) -> Leases<'_> {
        Leases { client: self }
    }
}

impl Leases<'_> {
    /// Makes a lease that ends after `ttl`, unless [`Leases::keep`] gives it more time. Returns its
    /// id and the time that it has: whole seconds, 2 at least.
    ///
    /// # Errors
    /// [`Error::Invalid`] for a time of 0 or of centuries, [`Error::TooManyLeases`]; otherwise as
    /// [`Client::put`].
    pub async fn grant(&self, ttl: Duration) -> Result<(LeaseId, Duration), Error> {
        loop {
            let id = new_id();
            match self.grant_as(id, ttl).await {
                Err(Error::LeaseExists) => {}
                granted => return granted.map(|ttl| (id, ttl)),
            }
        }
    }

    /// Makes a lease with an id of the caller's choice, as [`Leases::grant`] does.
    ///
    /// # Errors
    /// [`Error::LeaseExists`] if some lease has it; otherwise as [`Leases::grant`].
    pub async fn grant_as(&self, id: LeaseId, ttl: Duration) -> Result<Duration, Error> {
        if ttl.is_zero() {
            return Err(Error::Invalid { reason: "a lease of no time".to_owned() });
        }
        let ttl_s = whole_seconds(ttl);
        self.client.apply(&Op::GrantLease { id, ttl_s }, FrameKind::Write, granted_ttl).await
    }

    /// Gives a lease all its time again, and returns that time. It counts from the moment of the
    /// call at least.
    ///
    /// # Errors
    /// [`Error::LeaseUnknown`] if the lease has ended; otherwise as [`Client::get`].
    pub async fn keep(&self, id: LeaseId) -> Result<Duration, Error> {
        let kept = |answer| match answer {
            Answer::Outcome(Outcome::LeaseUnknown) => Some(Err(Error::LeaseUnknown)),
            answer => granted_ttl(answer).map(Ok),
        };
        self.ask(&LeaseRequest::KeepAlive { id }, kept).await?
    }

    /// The time that a lease has left, and the number of its keys.
    ///
    /// # Errors
    /// As [`Leases::keep`].
    pub async fn show(&self, id: LeaseId) -> Result<LeaseInfo, Error> {
        let info = |reply| if let LeaseReply::Lease(info) = reply { Some(info) } else { None };
        self.look(LeaseRequest::Show { id }, info).await
    }

    /// The keys of a lease, in order.
    ///
    /// # Errors
    /// As [`Leases::keep`].
    pub async fn keys(&self, id: LeaseId) -> Result<Vec<Bytes>, Error> {
        let mut all: Vec<Bytes> = Vec::new();
        loop {
            let after = all.last().map(|key| key.to_vec()).unwrap_or_default();
            let page = |reply| match reply {
                LeaseReply::Keys { keys, more } => Some((keys, more)),
                _ => None,
            };
            let (keys, more) = self.look(LeaseRequest::Keys { id, after }, page).await?;
            let is_last = !more || keys.is_empty();
            all.extend(keys.into_iter().map(|key| Bytes::from(key.into_vec())));
            if is_last {
                return Ok(all);
            }
        }
    }

    /// All leases, in the order of their ids.
    ///
    /// # Errors
    /// As [`Client::get`].
    pub async fn list(&self) -> Result<Vec<LeaseInfo>, Error> {
        let mut all: Vec<LeaseInfo> = Vec::new();
        loop {
            let after = all.last().map_or(LeaseId::NONE, |lease| lease.id);
            let page = |reply| match reply {
                LeaseReply::Leases { leases, more } => Some((leases, more)),
                _ => None,
            };
            let (leases, more) = self.look(LeaseRequest::List { after }, page).await?;
            let is_last = !more || leases.is_empty();
            all.extend(leases);
            if is_last {
                return Ok(all);
            }
        }
    }

    /// Ends a lease and removes its keys, all at one revision, which is returned.
    ///
    /// # Errors
    /// [`Error::LeaseUnknown`] if it has ended already; otherwise as [`Client::put`].
    pub async fn revoke(&self, id: LeaseId) -> Result<Revision, Error> {
        let op = Op::RevokeLease { id };
        Ok(self.client.apply(&op, FrameKind::Write, Answer::written).await?.revision)
    }

    /// Ends a lease if it has no keys at that moment. Returns whether it has ended.
    ///
    /// # Errors
    /// [`Error::LeaseUnknown`] if it had ended already; otherwise as [`Client::put`].
    pub async fn revoke_unused(&self, id: LeaseId) -> Result<bool, Error> {
        let op = Op::RevokeUnused { id };
        Ok(self.client.apply(&op, FrameKind::Write, Answer::written).await?.existed)
    }

    async fn look<T>(
        &self,
        request: LeaseRequest,
        take: impl FnOnce(LeaseReply) -> Option<T>,
    ) -> Result<T, Error> {
        let known = |answer| match answer {
            Answer::Lease(LeaseReply::Unknown) => Some(Err(Error::LeaseUnknown)),
            Answer::Lease(reply) => take(reply).map(Ok),
            _ => None,
        };
        self.ask(&request, known).await?
    }

    async fn ask<T>(
        &self,
        request: &LeaseRequest,
        take: impl FnOnce(Answer) -> Option<T>,
    ) -> Result<T, Error> {
        let (kind, what) = (FrameKind::Lease, "a question about a lease");
        self.client.question(kind, To::Leader, request, what, take).await
    }
}

/// The revision of a moment in the past; `None` for the reply to another question.
fn revision_then(reply: LeaseReply, is_by_clock: bool) -> Option<Result<Revision, Error>> {
    Some(match reply {
        LeaseReply::Revision(revision) => Ok(revision),
        LeaseReply::Then { now_ms, .. }
            if is_by_clock && now_ms.abs_diff(since_1970_ms(SystemTime::now())) > DRIFT_MS_MAX =>
        {
            let reason = "the cluster's time is not that of this machine, because no node ran \
                          for a while: say how long ago it was, such as 10m";
            Err(Error::Invalid { reason: reason.to_owned() })
        }
        LeaseReply::Then { revision: Some(revision), .. } => Ok(revision),
        LeaseReply::Then { revision: None, oldest, oldest_ago_ms, .. } => {
            Err(Error::BeforeHistory { oldest, ago: Duration::from_millis(oldest_ago_ms) })
        }
        _ => return None,
    })
}

/// A moment that is named by the clock may be missed by so much.
const DRIFT_MS_MAX: u64 = 30_000;

fn since_1970_ms(time: SystemTime) -> u64 {
    let since_1970 = time.duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
    u64::try_from(since_1970.as_millis()).unwrap_or(u64::MAX)
}

/// An id that no lease has, almost certainly. Other programs know ids as signed numbers.
pub(in crate::client) fn new_id() -> LeaseId {
    LeaseId((draw_number() >> 1).max(1))
}

fn granted_ttl(answer: Answer) -> Option<Duration> {
    match answer {
        Answer::Outcome(Outcome::LeaseGranted { ttl_s }) => Some(Duration::from_secs(ttl_s)),
        _ => None,
    }
}

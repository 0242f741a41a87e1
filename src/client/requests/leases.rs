//! Low-level lease requests by ID (grant, keep-alive, inspect, revoke), and the lookup of revisions
//! by time, which only the leader serves.
//!
//! For a lease that is kept alive in the background, see [`Lease`](crate::client::Lease).

use std::time::{Duration, SystemTime};

use bytes::Bytes;
use tokio::time::{Instant, sleep};

use crate::client::connections::dial_error::Target;
use crate::client::connections::response::{Failure, Response};
use crate::client::connections::retry::{Backoff, Exchange, NodeResponse, random_u64};
use crate::client::data::error::refusal_text;
use crate::client::data::steps::ceil_secs;
use crate::client::{Client, Error, LeaseId, LeaseInfo, Revision, unexpected};
use crate::proto::command::{Op, Outcome};
use crate::proto::frame::FrameKind;
use crate::proto::lease::{LeaseReply, LeaseRequest};
use crate::task::Boxed;
use crate::unix_time::unix_ms;

/// The low-level lease API, returned by [`Client::leases`].
#[derive(Clone, Copy, Debug)]
pub struct Leases<'c> {
    client: &'c Client,
}

impl Client {
    /// Returns the latest revision that was written at or before `time`, by the times that the
    /// history shows. For revisions without a time, the result is accurate to a few seconds.
    ///
    /// # Errors
    /// [`Error::BeforeHistory`] if `time` is before the retained history. [`Error::Invalid`] if
    /// `time` occurred twice because a clock was set back, or cannot be estimated because the
    /// cluster was down ([`Client::revision_ago`] is not affected). Otherwise as [`Client::get`].
    pub async fn revision_at(&self, time: SystemTime) -> Result<Revision, Error> {
        let request = LeaseRequest::RevisionAt { time_ms: unix_ms(time) };
        match self.leases().query(request, Some).await? {
            LeaseReply::Then { revision: Some(revision), .. } => Ok(revision),
            LeaseReply::Then { revision: None, oldest, now_ms: start_ms, .. } => {
                let ago_ms = unix_ms(SystemTime::now()).saturating_sub(start_ms);
                Err(Error::BeforeHistory { oldest, ago: Duration::from_millis(ago_ms) })
            }
            _ => self.revision_of(time.elapsed().unwrap_or_default(), true).await,
        }
    }

    /// Returns the revision that was current `ago` in the past, by the leader's clock.
    ///
    /// ```no_run
    /// # use quicraft::client::{Client, Error};
    /// # async fn example(client: Client) -> Result<(), Error> {
    /// use std::time::Duration;
    ///
    /// let revision = client.revision_ago(Duration::from_secs(600)).await?;
    /// let earlier = client.get_at("config/db", revision).await?;
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// [`Error::BeforeHistory`] if that is before the retained history; otherwise as
    /// [`Client::get`].
    pub async fn revision_ago(&self, ago: Duration) -> Result<Revision, Error> {
        self.revision_of(ago, false).await
    }

    fn revision_of(&self, ago: Duration, is_by_clock: bool) -> Boxed<'_, Result<Revision, Error>> {
        Box::pin(async move {
            let ms = u64::try_from(ago.as_millis()).unwrap_or(u64::MAX);
            let take = |reply| parse_revision(reply, is_by_clock);
            self.leases().query(LeaseRequest::Ago { ms }, take).await?
        })
    }

    /// Returns the low-level lease API. For automatic keep-alives, use [`Client::lease`].
    pub fn leases(&self) -> Leases<'_> {
        Leases { client: self }
    }
}

impl Leases<'_> {
    /// Grants a lease that expires after `ttl` unless it is renewed with [`Leases::keep_alive`].
    /// Returns its ID and the granted TTL, which is rounded up to whole seconds (minimum 2).
    ///
    /// ```no_run
    /// # use quicraft::client::{Client, Error};
    /// # async fn example(client: Client) -> Result<(), Error> {
    /// use std::time::Duration;
    ///
    /// let (lease, _ttl) = client.leases().grant(Duration::from_secs(60)).await?;
    /// client.write("worker/1").lease(lease).put("busy").await?;
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// [`Error::Invalid`] for a TTL of zero or of centuries, [`Error::TooManyLeases`]; otherwise as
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

    /// Like [`Leases::grant`], but with an ID chosen by the caller.
    ///
    /// # Errors
    /// [`Error::LeaseExists`] if the ID is in use; otherwise as [`Leases::grant`].
    pub async fn grant_as(&self, id: LeaseId, ttl: Duration) -> Result<Duration, Error> {
        if ttl.is_zero() {
            return Err(Error::Invalid { reason: "a lease's TTL must not be zero".to_owned() });
        }
        let ttl_s = ceil_secs(ttl);
        self.client.apply(&Op::GrantLease { id, ttl_s }, FrameKind::Write, granted_ttl).await
    }

    /// Sends one keep-alive, and returns the TTL. The lease is valid for at least that long,
    /// measured from the start of the call. A keep-alive waits behind no other request.
    ///
    /// # Errors
    /// [`Error::LeaseUnknown`] if the lease no longer exists; otherwise as [`Client::get`].
    pub async fn keep_alive(&self, id: LeaseId) -> Result<Duration, Error> {
        let response = self.send(Exchange::KeepAlive, &LeaseRequest::KeepAlive { id }).await?;
        match response.first {
            Response::Outcome(Outcome::LeaseUnknown) => Err(Error::LeaseUnknown),
            first => granted_ttl(first).ok_or_else(|| unexpected(response.node_id, WHAT)),
        }
    }

    /// Returns a lease's remaining TTL and the number of keys attached to it.
    ///
    /// # Errors
    /// As [`Leases::keep_alive`].
    pub async fn show(&self, id: LeaseId) -> Result<LeaseInfo, Error> {
        let info = |reply| if let LeaseReply::Lease(info) = reply { Some(info) } else { None };
        self.query(LeaseRequest::Show { id }, info).await
    }

    /// Lists the keys attached to a lease, in order, as of one revision.
    ///
    /// ```no_run
    /// # use quicraft::client::{Client, Error};
    /// # async fn example(client: Client) -> Result<(), Error> {
    /// for lease in client.leases().list().await? {
    ///     println!("{:?}", client.leases().keys(lease.id).await?);
    /// }
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// As [`Leases::keep_alive`].
    pub async fn keys(&self, id: LeaseId) -> Result<Vec<Bytes>, Error> {
        let deadline = Instant::now() + self.client.timeout;
        let mut backoff = Backoff::default();
        loop {
            match Box::pin(self.stream_keys(id)).await? {
                Ok(all) => return Ok(all),
                Err(reason) if Instant::now() >= deadline => {
                    return Err(Error::Timeout { may_have_happened: false, last: Some(reason) });
                }
                Err(_) => sleep(backoff.next()).await,
            }
        }
    }

    /// Reads all keys of a lease from one stream. The inner error is why that stream was
    /// interrupted. The list cannot be resumed then, because a lease has no history.
    async fn stream_keys(&self, id: LeaseId) -> Result<Result<Vec<Bytes>, String>, Error> {
        let request = LeaseRequest::Keys { id, after: Vec::new() };
        let NodeResponse { first, rest, node_id } = self.send(Exchange::Streamed, &request).await?;
        let mut rest = rest.ok_or_else(|| unexpected(node_id, WHAT))?;
        let mut all = Vec::new();
        let mut more = add_page(&mut all, first, node_id)?;
        let first_page_keys = all.len();

        while more {
            let page = match rest.next_within(self.client.timeout).await {
                Ok(Ok(Some(Response::Refused(refusal)))) => {
                    return Error::from_refusal(&refusal)
                        .map_or(Ok(Err(refusal_text(&refusal))), Err);
                }
                Ok(Ok(Some(page))) => page,
                // A 0.1.4 node sends one page per request.
                Ok(Ok(None)) if all.len() == first_page_keys => {
                    while self.add_next_page(id, &mut all).await? {}
                    break;
                }
                Ok(Ok(None)) => return Ok(Err("the response was truncated".to_owned())),
                Ok(Err(Failure::Lost(lost))) => return Ok(Err(lost.reason)),
                Ok(Err(Failure::Malformed(_))) => return Err(unexpected(node_id, WHAT)),
                Err(_) => return Ok(Err("timed out waiting for more keys".to_owned())),
            };
            more = add_page(&mut all, page, node_id)?;
        }
        Ok(Ok(all))
    }

    /// Requests the page of keys that follows `all`, and returns whether more pages follow.
    async fn add_next_page(&self, id: LeaseId, all: &mut Vec<Bytes>) -> Result<bool, Error> {
        let after = all.last().map(|key| key.to_vec()).unwrap_or_default();
        let response = self.send(Exchange::Single, &LeaseRequest::Keys { id, after }).await?;
        add_page(all, response.first, response.node_id)
    }

    /// Lists all leases, ordered by ID.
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
            let (leases, more) = self.query(LeaseRequest::List { after }, page).await?;
            let is_last = !more || leases.is_empty();
            all.extend(leases);
            if is_last {
                return Ok(all);
            }
        }
    }

    /// Revokes a lease and atomically deletes its keys. Returns the revision of the deletion.
    ///
    /// ```no_run
    /// # use quicraft::client::{Client, Error};
    /// # async fn example(client: Client) -> Result<(), Error> {
    /// use std::time::Duration;
    ///
    /// let (lease, _ttl) = client.leases().grant(Duration::from_secs(60)).await?;
    /// client.write("worker/1").lease(lease).put("busy").await?;
    /// client.leases().revoke(lease).await?;
    /// assert!(client.get("worker/1").await?.is_none());
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// [`Error::LeaseUnknown`] if the lease no longer exists; otherwise as [`Client::put`].
    pub async fn revoke(&self, id: LeaseId) -> Result<Revision, Error> {
        let op = Op::RevokeLease { id };
        Ok(self.client.apply(&op, FrameKind::Write, Response::written).await?.revision)
    }

    /// Revokes a lease only if no keys are attached to it. Returns whether it was revoked.
    ///
    /// # Errors
    /// [`Error::LeaseUnknown`] if the lease no longer exists; otherwise as [`Client::put`].
    pub async fn revoke_unused(&self, id: LeaseId) -> Result<bool, Error> {
        let op = Op::RevokeUnused { id };
        Ok(self.client.apply(&op, FrameKind::Write, Response::written).await?.existed)
    }

    /// What has become of the leases of deleted keys, of which there are at most `FATES_MAX`.
    #[cfg(feature = "server")]
    pub(crate) async fn fates(
        &self,
        ids: &[LeaseId],
    ) -> Result<Vec<crate::proto::lease::LeaseFate>, Error> {
        let fates = |reply| match reply {
            LeaseReply::Fates(fates) if fates.len() == ids.len() => Some(fates),
            _ => None,
        };
        self.query(LeaseRequest::Fates { ids: ids.to_vec() }, fates).await
    }

    async fn query<T>(
        &self,
        request: LeaseRequest,
        take: impl FnOnce(LeaseReply) -> Option<T>,
    ) -> Result<T, Error> {
        let response = self.send(Exchange::Single, &request).await?;
        let taken = match response.first {
            Response::Lease(LeaseReply::Unknown) => return Err(Error::LeaseUnknown),
            Response::Lease(reply) => take(reply),
            _ => None,
        };
        taken.ok_or_else(|| unexpected(response.node_id, WHAT))
    }

    async fn send(
        &self,
        exchange: Exchange,
        request: &LeaseRequest,
    ) -> Result<NodeResponse, Error> {
        self.client.send_as(exchange, FrameKind::Lease, Target::Leader, request).await
    }
}

/// Appends a page of a lease's keys to `all`, and returns whether more pages follow.
fn add_page(all: &mut Vec<Bytes>, page: Response, node_id: u64) -> Result<bool, Error> {
    match page {
        Response::Lease(LeaseReply::Keys { keys, more }) if !(more && keys.is_empty()) => {
            all.extend(keys.into_iter().map(|key| Bytes::from(key.into_vec())));
            Ok(more)
        }
        Response::Lease(LeaseReply::Unknown) => Err(Error::LeaseUnknown),
        _ => Err(unexpected(node_id, WHAT)),
    }
}

const WHAT: &str = "a lease request";

/// Extracts the result of a lookup by time. Returns `None` for an unexpected reply.
fn parse_revision(reply: LeaseReply, is_by_clock: bool) -> Option<Result<Revision, Error>> {
    Some(match reply {
        LeaseReply::Revision(revision) => Ok(revision),
        LeaseReply::Then { now_ms, .. }
            if is_by_clock && now_ms.abs_diff(unix_ms(SystemTime::now())) > DRIFT_MS_MAX =>
        {
            let reason = "cluster time differs from this machine's clock because the cluster was \
                 down for a while: specify a relative time, such as 10m";
            Err(Error::Invalid { reason: reason.to_owned() })
        }
        LeaseReply::Then { revision: Some(revision), .. } => Ok(revision),
        LeaseReply::Then { revision: None, oldest, oldest_ago_ms, .. } => {
            Err(Error::BeforeHistory { oldest, ago: Duration::from_millis(oldest_ago_ms) })
        }
        _ => return None,
    })
}

/// The maximum skew between cluster time and the local clock for a lookup by absolute time.
const DRIFT_MS_MAX: u64 = 30_000;

/// Generates a random lease ID. It fits in 63 bits because etcd clients use signed IDs.
pub(in crate::client) fn new_id() -> LeaseId {
    LeaseId((random_u64() >> 1).max(1))
}

fn granted_ttl(response: Response) -> Option<Duration> {
    match response {
        Response::Outcome(Outcome::LeaseGranted { ttl_s }) => Some(Duration::from_secs(ttl_s)),
        _ => None,
    }
}

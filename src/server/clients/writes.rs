//! At-most-once writes for clients whose protocol has no sessions.
//!
//! [`Service::apply`] takes an operation and returns its outcome. If the leader fails, the node
//! resends the operation with the same session and sequence number. If the outcome is not known by
//! the deadline, or the session has expired in the meantime, the result is [`Refusal::Unknown`].
//!
//! Retries by the client itself are new operations, and are not deduplicated.

use bytes::Bytes;
use tokio::time::{Instant, timeout_at};

use super::caller::Caller;
use super::retry::{Backoff, is_transient};
use super::service::Service;
use super::session_pool::Number;
use crate::node::Response;
use crate::proto;
use crate::proto::client::Refusal;
use crate::proto::command::{Command, Op, Outcome, SessionId};

impl Service {
    /// Applies an operation at most once, on whichever node is the leader.
    ///
    /// # Errors
    /// The refusal, if the write fails. Only with [`Refusal::Unknown`] may it have been applied.
    pub async fn apply(
        &self,
        caller: &Caller,
        op: &Op<'_>,
        until: Instant,
    ) -> Result<Outcome, Refusal> {
        // A session can be evicted when the session table is full, but rarely twice in a row.
        for _ in 0..SESSIONS_TRIED {
            let shared = self.session_pool.of(caller.owner());
            let opened = shared.id.get_or_try_init(|| self.open_session(caller, until)).await;
            let session = *opened?;
            let number = timeout_at(until, shared.number()).await.map_err(|_| Refusal::BUSY)?;
            let Number { seq, acked_below, .. } = number;
            let command = Command::Write { session, seq, acked_below, op: op.clone() };
            match self.write_with_retry(caller, encode(&command), until).await? {
                Some(outcome) => return Ok(outcome),
                None => self.session_pool.forget(caller.owner(), &shared),
            }
        }
        Err(Refusal::BUSY)
    }

    /// Resends a command until its outcome is known. Returns `None` if its session had expired.
    async fn write_with_retry(
        &self,
        caller: &Caller,
        command: Bytes,
        until: Instant,
    ) -> Result<Option<Outcome>, Refusal> {
        let mut may_be_applied = false;
        let mut backoff = Backoff::default();
        loop {
            let response = timeout_at(until, self.write(caller, command.clone(), true)).await;
            let refusal = match response.unwrap_or(Response::Refused(Refusal::Unknown)) {
                Response::Applied(Outcome::SessionUnknown) if !may_be_applied => return Ok(None),
                Response::Applied(Outcome::SessionUnknown | Outcome::SequenceStale) => {
                    return Err(Refusal::Unknown);
                }
                Response::Applied(Outcome::SessionFull) => Refusal::BUSY,
                Response::Applied(outcome) => return Ok(Some(outcome)),
                Response::Refused(refusal) => refusal,
                _ => Refusal::Unknown,
            };
            may_be_applied |= refusal == Refusal::Unknown;
            if !is_transient(&refusal) || !backoff.wait(until).await {
                return Err(if may_be_applied { Refusal::Unknown } else { refusal });
            }
        }
    }

    async fn open_session(&self, caller: &Caller, until: Instant) -> Result<SessionId, Refusal> {
        match self.write_with_retry(caller, encode(&Command::OpenSession), until).await {
            Ok(Some(Outcome::SessionOpened(id))) => Ok(id),
            // Safe to retry, because the operation itself has not been sent.
            Ok(_) | Err(Refusal::Unknown) => Err(Refusal::NotLeader { leader: None }),
            Err(refusal) => Err(refusal),
        }
    }
}

fn encode(command: &Command<'_>) -> Bytes {
    let mut bytes = Vec::new();
    proto::encode(command, &mut bytes);
    bytes.into()
}

/// Maximum number of sessions that one write tries.
const SESSIONS_TRIED: usize = 3;

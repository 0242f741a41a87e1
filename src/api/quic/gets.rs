//! Batches the gets that arrive together, so that they share one read view.

use super::rows;
use crate::node::ReadView;
use crate::proto;
use crate::proto::client::{Get, Refusal, Reply};
use crate::proto::frame::{FrameKind, encode_frame};
use crate::proto::limits::LARGE_BYTES;
use crate::quic::MeterGuard;
use crate::server::Account;

/// A batch of gets that share a read view.
#[derive(Default)]
pub(super) struct Gets {
    /// The concatenated keys. They are copied, so that the batch does not keep a network buffer
    /// alive.
    keys: Vec<u8>,
    asked: Vec<Asked>,
    /// The number of gets that have been replied to.
    answered: usize,
    /// The batch's memory charge against the principal, released on drop.
    weight: Option<MeterGuard>,
}

struct Asked {
    request_id: u64,
    key_end: usize,
    revision: Option<u64>,
}

impl Gets {
    pub(super) fn add(&mut self, request_id: u64, get: &Get<'_>) {
        self.keys.extend_from_slice(get.key);
        let (key_end, revision) = (self.keys.len(), get.revision);
        self.asked.push(Asked { request_id, key_end, revision });
    }

    /// Charges the batch's memory to the account until the batch is dropped.
    pub(super) fn count_for(&mut self, account: &Account) {
        let bytes = self.keys.len() + self.asked.len() * size_of::<Asked>();
        self.weight = Some(account.deferred.track(bytes));
    }

    /// The ID of the batch: the request ID of its first get.
    pub(super) fn name(&self) -> Option<u64> {
        self.asked.first().map(|first| first.request_id)
    }

    /// The number of gets that have not been replied to.
    pub(super) fn left(&self) -> usize {
        self.asked.len() - self.answered
    }

    pub(super) fn refuse(&mut self, refusal: &Refusal, buffer: &mut Vec<u8>) {
        for asked in &self.asked[self.answered..] {
            reply(buffer, asked.request_id, &Reply::Refused(refusal.clone()));
        }
        self.answered = self.asked.len();
    }

    /// Reads values in order until the replies take `capacity` bytes; the last one may exceed it.
    /// On a shared stream, a large value is replaced by [`Reply::Large`].
    pub(super) fn read(
        &mut self,
        ticket: &ReadView,
        is_shared: bool,
        room: usize,
        buffer: &mut Vec<u8>,
    ) {
        let full = buffer.len() + room;
        let mut begin = self.key_begin(self.answered);
        while buffer.len() < full
            && let Some(asked) = self.asked.get(self.answered)
        {
            let found = ticket
                .at(asked.revision)
                .map(|at| ticket.reader.get(&self.keys[begin..asked.key_end], at));
            let answer = match found {
                Ok(Some(found)) if is_shared && found.value.len() > LARGE_BYTES => Reply::Large,
                Ok(Some(found)) => Reply::Value { meta: rows::meta(&found), value: found.value },
                Ok(None) => Reply::NotFound,
                Err(refusal) => Reply::Refused(refusal),
            };
            reply(buffer, asked.request_id, &answer);
            begin = asked.key_end;
            self.answered += 1;
        }
    }

    /// Prefetches the memory for the reads.
    pub(super) fn warm_up(&self, ticket: &ReadView) {
        if self.left() > 1 {
            ticket.reader.warm_up((self.answered..self.asked.len()).map(|place| {
                let begin = self.key_begin(place);
                &self.keys[begin..self.asked[place].key_end]
            }));
        }
    }

    fn key_begin(&self, place: usize) -> usize {
        place.checked_sub(1).map_or(0, |before| self.asked[before].key_end)
    }
}

/// Appends the reply frame for one request.
pub(super) fn reply(buffer: &mut Vec<u8>, request_id: u64, reply: &Reply<'_>) {
    encode_frame(buffer, FrameKind::Reply, request_id, |body| proto::encode(reply, body));
}

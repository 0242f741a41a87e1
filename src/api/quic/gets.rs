//! Batches the gets that arrive together, so that they share one read view.

use super::rows;
use crate::auth::{Access, Verb};
use crate::node::ReadView;
use crate::proto;
use crate::proto::client::{Get, Refusal, Reply};
use crate::proto::frame::{FrameKind, encode_frame};
use crate::proto::limits::{LARGE_BYTES, SMALL_BYTES};
use crate::proto::usage::Load;
use crate::quic::MeterGuard;
use crate::server::{Account, Caller, PrefixSampler};
use crate::store::{LoadedValues, ReadAhead};

/// A batch of gets that share a read view.
#[derive(Default)]
pub(super) struct Gets {
    /// The concatenated keys. They are copied, so that the batch does not keep a network buffer
    /// alive.
    keys: Vec<u8>,
    requests: Vec<PendingGet>,
    /// The number of gets that have been replied to.
    replied: usize,
    /// The file reads for which the next get is waiting.
    pub(super) file_reads: Option<ReadAhead>,
    /// Counts the batch's memory against the client's memory limit until dropped.
    memory_charge: Option<MeterGuard>,
}

/// The client and the stream that receive the replies, and the sampler that records their sizes.
pub(super) struct Recipient<'a> {
    pub(super) caller: &'a Caller,
    pub(super) is_shared: bool,
    /// Collects the gets whose values belong on the connection's bulk stream, if it has one.
    pub(super) bulk: Option<&'a mut Gets>,
    pub(super) prefixes: &'a PrefixSampler,
}

struct PendingGet {
    request_id: u64,
    key_end: usize,
    revision: Option<u64>,
}

impl Gets {
    pub(super) fn add(&mut self, request_id: u64, get: &Get<'_>) {
        self.push(request_id, get.key, get.revision);
    }

    fn push(&mut self, request_id: u64, key: &[u8], revision: Option<u64>) {
        self.keys.extend_from_slice(key);
        self.requests.push(PendingGet { request_id, key_end: self.keys.len(), revision });
    }

    /// Counts the batch's memory against the client's memory limit until the batch is dropped.
    pub(super) fn charge(&mut self, account: &Account) {
        let bytes = self.keys.len() + self.requests.len() * size_of::<PendingGet>();
        self.memory_charge = Some(account.deferred.track(bytes));
    }

    /// The ID of the batch: the request ID of its first get.
    pub(super) fn id(&self) -> Option<u64> {
        self.requests.first().map(|first| first.request_id)
    }

    /// The number of gets that have not been replied to.
    pub(super) fn remaining(&self) -> usize {
        self.requests.len() - self.replied
    }

    pub(super) fn reject(&mut self, refusal: &Refusal, buffer: &mut Vec<u8>) {
        for request in &self.requests[self.replied..] {
            reply(buffer, request.request_id, &Reply::Refused(refusal.clone()));
        }
        self.replied = self.requests.len();
    }

    /// Encodes replies to the gets, in order, until they reach `capacity` bytes. On a stream that
    /// many requests share, a large value is replaced by [`Reply::Large`]. Stops and sets
    /// `file_reads` instead of waiting for the disk.
    pub(super) fn read(
        &mut self,
        view: &ReadView,
        loaded: &LoadedValues,
        recipient: Recipient<'_>,
        capacity: usize,
        buffer: &mut Vec<u8>,
    ) {
        let Recipient { caller, is_shared, mut bulk, prefixes } = recipient;
        let full = buffer.len() + capacity;
        let mut start = self.key_start(self.replied);
        let is_restricted = caller.is_restricted_at(view);
        while buffer.len() < full
            && let Some(request) = self.requests.get(self.replied)
        {
            let key = &self.keys[start..request.key_end];
            let authorized =
                is_restricted.then(|| caller.authorize_at(view, &[Access::key(Verb::Read, key)]));
            let found = match authorized {
                Some(Err(refusal)) => Err(refusal),
                _ => view.at(request.revision).map(|at| view.reader.get(key, at)),
            };
            let value;
            let response = match found {
                Ok(Some(found)) if is_shared && found.value.len() > LARGE_BYTES => Reply::Large,
                Ok(Some(found))
                    if found.value.len() > SMALL_BYTES
                        && let Some(bulk) = &mut bulk =>
                {
                    bulk.push(request.request_id, key, request.revision);
                    start = request.key_end;
                    self.replied += 1;
                    continue;
                }
                Ok(Some(found)) => {
                    value = match loaded.try_read(found.value) {
                        Some(value) => value,
                        None => return self.plan_file_reads(view),
                    };
                    match &value {
                        Ok(value) => Reply::Value { meta: rows::meta(&found), value },
                        Err(error) => Reply::Refused((*error).into()),
                    }
                }
                Ok(None) => Reply::NotFound,
                Err(refusal) => Reply::Refused(refusal),
            };
            let before = buffer.len();
            reply(buffer, request.request_id, &response);
            prefixes.record(key, Load::response(buffer.len() - before));
            start = request.key_end;
            self.replied += 1;
        }
    }

    fn plan_file_reads(&mut self, view: &ReadView) {
        let (mut values, mut bytes) = (Vec::new(), 0);
        let mut next = self.replied;
        while bytes < READ_AHEAD_BYTES
            && let Some(request) = self.requests.get(next)
        {
            let key = &self.keys[self.key_start(next)..request.key_end];
            let found = view.at(request.revision).ok().and_then(|at| view.reader.get(key, at));
            values.extend(found.map(|found| found.value).inspect(|value| bytes += value.len()));
            next += 1;
        }
        self.file_reads = Some(ReadAhead::plan(values.into_iter()));
    }

    /// Prefetches into the CPU cache the store memory that the remaining gets will read.
    pub(super) fn warm_up(&self, view: &ReadView) {
        if self.remaining() > 1 {
            view.reader.warm_up((self.replied..self.requests.len()).map(|index| {
                let start = self.key_start(index);
                &self.keys[start..self.requests[index].key_end]
            }));
        }
    }

    fn key_start(&self, index: usize) -> usize {
        index.checked_sub(1).map_or(0, |before| self.requests[before].key_end)
    }
}

/// Appends the reply frame for one request.
pub(super) fn reply(buffer: &mut Vec<u8>, request_id: u64, reply: &Reply<'_>) {
    encode_frame(buffer, FrameKind::Reply, request_id, |body| proto::encode(reply, body));
}

/// The size of the values that are read ahead together.
const READ_AHEAD_BYTES: usize = 1 << 20;

//! Queues input for the node's event loop. The lock is held only briefly, never across an await.
//!
//! Each kind of input is bounded. At the limit, peers get backpressure and clients get `Busy`.
//! After [`Inbox::close`], no request is left waiting for a response.

use std::sync::atomic::{AtomicU64, Ordering};

use tokio::sync::Notify;

use crate::lock::Mutex;
use crate::node::run::clock_ns;
use crate::node::{Input, Request, RequestBody};
use crate::proto::client::Refusal;
use crate::proto::peer::StateHash;
use crate::raft::{Message, NodeId};
use crate::wal::Batch;

/// The input queue of the event loop.
pub(crate) struct Inbox {
    /// The queued input; `None` once the inbox is closed.
    queued: Mutex<Option<Queued>>,
    /// Notified when there is new input.
    pub(crate) notifier: Notify,
    /// Notified when the event loop has drained the queued input.
    drained: Notify,
    /// Number of requests rejected because the queue was full.
    busy: AtomicU64,
}

#[derive(Default)]
struct Queued {
    input: Input,
    /// Requests withheld from the event loop, to be batched with others that are about to arrive.
    gathered: Vec<Request>,
    gathered_bytes: usize,
    /// Arrival time of the oldest request in `gathered`.
    gathered_ns: u64,
    /// Whether a few gathered writes wait even after a flush; see [`Inbox::hold_writes`].
    holds_writes: bool,
    /// Maximum total size of queued requests, except for one larger batch. Further ones get `Busy`.
    bytes_max: usize,
    /// The response to linearizable reads while the node cannot serve them.
    read_refusal: Option<Refusal>,
}

impl Queued {
    /// Moves the requests that were withheld for batching into the event loop's input.
    fn admit(&mut self) {
        let Input { requests, request_bytes, arrived_ns, .. } = &mut self.input;
        if requests.is_empty() || self.gathered_ns < *arrived_ns {
            *arrived_ns = self.gathered_ns;
        }
        requests.append(&mut self.gathered);
        *request_bytes += std::mem::take(&mut self.gathered_bytes);
    }

    /// Whether the gathered requests wait for a round of replication.
    fn is_held(&self) -> bool {
        let is_write = |request: &Request| {
            matches!(request.body, RequestBody::Write { .. } | RequestBody::WriteAnywhere { .. })
        };
        self.holds_writes
            && self.gathered.len() < HELD_WRITES_MAX
            && self.gathered.iter().all(is_write)
    }

    /// Whether adding this many requests and bytes would exceed the limits.
    fn is_full(&self, requests: usize, bytes: usize) -> bool {
        let queued = self.input.requests.len() + self.gathered.len();
        let queued_bytes = self.input.request_bytes + self.gathered_bytes;
        queued + requests > REQUESTS_MAX || queued > 0 && queued_bytes + bytes > self.bytes_max
    }
}

impl Inbox {
    pub(crate) fn new(bytes_max: usize) -> Inbox {
        Inbox {
            queued: Mutex::new(Some(Queued { bytes_max, ..Queued::default() })),
            notifier: Notify::new(),
            drained: Notify::new(),
            busy: AtomicU64::new(0),
        }
    }

    /// Moves all queued input into `input`, which may hold only ticks and the leadership transfer
    /// flag. If it holds a tick, the requests withheld for batching are moved too.
    pub(crate) fn take(&self, input: &mut Input) {
        // Take these fields before the swap, or the event loop would receive them twice.
        let ticks = std::mem::take(&mut input.ticks);
        let transfer = std::mem::take(&mut input.transfer);
        if let Some(queued) = &mut *self.queued.lock() {
            if ticks > 0 && !queued.gathered.is_empty() {
                queued.admit();
            }
            std::mem::swap(&mut queued.input, input);
        }
        input.ticks += ticks;
        input.transfer |= transfer;
        self.drained.notify_waiters();
    }

    /// Rejects all queued and future requests once the event loop has stopped. A task left waiting
    /// would keep the node's ports open and prevent a restart.
    pub(crate) fn close(&self) {
        let rest = self.queued.lock().take();
        self.drained.notify_waiters();
        if let Some(mut rest) = rest {
            rest.admit();
            refuse(&mut rest.input.requests, &Refusal::NotLeader { leader: None });
        }
    }

    /// Sets or clears the response with which new linearizable reads are rejected.
    pub(crate) fn refuse_reads(&self, refusal: Option<Refusal>) {
        if let Some(queued) = &mut *self.queued.lock() {
            queued.read_refusal = refusal;
        }
    }

    /// Modifies the queued input and wakes the event loop.
    pub(crate) fn update(&self, change: impl FnOnce(&mut Input)) {
        if let Some(queued) = &mut *self.queued.lock() {
            change(&mut queued.input);
        }
        self.notifier.notify_one();
    }

    /// Queues a peer's messages. Waits while the queue is full, which applies backpressure.
    pub(crate) async fn receive(&self, messages: &mut Vec<(Message, Option<Batch>)>) {
        loop {
            let drained = self.drained.notified();
            let queued = self.queued.lock().as_ref().map_or(0, |it| it.input.messages.len());
            if queued < PEER_MESSAGES_MAX {
                break;
            }
            drained.await;
        }
        self.update(|input| input.messages.append(messages));
    }

    /// Queues a peer's state hash, dropping the oldest one if the queue is full.
    pub(crate) fn push_state_hash(&self, from: NodeId, hash: StateHash) {
        let mut queued = self.queued.lock();
        let Some(Queued { input, .. }) = &mut *queued else { return };
        if input.state_hashes.len() >= STATE_HASHES_MAX {
            input.state_hashes.remove(0);
        }
        input.state_hashes.push((from, hash));
    }

    /// Queues a batch of requests with a total size of `bytes`, or rejects the whole batch.
    pub(crate) fn request(&self, requests: &mut Vec<Request>, bytes: usize) {
        let is_added = self.add(requests, bytes, |queued, requests| {
            if queued.input.requests.is_empty() {
                queued.input.arrived_ns = clock_ns();
            }
            queued.input.request_bytes += bytes;
            queued.input.requests.append(requests);
        });
        if is_added.is_some() {
            self.notifier.notify_one();
        }
    }

    /// Like [`Inbox::request`], but does not wake the event loop until [`Inbox::flush`]. Returns
    /// true for the caller that is responsible for flushing the batch.
    pub(crate) fn gather(&self, requests: &mut Vec<Request>, bytes: usize) -> bool {
        let is_first = self.add(requests, bytes, |queued, requests| {
            if queued.gathered.is_empty() {
                queued.gathered_ns = clock_ns();
            }
            let lacks_flusher = queued.gathered.is_empty() || queued.is_held();
            queued.gathered_bytes += bytes;
            queued.gathered.append(requests);
            lacks_flusher && !queued.is_held()
        });
        is_first.unwrap_or(false)
    }

    /// Passes any requests that were withheld for batching to the event loop, and wakes it.
    pub(crate) fn flush(&self) {
        let mut guard = self.queued.lock();
        if let Some(queued) = &mut *guard
            && !queued.gathered.is_empty()
            && !queued.is_held()
        {
            queued.admit();
            // The event loop's thread may preempt this one, and takes the lock first.
            drop(guard);
            self.notifier.notify_one();
        }
    }

    /// Calls `decide` with the number of gathered requests. If it returns true, a few gathered
    /// writes wait for the next call or tick. Reads never wait.
    pub(crate) fn hold_writes(&self, decide: impl FnOnce(usize) -> bool) {
        let Some(queued) = &mut *self.queued.lock() else { return };
        let holds = decide(queued.gathered.len());
        let was_holding = std::mem::replace(&mut queued.holds_writes, holds);
        if was_holding && !holds && !queued.gathered.is_empty() {
            queued.admit();
            self.notifier.notify_one();
        }
    }

    /// Queues a non-empty batch by calling `add`, or rejects all of it if it does not fit.
    fn add<R>(
        &self,
        requests: &mut Vec<Request>,
        bytes: usize,
        add: impl FnOnce(&mut Queued, &mut Vec<Request>) -> R,
    ) -> Option<R> {
        if requests.is_empty() {
            return None;
        }
        let mut guard = self.queued.lock();
        if let Some(refusal) = guard.as_ref().and_then(|queued| queued.read_refusal.clone()) {
            drop(guard);
            let is_read = |request: &mut Request| matches!(request.body, RequestBody::Read);
            refuse(&mut requests.extract_if(.., is_read).collect(), &refusal);
            if requests.is_empty() {
                return None;
            }
            guard = self.queued.lock();
        }

        let refusal = match &mut *guard {
            Some(queued) if !queued.is_full(requests.len(), bytes) => {
                return Some(add(queued, requests));
            }
            Some(_) => Refusal::BUSY,
            None => Refusal::NotLeader { leader: None },
        };
        drop(guard);
        if refusal == Refusal::BUSY {
            self.busy.fetch_add(requests.len() as u64, Ordering::Relaxed);
        }
        refuse(requests, &refusal);
        None
    }

    /// Number of requests rejected because the queue was full.
    pub(crate) fn busy(&self) -> u64 {
        self.busy.load(Ordering::Relaxed)
    }
}

fn refuse(requests: &mut Vec<Request>, refusal: &Refusal) {
    requests.drain(..).for_each(|request| request.responder.refuse(refusal.clone()));
}

/// Maximum queued peer messages. Above this, peer streams are not read.
const PEER_MESSAGES_MAX: usize = 4096;
/// Maximum queued state hashes. Each node sends one per second.
const STATE_HASHES_MAX: usize = 1024;
/// A batch of this many writes is worth its own round of replication.
const HELD_WRITES_MAX: usize = 32;
/// Maximum queued requests. Further ones get `Busy`.
const REQUESTS_MAX: usize = 65_536;

#[cfg(test)]
mod tests {
    use super::*;
    use crate::node::{ClientIdentity, Responder, Response};
    use crate::proto::command::Principal;
    use crate::raft::{Body, DataId, Term};

    #[test]
    fn a_tick_and_a_transfer_arrive_once() {
        let inbox = Inbox::new(1000);
        let mut input = Input { ticks: 1, transfer: true, ..Input::default() };
        inbox.take(&mut input);
        assert!(input.ticks == 1 && input.transfer);
        // Simulate the event loop consuming its input.
        (input.ticks, input.transfer) = (0, false);
        for turn in 0..3 {
            inbox.take(&mut input);
            assert!(input.ticks == 0 && !input.transfer, "turn {turn}: {} ticks", input.ticks);
        }
    }

    #[test]
    fn requests_beyond_the_limit_are_rejected_and_not_queued() {
        let inbox = Inbox::new(1000);
        let submit = |bytes| {
            let (responder, mut response) = Responder::oneshot();
            inbox.request(&mut vec![Request { responder, body: RequestBody::Read }], bytes);
            response.try_recv()
        };
        assert!(submit(2000).is_err(), "one request may exceed the limit");
        assert!(matches!(submit(2), Ok(Response::Refused(Refusal::Busy { .. }))));
        let mut input = Input::default();
        inbox.take(&mut input);
        assert_eq!((input.requests.len(), inbox.busy()), (1, 1));
    }

    #[test]
    fn held_writes_are_released_by_the_driver_a_read_a_full_batch_or_a_tick() {
        let inbox = Inbox::new(1000);
        let submit = |body| {
            let responder = Responder::oneshot().0;
            if inbox.gather(&mut vec![Request { responder, body }], 1) {
                inbox.flush();
            }
        };
        let write = || {
            let client = ClientIdentity::unrestricted(Principal(1));
            submit(RequestBody::Write { client, command: bytes::Bytes::new() });
        };
        let taken = |ticks| {
            let mut input = Input { ticks, ..Input::default() };
            inbox.take(&mut input);
            input.requests.len()
        };
        inbox.hold_writes(|_| true);
        write();
        assert_eq!((taken(0), taken(1)), (0, 1));
        write();
        submit(RequestBody::Read);
        assert_eq!(taken(0), 2);
        (0..=HELD_WRITES_MAX).for_each(|_| write());
        assert_eq!(taken(0), HELD_WRITES_MAX);
        inbox.hold_writes(|_| false);
        assert_eq!(taken(0), 1);
    }

    #[tokio::test]
    async fn closing_releases_all_waiters() {
        let inbox = Inbox::new(1000);
        let submit = || {
            let (responder, response) = Responder::oneshot();
            inbox.request(&mut vec![Request { responder, body: RequestBody::Read }], 1);
            response
        };
        let message = || Message {
            from: NodeId(2),
            data: DataId(2),
            to: NodeId(1),
            term: Term(1),
            body: Body::TimeoutNow,
        };
        let many = || (0..PEER_MESSAGES_MAX).map(|_| (message(), None)).collect();
        inbox.receive(&mut many()).await;
        let before = submit();
        let mut more = many();
        let mut later = many();
        let held_back = inbox.receive(&mut more);
        let mut held_back = std::pin::pin!(held_back);
        tokio::select! {
            biased;
            () = &mut held_back => panic!("the queue should be full"),
            () = std::future::ready(()) => {}
        }
        inbox.close();
        held_back.await;
        inbox.receive(&mut later).await;
        for response in [before, submit()] {
            let Ok(Response::Refused(Refusal::NotLeader { leader: None })) = response.await else {
                panic!("an unprocessed request must be retryable on any node")
            };
        }
    }
}

//! The node's responses to requests, independent of any client protocol.
//!
//! Each request owns a [`Responder`], which is consumed by responding. A frontend with many
//! requests collects their responses in a [`Mailbox`], and is woken once per batch.
//!
//! Every request gets exactly one response. Dropping a responder reports an unknown outcome, so the
//! resources held for the request are always released.

use std::sync::Arc;

use tokio::sync::{Notify, oneshot};

use super::archive::CommittedEntries;
use crate::lock::Mutex;
use crate::proto::client::Refusal;
use crate::proto::command::{Outcome, Revision};
use crate::proto::lease::LeaseReply;
use crate::raft::{Index, NodeId};
use crate::store::{ClusterMetadata, Export, Keys, Reader, Store};
use crate::wal::Batch;

#[derive(Debug)]
pub enum Response {
    /// The replicated outcome of a write.
    Applied(Outcome),
    /// A read may proceed with this view.
    ReadView(ReadView),
    /// The snapshot at this index contains every write that was acknowledged before it was
    /// requested.
    Snapshot(Index),
    /// A membership change for this member has completed, or a leadership transfer has started.
    Managed(NodeId),
    /// The entries that a peer requested to repair its WAL, if this node has them.
    Fetched(Option<Batch>),
    /// The keys that a peer requested to repair its snapshot, if this node has them.
    Exported(Option<Box<Export>>),
    /// Applied entries for the backup archive.
    Committed(CommittedEntries),
    /// The response to a lease query. A keep-alive gets `Applied` instead.
    Lease(LeaseReply),
    /// The keys of a lease at this revision, or `None` if the lease does not exist.
    LeaseKeys(Revision, Option<Keys>),
    /// The request was rejected.
    Refused(Refusal),
}

/// A view of the store at one revision, for any number of reads outside the node's event loop.
///
/// The event loop takes all its parts between two entries, and none of them changes afterwards.
#[derive(Clone)]
pub struct ReadView {
    pub reader: Reader,
    /// The revision of the view, which is the newest that its reads may return.
    pub at: Revision,
    /// The etcd users and roles at that revision.
    pub metadata: Arc<ClusterMetadata>,
}

impl ReadView {
    /// A view of the store's current state.
    pub fn of(store: &Store) -> ReadView {
        let metadata = Arc::clone(store.metadata());
        ReadView { reader: store.reader(), at: store.revision(), metadata }
    }

    /// Resolves the revision that a read requested; `None` means the view's own revision.
    ///
    /// # Errors
    /// [`Refusal::Invalid`] for a future revision, [`Refusal::Compacted`] for a compacted one.
    pub fn at(&self, revision: Option<u64>) -> Result<Revision, Refusal> {
        let Some(revision) = revision else { return Ok(self.at) };
        let oldest = self.reader.oldest().0;
        if revision > self.at.0 {
            let reason = format!("revision {revision} is in the future (current: {})", self.at);
            return Err(Refusal::Invalid { reason });
        }
        if revision < oldest { Err(Refusal::Compacted { oldest }) } else { Ok(Revision(revision)) }
    }
}

impl std::fmt::Debug for ReadView {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "ReadView at {}", self.at)
    }
}

/// Delivers the response to one request.
#[derive(Debug)]
pub enum Responder {
    /// One of many requests that share a mailbox.
    Shared(Slot),
    /// A request with its own one-shot channel.
    Oneshot(oneshot::Sender<Response>),
}

impl Responder {
    /// Creates a responder with its own channel, and returns the receiver.
    pub fn oneshot() -> (Responder, oneshot::Receiver<Response>) {
        let (sender, receiver) = oneshot::channel();
        (Responder::Oneshot(sender), receiver)
    }

    pub fn respond(self, response: Response) {
        match self {
            Responder::Shared(slot) => slot.respond(response),
            // Ignore the error: the requester may have gone away.
            Responder::Oneshot(sender) => drop(sender.send(response)),
        }
    }

    pub fn refuse(self, refusal: Refusal) {
        self.respond(Response::Refused(refusal));
    }
}

/// Responses that reveal the store's new state. A client that has one may read from any thread, so
/// they are sent only after that state has been published.
#[derive(Default)]
pub struct Responses(Vec<(Responder, Response)>);

impl Responses {
    pub fn push(&mut self, responder: Responder, response: Response) {
        self.0.push((responder, response));
    }

    /// Sends the responses, in order.
    pub fn send(&mut self) {
        for (responder, response) in self.0.drain(..) {
            responder.respond(response);
        }
    }
}

/// A handle that delivers the response to one request into a [`Mailbox`].
#[derive(Debug)]
pub struct Slot {
    /// `None` once the response has been delivered.
    mailbox: Option<Arc<Mailbox>>,
    number: u64,
}

impl Slot {
    fn respond(mut self, response: Response) {
        if let Some(mailbox) = self.mailbox.take() {
            mailbox.put(self.number, response);
        }
    }
}

impl Drop for Slot {
    fn drop(&mut self) {
        if let Some(mailbox) = self.mailbox.take() {
            mailbox.put(self.number, Response::Refused(Refusal::Unknown));
        }
    }
}

/// Collects the responses to many requests, each tagged with its request number. Its size is
/// bounded by the owner's outstanding requests.
#[derive(Debug, Default)]
pub struct Mailbox {
    mail: Mutex<Vec<(u64, Response)>>,
    notifier: Notify,
}

impl Mailbox {
    /// Creates a responder that delivers to this mailbox under `number`.
    pub fn responder(self: &Arc<Mailbox>, number: u64) -> Responder {
        Responder::Shared(Slot { mailbox: Some(Arc::clone(self)), number })
    }

    /// Notified when the first response arrives after the last [`Mailbox::take`].
    pub fn notifier(&self) -> &Notify {
        &self.notifier
    }

    /// Moves the collected responses into `mail`, which must be empty.
    pub fn take(&self, mail: &mut Vec<(u64, Response)>) {
        std::mem::swap(&mut *self.mail.lock(), mail);
    }

    fn put(&self, number: u64, response: Response) {
        let mut mail = self.mail.lock();
        let is_first = mail.is_empty();
        mail.push((number, response));
        drop(mail);
        if is_first {
            self.notifier.notify_one();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_dropped_request_gets_a_response_and_leaks_nothing() {
        let mailbox = Arc::new(Mailbox::default());
        mailbox.responder(7).respond(Response::Managed(NodeId(1)));
        drop(mailbox.responder(8));
        let mut mail = Vec::new();
        mailbox.take(&mut mail);
        let [(7, Response::Managed(_)), (8, Response::Refused(Refusal::Unknown))] = mail[..] else {
            panic!("{mail:?}")
        };
        assert_eq!(Arc::strong_count(&mailbox), 1);
        let (responder, mut response) = Responder::oneshot();
        drop(responder);
        assert!(response.try_recv().is_err());
    }
}

//! The node's responses to requests, independent of any client protocol.
//!
//! Each request owns a [`Responder`], which is consumed by responding. A frontend with many
//! requests collects their responses in a [`Mailbox`], and is woken once per batch.
//!
//! Every request gets exactly one response. Dropping a responder reports an unknown outcome, so the
//! resources held for the request are always released.

use std::sync::Arc;

use tokio::sync::{Notify, oneshot};

use crate::lock::Mutex;
use crate::proto::client::Refusal;
use crate::proto::command::{Outcome, Revision};
use crate::proto::lease::LeaseReply;
use crate::raft::{Index, NodeId};
use crate::store::{Reader, Users};
use crate::wal::Batch;

/// The node's response to a request.
#[derive(Debug)]
pub enum Answer {
    /// The replicated outcome of a write.
    Applied(Outcome),
    /// A read may proceed with this view.
    Ticket(Ticket),
    /// The snapshot at this index contains every write that was acknowledged before it was
    /// requested.
    Snapshot(Index),
    /// A membership change for this member has completed, or a leadership transfer has started.
    Managed(NodeId),
    /// The entries that a peer requested to repair its WAL, if this node has them.
    Fetched(Option<Batch>),
    /// The response to a lease query. A keep-alive gets `Applied` instead.
    Lease(LeaseReply),
    /// The request was rejected.
    Refused(Refusal),
}

/// A view of the store at one revision, for any number of reads outside the node's event loop.
#[derive(Clone)]
pub struct Ticket {
    /// Reads the store.
    pub reader: Reader,
    /// The revision of the view, which is the newest that its reads may return.
    pub at: Revision,
    /// The etcd users and roles at that revision.
    pub users: Arc<Users>,
}

impl Ticket {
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

impl std::fmt::Debug for Ticket {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "ReadView at {}", self.at)
    }
}

/// Delivers the response to one request.
#[derive(Debug)]
pub enum Asker {
    /// One of many requests that share a mailbox.
    Shared(Slot),
    /// A request with its own one-shot channel.
    Alone(oneshot::Sender<Answer>),
}

impl Asker {
    /// Creates a responder with its own channel, and returns the receiver.
    pub fn alone() -> (Asker, oneshot::Receiver<Answer>) {
        let (sender, receiver) = oneshot::channel();
        (Asker::Alone(sender), receiver)
    }

    pub fn answer(self, answer: Answer) {
        match self {
            Asker::Shared(slot) => slot.answer(answer),
            // Ignore the error: the requester may have gone away.
            Asker::Alone(sender) => drop(sender.send(answer)),
        }
    }

    /// Rejects the request.
    pub fn refuse(self, refusal: Refusal) {
        self.answer(Answer::Refused(refusal));
    }
}

/// A pending response in a mailbox.
#[derive(Debug)]
pub struct Slot {
    /// `None` once the response has been delivered.
    mailbox: Option<Arc<Mailbox>>,
    number: u64,
}

impl Slot {
    fn answer(mut self, answer: Answer) {
        if let Some(mailbox) = self.mailbox.take() {
            mailbox.put(self.number, answer);
        }
    }
}

impl Drop for Slot {
    fn drop(&mut self) {
        if let Some(mailbox) = self.mailbox.take() {
            mailbox.put(self.number, Answer::Refused(Refusal::Unknown));
        }
    }
}

/// Collects the responses to many requests, each tagged with its request number. Its size is
/// bounded by the owner's outstanding requests.
#[derive(Debug, Default)]
pub struct Mailbox {
    mail: Mutex<Vec<(u64, Answer)>>,
    bell: Notify,
}

impl Mailbox {
    /// Creates a responder that delivers to this mailbox under `number`.
    pub fn asker(self: &Arc<Mailbox>, number: u64) -> Asker {
        Asker::Shared(Slot { mailbox: Some(Arc::clone(self)), number })
    }

    /// Notified when the first response arrives after the last [`Mailbox::take`].
    pub fn bell(&self) -> &Notify {
        &self.bell
    }

    /// Moves the collected responses into `mail`, which must be empty.
    pub fn take(&self, mail: &mut Vec<(u64, Answer)>) {
        std::mem::swap(&mut *self.mail.lock(), mail);
    }

    fn put(&self, number: u64, answer: Answer) {
        let mut mail = self.mail.lock();
        let is_first = mail.is_empty();
        mail.push((number, answer));
        drop(mail);
        if is_first {
            self.bell.notify_one();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_request_that_is_dropped_is_answered_and_leaves_nothing_behind() {
        let mailbox = Arc::new(Mailbox::default());
        mailbox.asker(7).answer(Answer::Managed(NodeId(1)));
        drop(mailbox.asker(8));
        let mut mail = Vec::new();
        mailbox.take(&mut mail);
        let [(7, Answer::Managed(_)), (8, Answer::Refused(Refusal::Unknown))] = mail[..] else {
            panic!("{mail:?}")
        };
        assert_eq!(Arc::strong_count(&mailbox), 1);
        let (asker, mut answer) = Asker::alone();
        drop(asker);
        assert!(answer.try_recv().is_err());
    }
}

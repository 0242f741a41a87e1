//! Collects a node's responses, and performs the reads that they permit.

use std::collections::BTreeMap;
use std::sync::Arc;

use quicraft::node::{self, Mailbox, ReadView, Request, RequestBody};
use quicraft::proto::client::Refusal;
use quicraft::proto::command::Outcome;
use quicraft::proto::lease::{LeaseFate, LeaseReply};

/// A response, or the value read with its read view.
#[derive(Clone, Debug, PartialEq)]
pub(crate) enum Response {
    Outcome(Outcome),
    Value(Vec<u8>),
    NotFound,
    /// The number of a lease's keys, if the lease exists.
    LeaseKeys(Option<usize>),
    Fates(Vec<LeaseFate>),
    Refused(Refusal),
    Other,
}

/// The responses of one node.
#[derive(Default)]
pub(crate) struct Responses {
    mailbox: Arc<Mailbox>,
    /// The keys of pending reads, by request number.
    keys: BTreeMap<u64, Vec<u8>>,
    pub(crate) given: BTreeMap<u64, Response>,
}

impl Responses {
    /// Builds a request whose response is collected here.
    pub(crate) fn request(&self, number: u64, body: RequestBody) -> Request {
        Request { responder: self.mailbox.responder(number), body }
    }

    /// Builds a read request for this key.
    pub(crate) fn get(&mut self, number: u64, key: &str) -> Request {
        self.keys.insert(number, key.as_bytes().to_vec());
        self.request(number, RequestBody::Read)
    }

    /// Simulates a crash: pending requests never get a response.
    pub(crate) fn disconnect(&mut self) {
        self.mailbox = Arc::default();
    }

    /// Collects the responses of a turn.
    pub(crate) fn collect(&mut self) {
        let mut mail = Vec::new();
        self.mailbox.take(&mut mail);
        for (number, response) in mail {
            let response = match response {
                node::Response::Applied(outcome) => Response::Outcome(outcome),
                node::Response::Refused(refusal) => Response::Refused(refusal),
                node::Response::ReadView(view) if self.keys.contains_key(&number) => {
                    self.read(number, &view)
                }
                node::Response::LeaseKeys(_, keys) => Response::LeaseKeys(keys.map(|it| it.len())),
                node::Response::Lease(LeaseReply::Fates(fates)) => Response::Fates(fates),
                _ => Response::Other,
            };
            let doubled = self.given.insert(number, response);
            assert_eq!(doubled, None, "request {number} got two responses");
        }
    }

    fn read(&self, number: u64, view: &ReadView) -> Response {
        match view.reader.get(&self.keys[&number], view.at) {
            Some(found) => Response::Value(found.value.to_vec()),
            None => Response::NotFound,
        }
    }
}

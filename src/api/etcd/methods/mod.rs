//! The handlers of the etcd methods. Each validates its request, calls the service, and converts
//! the result.
//!
//! `queue` is the wait queue of locks and elections, and `results` encodes the rows that reads and
//! writes return.

pub(super) mod auth;
pub(super) mod election;
pub(super) mod health;
pub(super) mod kv;
pub(super) mod lease;
pub(super) mod lock;
pub(super) mod maintenance;
pub(super) mod members;
mod queue;
pub(super) mod range_stream;
mod results;
pub(super) mod txn;
pub(super) mod watch;

// Imports that most handlers need.
use super::call::Call;
use super::errors::{self, Result};
use super::messages::etcdserverpb as pb;
use super::wire::framing::Requests;
use super::wire::responses::Responses;
use super::{keys, large_responses, long_reads};

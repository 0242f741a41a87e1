//! The handlers of the etcd methods. Each validates its request, calls the service, and converts
//! the result.
//!
//! Helper modules: `queue` is the wait queue of locks and elections, `select` converts range
//! options, `single_watch` is one watch of a stream, `wait` waits for key changes, and `lease_keys`
//! checks permissions for the keys of a lease.

pub(super) mod auth;
pub(super) mod compact;
pub(super) mod delete_range;
pub(super) mod election;
pub(super) mod hash;
pub(super) mod health;
pub(super) mod keep_alive;
pub(super) mod lease;
mod lease_keys;
pub(super) mod lock;
pub(super) mod maintenance;
pub(super) mod members;
pub(super) mod put;
mod queue;
pub(super) mod range;
pub(super) mod range_stream;
pub(super) mod roles;
mod select;
mod single_watch;
pub(super) mod snapshot;
pub(super) mod txn;
pub(super) mod users;
mod wait;
pub(super) mod watch;

// Imports that most handlers need.
use super::call::Call;
use super::errors::{self, Result};
use super::messages::etcdserverpb as pb;
use super::wire::framing::Requests;
use super::wire::responses::Responses;
use super::{keys, long_reads};

//! The requests that the workloads send to an etcd port. The field numbers are those of
//! `messages/rpc.proto`.

use crate::protobuf::{self, Message};

/// A gRPC method and its encoded argument.
pub struct Request {
    pub path: &'static str,
    pub body: Message,
}

pub const WATCH: &str = "/etcdserverpb.Watch/Watch";

pub fn status() -> Request {
    Request { path: "/etcdserverpb.Maintenance/Status", body: Message::default() }
}

pub fn put(key: &[u8], value: &[u8]) -> Request {
    Request { path: "/etcdserverpb.KV/Put", body: Message::default().bytes(1, key).bytes(2, value) }
}

/// A linearizable read of one key.
pub fn get(key: &[u8]) -> Request {
    Request { path: "/etcdserverpb.KV/Range", body: Message::default().bytes(1, key) }
}

/// A linearizable read of the keys from `from` up to `end`, which is excluded.
pub fn range(from: &[u8], end: &[u8]) -> Request {
    let Request { path, body } = get(from);
    Request { path, body: body.bytes(2, end) }
}

/// A page of at most `limit` keys of `prefix`, starting at the key `from`.
pub fn page(prefix: &str, from: &[u8], limit: u64, revision: u64) -> Request {
    let Request { path, body } = range(from, &prefix_end(prefix));
    Request { path, body: body.number(3, limit).number(4, revision) }
}

/// A transaction of unconditional puts.
pub fn put_all(puts: impl Iterator<Item = Request>) -> Request {
    let add = |txn: Message, put: Request| txn.message(2, Message::default().message(2, put.body));
    Request { path: TXN, body: puts.fold(Message::default(), add) }
}

/// The update that kube-apiserver sends: puts the key if it was last modified at `revision`, and
/// reads it otherwise.
pub fn compare_and_put(key: &[u8], revision: u64, value: &[u8]) -> Request {
    let compare = Message::default().number(2, 2).bytes(3, key).number(6, revision);
    let then = Message::default().message(2, put(key, value).body);
    let otherwise = Message::default().message(1, get(key).body);
    let body = Message::default().message(1, compare).message(2, then).message(3, otherwise);
    Request { path: TXN, body }
}

/// The result of [`compare_and_put`]: whether it succeeded, and the key's revision afterwards.
pub fn update_result(response: &[u8]) -> (bool, u64) {
    match protobuf::number(response, &[2]) {
        0 => (false, protobuf::number(response, &[3, 1, 2, 3])),
        _ => (true, revision(response)),
    }
}

pub fn compact(revision: u64) -> Request {
    Request { path: "/etcdserverpb.KV/Compact", body: Message::default().number(1, revision) }
}

/// A watch of a prefix with previous values and progress notifications, as kube-apiserver opens it.
pub fn watch(prefix: &str) -> Request {
    let create = Message::default().bytes(1, prefix.as_bytes()).bytes(2, &prefix_end(prefix));
    Request { path: WATCH, body: Message::default().message(1, create.number(4, 1).number(6, 1)) }
}

/// The revision in the header of any response.
pub fn revision(response: &[u8]) -> u64 {
    protobuf::number(response, &[1, 3])
}

/// The end of the key range of a prefix that ends with a slash.
fn prefix_end(prefix: &str) -> Vec<u8> {
    format!("{}0", prefix.trim_end_matches('/')).into_bytes()
}

const TXN: &str = "/etcdserverpb.KV/Txn";

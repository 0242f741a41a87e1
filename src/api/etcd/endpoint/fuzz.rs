//! Fuzzing entry points for the request parsing of the etcd port. The tests below feed them
//! corrupted requests.

use bytes::Buf;
use prost::Message;
use prost_reflect::DynamicMessage;

use super::{json, routes};
use crate::api::etcd::messages::etcdserverpb::TxnRequest;
use crate::api::etcd::methods::txn;
use crate::api::http2;

/// Processes the HTTP/2 frames that a client sends after its preface and its settings. Returns the
/// number of complete responses.
///
/// # Panics
/// If the server sends a malformed frame, or if its memory accounting is inconsistent.
pub fn read_http2(frames: &[u8]) -> usize {
    http2::read_frames(frames)
}

/// Converts a JSON request body for a path such as `/v3/kv/txn` to gRPC messages. Returns whether
/// the request would reach its handler.
///
/// # Panics
/// If the resulting messages cannot be decoded.
pub fn read_json(path: &str, body: &[u8]) -> bool {
    let Some(method) = routes::of_json(path).map(|index| &routes::ALL[index]) else { return false };
    let input = json::describe(method).input();
    let Ok(mut frames) = json::frames(body, &input) else { return false };
    while frames.has_remaining() {
        assert_eq!(frames.get_u8(), 0, "a gRPC frame converted from JSON must be uncompressed");
        let length = frames.get_u32() as usize;
        let message = frames.split_to(length);
        DynamicMessage::decode(input.clone(), &message[..]).expect("gateway output must decode");
        if method.name == "Txn" {
            read_txn(&message);
        }
    }
    true
}

/// Decodes and validates a `TxnRequest`, which can contain every other KV request. Returns whether
/// the transaction would reach the node.
pub fn read_txn(message: &[u8]) -> bool {
    let Ok(request) = TxnRequest::decode(message) else { return false };
    txn::flatten(&request, OPERATIONS_MAX).is_ok()
}

/// The maximum number of operations in a transaction: etcd's default.
const OPERATIONS_MAX: usize = 128;

#[cfg(test)]
mod tests {
    use proptest::collection::vec;
    use proptest::prelude::*;

    use super::*;

    const TXN: &str = r#"{
        "compare": [{"target": "MOD", "key": "YQ==", "range_end": "AA==", "modRevision": "7"}],
        "success": [{"requestPut": {"key": "YQ==", "value": "Yg==", "lease": "-3"}}, {
            "request_txn": {"success": [{"request_range": {"key": "AA==", "sort_order": 2}}]}
        }],
        "failure": [{"request_delete_range": {"key": "YQ==", "prev_kv": true}}]
    }"#;

    /// The sample transaction as gRPC frames.
    fn frames() -> bytes::Bytes {
        let method = &routes::ALL[routes::of_json("/v3/kv/txn").unwrap()];
        json::frames(TXN.as_bytes(), &json::describe(method).input()).unwrap()
    }

    /// Overwrites some bytes of a request and truncates it at `end`.
    fn corrupt(valid: &[u8], changes: &[(prop::sample::Index, u8)], end: usize) -> Vec<u8> {
        let mut bytes = valid.to_vec();
        for (index, byte) in changes {
            bytes[index.index(valid.len())] = *byte;
        }
        bytes.truncate(end);
        bytes
    }

    #[test]
    fn a_valid_request_is_parsed() {
        assert!(read_json("/v3/kv/txn", TXN.as_bytes()));
        assert!(read_txn(&frames()[5..]));
        let deep = "{\"success\":[{\"request_txn\":".repeat(5000) + "{}" + &"}]}".repeat(5000);
        assert!(!read_json("/v3/kv/txn", deep.as_bytes()), "nesting depth is limited");
    }

    proptest! {
        #[test]
        fn corrupt_requests_are_parsed_or_rejected(
            changes in vec((any::<prop::sample::Index>(), any::<u8>()), 0..6),
            end in 0..1000_usize,
        ) {
            read_json("/v3/kv/txn", &corrupt(TXN.as_bytes(), &changes, end));
            read_txn(&corrupt(&frames().split_off(5), &changes, end));
        }
    }
}

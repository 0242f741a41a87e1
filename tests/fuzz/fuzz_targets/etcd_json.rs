//! Fuzzes request bodies of the etcd JSON API. The first input byte selects the method.

#![no_main]

use libfuzzer_sys::fuzz_target;
use quicraft::api::etcd::fuzz::read_json;

const PATHS: [&str; 8] = [
    "/v3/kv/txn",
    "/v3/kv/range",
    "/v3/kv/put",
    "/v3/watch",
    "/v3/lease/grant",
    "/v3/cluster/member/add",
    "/v3/auth/role/grant",
    "/v3/election/proclaim",
];

fuzz_target!(|data: &[u8]| {
    if let [method, body @ ..] = data {
        read_json(PATHS[usize::from(*method) % PATHS.len()], body);
    }
});

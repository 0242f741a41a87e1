//! Fuzzes encoded etcd transactions, which can contain every other key-value request.

#![no_main]

use libfuzzer_sys::fuzz_target;
use quicraft::api::etcd::fuzz::read_txn;

fuzz_target!(|message: &[u8]| {
    read_txn(message);
});

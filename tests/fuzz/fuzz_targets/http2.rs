//! Fuzzes the HTTP/2 frames of the etcd port, and the HPACK header blocks in them.

#![no_main]

use libfuzzer_sys::fuzz_target;
use quicraft::api::etcd::fuzz::read_http2;

fuzz_target!(|frames: &[u8]| {
    read_http2(frames);
});

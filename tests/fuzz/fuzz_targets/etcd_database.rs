//! Fuzzes the reader of etcd's database.

#![no_main]

#[allow(dead_code)]
#[path = "../etcd_files.rs"]
mod etcd_files;

libfuzzer_sys::fuzz_target!(|input: &[u8]| etcd_files::fuzz_database(input));

//! The generated messages of the etcd API, which the library does not export.

#![allow(dead_code, unreachable_pub, clippy::enum_variant_names, reason = "generated code")]

#[path = "../../../src/api/etcd/messages/authpb.rs"]
mod authpb;
#[path = "../../../src/api/etcd/messages/etcdserverpb.rs"]
mod etcdserverpb;
#[path = "../../../src/api/etcd/messages/mvccpb.rs"]
mod mvccpb;

pub(crate) use etcdserverpb::*;
pub(crate) use mvccpb::KeyValue;

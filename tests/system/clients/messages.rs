//! The messages of the etcd API.

pub(crate) use quicraft::api::etcd::messages::etcdserverpb::*;
pub(crate) use quicraft::api::etcd::messages::mvccpb::KeyValue;

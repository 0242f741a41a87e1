//! Migration from etcd, and back to it.

mod live;
mod rollout;
mod takeover;
mod to_etcd;

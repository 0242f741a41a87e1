//! The fixtures that run the `quicraft` binary. `cargo test-storage` does not build them.

pub mod audit;
pub mod backups;
pub mod bootstrap;
mod builder;
mod clients;
mod cluster;
pub mod dialer;
pub mod documents;
pub mod drop_in;
pub mod etcd_flags;
pub mod etcd_server;
pub mod floods;
pub mod isolated_init;
pub mod joiner;
pub mod machines;
pub mod mapped_wal;
pub mod mounts;
mod namespaces;
mod old_level;
pub mod partition;
pub mod peer_hello;
pub mod preload;
pub mod random_requests;
pub mod short_lived;
pub mod states;
pub mod storage;
pub mod supervisor;
mod terminal;
pub mod to_etcd;
pub mod workload;

pub use bootstrap::Bootstrap;
pub use builder::{ClusterBuilder, create_certs};
pub use cluster::Cluster;

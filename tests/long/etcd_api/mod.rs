//! The etcd API: access control, misbehaving clients and restarts.

mod audit;
mod chains;
mod client_memory;
mod confinement;
mod connections;
mod descriptors;
mod external;
mod faults;
mod large;
mod memory;
mod metrics;
mod move_leader;
mod outage;
mod pauses;
mod permissions;
mod restart;
mod stale;
mod usage;
mod watch_lifetime;

//! Native clients: sessions, leases, locks and watches.

mod address_reuse;
mod configuration;
mod directory;
mod examples;
mod folders;
mod forwarding;
mod held_leases;
mod implicit_leases;
mod jobs;
mod lease_keys;
mod lease_reads;
mod leases;
mod lock_commands;
mod lock_queues;
mod paging;
mod replaced_clusters;
mod sessions;
pub(crate) mod watch;
mod watch_streams;

//! A deterministic model of the transport. See internals/testing.md.
//!
//! The real endpoints, links, listeners, forwarders, congestion control, tunnels and path selection
//! run over a simulated `network`, in simulated time. `scenarios` has one test per rule, `seeds`
//! combines random conditions, and `properties` has what both check.

mod client_streams;
mod cluster;
mod credentials;
mod member;
mod network;
mod observations;
mod properties;
mod scenarios;
mod seeds;

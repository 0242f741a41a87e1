//! The transport: closed ports, slow links, floods, malformed frames and protocol versions.

mod early_elections;
mod floods;
mod high_latency;
pub(crate) mod malformed_frames;
mod protocol_versions;
mod relayed_modes;
mod reverse_links;
mod slow_clients;
mod tcp_fallback;

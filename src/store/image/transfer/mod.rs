//! Transfers a snapshot between nodes, as one stream with the shared files inlined.

pub(crate) mod incoming;
pub(crate) mod outgoing;
mod redaction;

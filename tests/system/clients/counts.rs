//! How often the checks that depend on timing were performed.

use std::fmt;

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Port {
    Etcd,
    Native,
}

impl fmt::Display for Port {
    fn fmt(&self, f: &mut fmt::Formatter) -> fmt::Result {
        f.write_str(match self {
            Port::Etcd => "the etcd port",
            Port::Native => "the native port",
        })
    }
}

/// The checks on one port.
#[derive(Clone, Copy, Default)]
pub(crate) struct Counts {
    /// The watches that started behind, and reported all changes.
    pub(crate) caught_up: usize,
    /// The watches that started behind, and were canceled for a compaction.
    pub(crate) compacted: usize,
    /// The readers that were still denied when their member had a forbidden value.
    pub(crate) revoked: usize,
    /// The responses of members that had not applied an acknowledged denial yet.
    pub(crate) stale: usize,
}

impl fmt::Display for Counts {
    fn fmt(&self, f: &mut fmt::Formatter) -> fmt::Result {
        let Counts { caught_up, compacted, revoked, stale } = self;
        write!(
            f,
            "{caught_up} late watches caught up, {compacted} were compacted; \
             {revoked} readers were revoked, after {stale} stale responses"
        )
    }
}

//! The replicated state of a live migration, which `migrate` changes.

use std::sync::Arc;

use serde::{Deserialize, Serialize};
use serde_bytes::ByteBuf;

use crate::proto::migration::{Phase, Runner};

/// The replicated state of a migration into this cluster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Migration {
    /// The etcd cluster ID of the source.
    pub source: u64,
    pub phase: Phase,
    /// The source's auth revision when its users were copied; 0 if they have not been.
    pub auth_revision: u64,
    pub runner: Runner,
    /// The parts of an incomplete batch. Copies of this state share them.
    pub(super) staged: Vec<Arc<ByteBuf>>,
}

impl Migration {
    pub fn is_in_progress(&self) -> bool {
        !matches!(self.phase, Phase::Finished { .. })
    }

    pub(crate) fn staged_bytes(&self) -> u64 {
        self.staged.iter().map(|part| part.len() as u64).sum()
    }
}

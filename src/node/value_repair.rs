//! Decides how the values of corrupt files are replaced, while the node serves all other keys.
//!
//! The peers may have compacted a value that this node needs in order to apply an entry. The node
//! then fetches a snapshot that includes the entry, and restarts to load it.

use std::collections::VecDeque;

use super::Node;
use crate::raft::Index;
use crate::store::{CorruptExtents, LostValue, Reader};

/// One attempt to replace all lost values. Its driver performs each step before it takes the next.
pub struct ValueRepairPass {
    groups: std::vec::IntoIter<CorruptExtents>,
    group: Option<Group>,
    peers: usize,
    is_alone: bool,
    /// The entry that was waiting for a lost value when the pass started.
    blocked: Option<Index>,
    has_fetched: bool,
    /// The number of values that no peer has supplied, in the previous pass and in this one.
    unavailable_before: u64,
    unavailable: u64,
    examples: Vec<LostValue>,
}

/// The values that are in memory together until a snapshot has saved them.
struct Group {
    count: usize,
    lost: Vec<LostValue>,
    fetches: VecDeque<ValueRepairStep>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ValueRepairStep {
    /// Request [`ValueRepairPass::lost`] from the store of the peer with this number.
    FetchByKey(usize),
    /// Request them from identical files of that peer.
    FetchByPosition(usize),
    /// Report the snapshot as corrupt, and wait for its replacement. Abandon the pass if that
    /// fails, because further values would accumulate in memory.
    Save,
}

/// What remains to be done after the last step.
pub struct ValueRepairOutcome {
    pub unavailable: u64,
    pub has_fetched: bool,
    /// Whether to report the snapshot as corrupt, so that a sole voter searches its WAL.
    pub needs_rewrite: bool,
    /// The entry that a peer's snapshot must include, because it cannot be applied here.
    pub needs_snapshot: Option<Index>,
}

impl ValueRepairPass {
    /// Starts a pass if the store has found a corrupt file.
    pub fn start(node: &Node, peers: usize, unavailable_before: u64) -> Option<ValueRepairPass> {
        let groups = node.reader().corrupt_extents(node.settings.store_bytes_max / GROUP_DIVISOR);
        (!groups.is_empty()).then(|| ValueRepairPass {
            groups: groups.into_iter(),
            group: None,
            peers,
            is_alone: node.raft.membership().members().len() == 1,
            blocked: node.blocked_entry(),
            has_fetched: false,
            unavailable_before,
            unavailable: 0,
            examples: Vec::new(),
        })
    }

    pub fn lost(&self) -> &[LostValue] {
        self.group.as_ref().map_or(&[], |group| &group.lost)
    }

    /// The next step, if any. This may visit all keys of the current `reader`.
    pub fn next_step(&mut self, reader: &Reader) -> Option<ValueRepairStep> {
        loop {
            let mut group = self.group.take().or_else(|| self.next_group(reader))?;
            group.lost.retain(|value| !value.is_supplied());
            if let Some(step) = group.fetches.pop_front().filter(|_| !group.lost.is_empty()) {
                self.group = Some(group);
                return Some(step);
            }
            let Group { count, lost, .. } = group;
            let fetched = count - lost.len();
            self.unavailable += lost.len() as u64;
            self.examples.extend(lost.into_iter().take(LOGGED_KEYS_MAX - self.examples.len()));
            if fetched > 0 {
                self.has_fetched = true;
                tracing::warn!("replaced {fetched} unreadable values with copies from other nodes");
            }
            if fetched > 0 || count == 0 {
                return Some(ValueRepairStep::Save);
            }
        }
    }

    fn next_group(&mut self, reader: &Reader) -> Option<Group> {
        let lost = Vec::from_iter(reader.lost_values_in(&self.groups.next()?));
        let both = |it| [ValueRepairStep::FetchByKey(it), ValueRepairStep::FetchByPosition(it)];
        Some(Group { count: lost.len(), lost, fetches: (0..self.peers).flat_map(both).collect() })
    }

    pub fn finish(self) -> ValueRepairOutcome {
        let ValueRepairPass { unavailable, has_fetched, .. } = self;
        if unavailable != self.unavailable_before {
            for LostValue { want, revision, .. } in &self.examples {
                // Not a warning, because clients that may not read keys can see warnings.
                tracing::info!(key = %want.from.escape_ascii(), revision, "a value is unreadable");
            }
        }
        ValueRepairOutcome {
            unavailable,
            has_fetched,
            needs_rewrite: self.is_alone && unavailable > self.unavailable_before,
            needs_snapshot: self.blocked.filter(|_| !has_fetched && unavailable > 0),
        }
    }
}

/// The extents that are repaired together take at most 1/16 of the store's memory.
const GROUP_DIVISOR: u64 = 16;
const LOGGED_KEYS_MAX: usize = 20;

//! Checks the replicated clock in the Raft log: while there are writes it must advance at the true
//! rate, whatever the nodes' wall clocks show.

use std::collections::BTreeMap;

use quicraft::node::Node;
use quicraft::proto::command::{Command, decode_entry};
use quicraft::raft::{EntryKind, Index, RoleKind, Term};

use crate::coverage::Coverage;
use crate::oracle::Violation;

#[derive(Default)]
pub(crate) struct LogClock {
    /// The true simulated time.
    pub(crate) now_us: u64,
    /// When each clock entry and lease expiry entry was first seen in a leader's log.
    proposed: BTreeMap<(u64, Term), u64>,
    /// The timestamp of the last committed clock entry, and the true time of its proposal.
    last: Option<(u64, u64)>,
}

/// The clock checker's state for one node.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct NodeClockState {
    last_index: u64,
    /// Whether the node was the leader at the end of its last turn.
    led: bool,
    /// Since when the node has been able to propose a clock entry without doing so.
    waits_since_us: Option<u64>,
}

impl LogClock {
    /// Checks the entries that a leader appended in a turn: writes must be accompanied by a clock
    /// entry if the previous one is too old.
    pub(crate) fn check(
        &mut self,
        at: usize,
        node: &Node,
        seen: &mut NodeClockState,
    ) -> Result<(), Violation> {
        let core = node.core();
        let last = core.last_index().0;
        let term = core.hard_state().term;
        let new = seen.last_index + 1..=last;
        seen.last_index = last;
        // A leader may propose and lose leadership in one turn. Its entry may be committed later.
        let leads = core.role() == RoleKind::Leader;
        if !leads && !std::mem::replace(&mut seen.led, leads) {
            seen.waits_since_us = None;
            return Ok(());
        }
        seen.led = leads;
        let (mut has_clock, mut has_command) = (false, false);
        for index in new {
            let Ok(entry) = node.entry(Index(index)) else { continue };
            if entry.kind != EntryKind::Command {
                continue;
            }
            has_command = true;
            let Ok((_, command)) = decode_entry(&entry.body) else { continue };
            has_clock |= matches!(command, Command::Clock { .. });
            if matches!(command, Command::Clock { .. } | Command::ExpireLeases { .. }) {
                self.proposed.entry((index, entry.term)).or_insert(self.now_us);
            }
        }
        let waits_us = seen.waits_since_us.map_or(0, |since| self.now_us - since);
        if leads && has_command && !has_clock && waits_us > EVERY_US + SLACK_US {
            return Err(format!("n{}: writes without a clock entry for {waits_us} us", at + 1));
        }
        let is_able = leads && core.term_at(node.applied().0) == Some(term);
        if has_clock || !is_able {
            seen.waits_since_us = None;
        }
        if is_able {
            seen.waits_since_us.get_or_insert(self.now_us);
        }
        Ok(())
    }

    /// When a leader proposed the clock or lease expiry entry with this index and term.
    pub(crate) fn proposed(&self, position: (u64, Term)) -> Result<u64, Violation> {
        let proposed = self.proposed.get(&position).copied();
        proposed.ok_or_else(|| format!("no leader proposed the internal entry at {}", position.0))
    }

    /// Checks that a newly committed clock entry advances the clock, but not too fast.
    pub(crate) fn committed(
        &mut self,
        position: (u64, Term),
        now_ms: u64,
        coverage: &mut Coverage,
    ) -> Result<(), Violation> {
        let proposed = self.proposed(position)?;
        if let Some((last_ms, last_proposed)) = self.last.replace((now_ms, proposed)) {
            coverage.count("clock: log clock advanced at the true rate");
            let passed_us = proposed.saturating_sub(last_proposed);
            let most_us = passed_us / 8 * 9 + SLACK_US;
            if now_ms <= last_ms || (now_ms - last_ms) * 1000 > most_us {
                return Err(format!(
                    "the log clock moved from {last_ms} to {now_ms} ms in {passed_us} us, at \
                     entry {}",
                    position.0
                ));
            }
        }
        Ok(())
    }
}

/// The maximum interval between clock entries while there are writes.
const EVERY_US: u64 = 1_000_000;
/// The tolerance for clocks that have millisecond resolution.
const SLACK_US: u64 = 3000;

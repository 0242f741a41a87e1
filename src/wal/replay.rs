//! Rebuilds the state of the Raft log by replaying WAL records, even if some are lost.
//!
//! The content of a lost record is unknown, but later records constrain it. An `Entry` or
//! `Position` record gives an index and term, the anchor. By the Log Matching property (Raft 5.3),
//! all logs that contain the anchor agree on the entries before it. A loss therefore becomes a
//! [`Gap`], which any node that has the anchor can fill. If more records than entries are missing,
//! a truncation may have been lost, and then no entry before the anchor can be trusted.

use std::collections::{BTreeMap, VecDeque};

use super::format::{Kind, RecordHeader, decode_hard};
use super::terms::Terms;
use super::{EntryLocation, EntryMeta, SegmentMap};
use crate::raft::{EntryKind, HardState, Index, Term};

/// The log state after the records replayed so far.
#[derive(Clone, Debug, Default)]
pub(super) struct Replay {
    pub(super) hard: HardState,
    pub(super) snapshot: Option<(Index, Term)>,
    pub(super) base: (Index, Term),
    /// The state (intact or lost) of each log entry after index `base`.
    pub(super) slots: VecDeque<Slot>,
    /// The ranges of missing entries, ascending and disjoint.
    pub(super) gaps: Vec<Gap>,
    /// Segments with a lower sequence number are obsolete, because a snapshot replaced the log.
    pub(super) obsolete_before: u32,
    /// Whether WAL records were lost before `base`, the index at which the recovered log starts.
    /// Only a snapshot that covers `base` can compensate for that.
    pub(super) has_lost_start: bool,
    /// Whether a `Position` record was seen. Until then the start of the log is unknown.
    has_position: bool,
    /// The number of WAL records lost since the last record that gave a log index and term.
    lost_records: u64,
}

/// What recovery knows about the entry at one index.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Slot {
    Intact(EntryMeta, EntryLocation),
    /// The entry is lost, but its term may be known.
    Lost(Option<Term>),
}

/// A range of entries that are lost, or whose local copies may have been superseded.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Gap {
    pub first: Index,
    /// The last index of the gap, inclusive.
    pub last: Index,
    /// The index and term of an entry that a peer's log must contain in order to fill the gap.
    pub anchor: (Index, Term),
}

impl Replay {
    pub(super) fn last_index(&self) -> Index {
        self.base.0.plus(self.slots.len() as u64)
    }

    /// The highest index known to be committed. `hint` is the mark file's commit hint: a log that
    /// contains that entry matches the committed log up to it (Raft 5.3).
    pub(super) fn committed(&self, hint: Option<(Index, Term)>) -> Index {
        let has_it = |at: &(Index, Term)| match at.0.0.checked_sub(self.base.0.0) {
            Some(0) => at.1 == self.base.1,
            Some(position) => matches!(
                self.slots.get(position as usize - 1),
                Some(Slot::Intact(meta, _)) if meta.term == at.1
            ),
            None => false,
        };
        let hint = hint.filter(has_it).map_or(Index(0), |at| at.0);
        // If an operator discarded a corrupt suffix, the log may end before a committed index.
        self.hard.commit_index.max(hint).min(self.last_index())
    }

    /// Whether WAL records were lost after the last record that gave a log index and term.
    pub(super) fn has_lost_end(&self) -> bool {
        self.lost_records > 0
    }

    /// The entries and their on-disk locations, for a log without gaps.
    ///
    /// # Panics
    /// If entries are lost.
    pub(super) fn entries(&self) -> impl Iterator<Item = (EntryMeta, EntryLocation)> + '_ {
        self.slots.iter().map(|slot| match slot {
            Slot::Intact(meta, location) => (*meta, *location),
            Slot::Lost(_) => unreachable!("a log with lost entries is never opened"),
        })
    }

    /// What is known about the entry at `index`; `None` if the index is outside the log.
    pub(super) fn slot(&self, index: Index) -> Option<Slot> {
        let position = index.0.checked_sub(self.base.0.0 + 1)?;
        self.slots.get(position as usize).copied()
    }

    /// The index and body of each readable membership entry, including those after lost entries.
    pub(super) fn memberships(
        &self,
        segments: &BTreeMap<u32, SegmentMap>,
    ) -> Vec<(Index, Vec<u8>)> {
        let read = |slot: &Slot| match slot {
            Slot::Intact(meta, location) if meta.kind == EntryKind::Membership => {
                let segment = segments.get(&location.segment)?;
                let mut body = Vec::new();
                segment.read_entry(location.offset, meta.index, usize::MAX, &mut body).ok()?;
                Some((meta.index, body))
            }
            Slot::Intact(..) | Slot::Lost(_) => None,
        };
        self.slots.iter().filter_map(read).collect()
    }

    /// The terms of the log.
    ///
    /// # Panics
    /// If entries are lost.
    pub(super) fn terms(&self) -> Terms {
        let mut terms = Terms::new(self.base);
        self.entries().for_each(|(meta, _)| terms.push(meta.term));
        terms
    }

    /// Registers lost records whose content is unknown.
    pub(super) fn record_loss(&mut self, records: u64) {
        self.lost_records += records;
    }

    /// Registers that the records contradict each other, which a lost truncation would explain.
    /// The entries before the next anchor then cannot be trusted.
    pub(super) fn record_possible_truncation(&mut self) {
        self.record_loss(TRUNCATION_RECORDS_MIN);
    }

    /// Applies the next record, which has valid checksums.
    ///
    /// # Errors
    /// A description of how the record contradicts the preceding ones.
    pub(super) fn apply(
        &mut self,
        head: &RecordHeader,
        body: &[u8],
        location: EntryLocation,
    ) -> Result<(), &'static str> {
        match head.kind {
            Kind::Entry => {
                self.prepare_append(head.index)?;
                let kind = EntryKind::from_u8(head.flags).ok_or("unknown entry kind")?;
                let index = head.index;
                let term = head.term;
                let meta = EntryMeta { index, term, kind, body_bytes: head.body_bytes };

                self.slots.push_back(Slot::Intact(meta, location));
                self.anchor((index, term));
            }
            Kind::Hard => {
                self.hard = decode_hard(head, body).ok_or("hard state has the wrong length")?;
            }
            Kind::Truncate => {
                let before = head.index.0.checked_sub(1).ok_or("truncation at index 0")?;
                self.set_end((Index(before), head.term))?;
            }
            Kind::SnapMark => self.snapshot = self.snapshot.max(Some((head.index, head.term))),
            Kind::Reset => {
                let at = (head.index, head.term);
                self.restart(at, false);
                self.snapshot = self.snapshot.max(Some(at));
                self.obsolete_before = location.segment;
            }
            // The preamble of each segment repeats the position from which it continues.
            Kind::Position if self.has_position => {
                let at = (head.index, head.term);
                if self.lost_records == 0 && self.last_position() != (at.0, Some(at.1)) {
                    return Err("the segment does not continue the previous one");
                }
                self.set_end(at)?;
            }
            Kind::Position => {
                let has_lost_start = self.lost_records > 0;
                self.restart((head.index, head.term), has_lost_start);
            }
        }

        Ok(())
    }

    /// Applies a record that has a valid header but a corrupt body.
    ///
    /// # Errors
    /// As [`Replay::apply`].
    pub(super) fn apply_header_only(&mut self, head: &RecordHeader) -> Result<(), &'static str> {
        if head.kind != Kind::Entry {
            // Only hard state records also have a body, and the mark file has the term and vote.
            self.record_loss(1);
            return Ok(());
        }
        self.prepare_append(head.index)?;
        self.slots.push_back(Slot::Lost(Some(head.term)));
        self.anchor((head.index, head.term));
        Ok(())
    }

    /// Discards the entries and gaps up to `index`, which a snapshot covers.
    pub(super) fn discard_through(&mut self, (index, term): (Index, Term)) {
        if index < self.base.0 {
            return;
        }
        let is_other = |slot: &Slot| matches!(slot, Slot::Intact(meta, _) if meta.term != term);
        let slot =
            index.0.checked_sub(self.base.0.0 + 1).and_then(|at| self.slots.get(at as usize));
        if index >= self.last_index() || slot.is_some_and(is_other) {
            // Records lost at the end still count as lost: they may be newer than the snapshot.
            let pending = self.lost_records;
            self.restart((index, term), false);
            self.lost_records = pending;
            return;
        }
        self.slots.drain(..(index.0 - self.base.0.0) as usize);
        self.base = (index, term);
        self.has_lost_start = false;
        self.gaps.retain_mut(|gap| {
            gap.first = gap.first.max(index.next());
            gap.first <= gap.last
        });
    }

    /// Drops the first lost entry and all later ones, which leaves an intact prefix of the log.
    pub(super) fn salvage(&mut self) {
        if let Some(gap) = self.gaps.first() {
            self.slots.truncate((gap.first.0 - self.base.0.0 - 1) as usize);
        }
        self.gaps.clear();
        self.lost_records = 0;
    }

    /// Index and, if known, term of the last entry.
    pub(super) fn last_position(&self) -> (Index, Option<Term>) {
        let term = match self.slots.back() {
            Some(Slot::Intact(meta, _)) => Some(meta.term),
            Some(Slot::Lost(term)) => *term,
            None => Some(self.base.1),
        };
        (self.last_index(), term)
    }

    /// Prepares to append entry `index`. After lost records, this determines the missing entries.
    fn prepare_append(&mut self, index: Index) -> Result<(), &'static str> {
        let before = index.0.checked_sub(1).map(Index).ok_or("entry with index 0")?;
        if self.lost_records == 0 {
            let follows = self.has_position && before == self.last_index();
            return follows.then_some(()).ok_or("non-consecutive entry index");
        }
        self.fill_up_to(before);
        Ok(())
    }

    /// Ends the log at `at`, which must be in the log unless preceding records were lost.
    fn set_end(&mut self, at: (Index, Term)) -> Result<(), &'static str> {
        let (index, term) = at;
        if self.lost_records == 0 {
            if index > self.last_index() {
                return Err("truncation past the last entry");
            }
            self.truncate(at);
            return Ok(());
        }
        if self.has_position && index <= self.last_index() {
            self.truncate(at);
            // The log contains entry `at` and no later gap, so the lost records changed nothing.
            let is_ours = self.last_position() == (index, Some(term));
            if is_ours && self.gaps.last().is_none_or(|gap| gap.anchor.0 <= index) {
                self.lost_records = 0;
                return Ok(());
            }
        }
        if matches!(self.slots.back(), Some(Slot::Intact(meta, _)) if meta.index == index) {
            // The local entry at this index differs, so a truncation was lost, even if too few
            // records appear to be missing for that.
            self.lost_records = self.lost_records.max(TRUNCATION_RECORDS_MIN);
        }
        self.fill_up_to(index);
        match self.slots.back_mut() {
            Some(last) => *last = Slot::Lost(Some(term)),
            None => self.base = at,
        }
        self.anchor(at);
        Ok(())
    }

    /// After WAL records were lost, resizes the log to end at `index`, and lists entries to fetch.
    fn fill_up_to(&mut self, index: Index) {
        let last = self.last_index();
        let missing = index.0.saturating_sub(last.0);
        if !self.has_position || missing > self.lost_records {
            // Either the start of the log was lost, or the record of a snapshot install.
            self.restart((index, Term(0)), true);
            return;
        }
        // With fewer than `TRUNCATION_RECORDS_MIN` extra records, no truncation was lost.
        let is_trusted = index >= last && self.lost_records <= missing + 1;
        let first = if is_trusted { last.next() } else { self.base.0.next() };
        self.slots.resize((index.0 - self.base.0.0) as usize, Slot::Lost(None));
        self.gaps.retain(|gap| gap.first < first);
        if first <= index {
            // Term 0 is a placeholder: the caller sets the gap's anchor entry next.
            self.gaps.push(Gap { first, last: index, anchor: (index, Term(0)) });
        }
    }

    /// Makes the last entry, `at`, the one that a peer must have to fill the gap that ends there.
    fn anchor(&mut self, at: (Index, Term)) {
        let is_lost = matches!(self.slots.back(), Some(Slot::Lost(_)));
        match self.gaps.last_mut() {
            Some(gap) if self.lost_records > 0 && gap.anchor.1 == Term(0) => {
                gap.anchor = at;
                gap.last = if is_lost { at.0 } else { at.0.previous() };
            }
            Some(gap) if gap.last >= at.0 => {}
            Some(_) | None if is_lost => {
                self.gaps.push(Gap { first: at.0, last: at.0, anchor: at });
            }
            Some(_) | None => {}
        }
        self.lost_records = 0;
    }

    /// Drops the entries after `at`. If `at` precedes the log, the log restarts empty after `at`.
    fn truncate(&mut self, at: (Index, Term)) {
        if at.0 < self.base.0 {
            self.base = at;
            self.slots.clear();
            self.gaps.clear();
            return;
        }
        self.slots.truncate((at.0.0 - self.base.0.0) as usize);
        self.gaps.retain(|gap| gap.first <= at.0);
        if let Some(gap) = self.gaps.last_mut()
            && gap.anchor.0 > at.0
        {
            (gap.anchor, gap.last) = (at, gap.last.min(at.0));
        }
    }

    fn restart(&mut self, base: (Index, Term), has_lost_start: bool) {
        self.base = base;
        (self.has_position, self.has_lost_start) = (true, has_lost_start);
        self.slots.clear();
        self.gaps.clear();
        self.lost_records = 0;
    }
}

/// A lost truncation implies at least two lost records besides the missing entries: the truncation
/// itself, and an entry that it removed or replaced.
const TRUNCATION_RECORDS_MIN: u64 = 2;

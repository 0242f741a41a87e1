//! Generates random transactions: nested, over ranges, with comparisons that often succeed, and
//! occasionally invalid.

use std::ops::Range;

use harness::rng::Rng;
use quicraft::proto::client::ScanMode;
use quicraft::proto::command::Op;
use quicraft::proto::lease::LeaseId;
use quicraft::proto::range::KeyRange;
use quicraft::proto::txn::{
    Compare, Filter, NewLease, NewValue, Operand, Relation, Select, Sort, Step, Txn,
};

use crate::history::Encoded;
use crate::state::Row;

pub(crate) struct Composer<'s> {
    /// The keys to choose from, sorted.
    pub(crate) keys: &'s [Vec<u8>],
    pub(crate) token: &'s [u8],
    pub(crate) seen: Option<&'s Row>,
    pub(crate) lease: Option<LeaseId>,
    /// Whether puts may create leases for their keys.
    pub(crate) has_leases: bool,
    pub(crate) newest: u64,
    pub(crate) rng: &'s mut Rng,
}

impl<'s> Composer<'s> {
    /// Generates a read-write transaction.
    pub(crate) fn transaction(mut self) -> Encoded {
        let mut steps = Vec::new();
        self.run(&mut steps, 0..self.keys.len(), 0);
        if self.rng.permille(20) {
            let twice = steps.iter().find(|step| matches!(step, Step::Put { .. })).cloned();
            steps.extend(twice);
        }
        Encoded::of(&Op::Transact(Txn { steps }))
    }

    /// Generates a read-only transaction.
    pub(crate) fn query(mut self) -> Encoded {
        let mut steps = Vec::new();
        self.run(&mut steps, 0..0, 0);
        Encoded::of(&Op::Transact(Txn { steps }))
    }

    /// Appends steps that write only keys in `free`, each at most once. Returns those still free.
    fn run(
        &mut self,
        steps: &mut Vec<Step<'s>>,
        mut free: Range<usize>,
        depth: u32,
    ) -> Range<usize> {
        let keys = self.keys;
        for _ in 0..self.rng.between(1, 3) {
            match self.rng.below(8) {
                0..=3 if !free.is_empty() => {
                    let index = self.rng.between(free.start as u64, free.end as u64 - 1) as usize;
                    free.start = index + 1;
                    steps.push(self.put(&keys[index]));
                }
                4 if !free.is_empty() => {
                    let index = self.rng.between(free.start as u64, free.end as u64 - 1) as usize;
                    let end = keys.get(free.end).map_or(AFTER_KEYS, |key| &key[..]);
                    let keys = KeyRange::between(&keys[index], Some(end));
                    free.end = index;
                    steps.push(Step::Delete { keys, previous: self.rng.coin() });
                }
                5 | 6 if depth < DEPTH_MAX => free = self.branch(steps, free, depth),
                _ => steps.push(Step::Select(self.select())),
            }
        }
        free
    }

    fn branch(
        &mut self,
        steps: &mut Vec<Step<'s>>,
        free: Range<usize>,
        depth: u32,
    ) -> Range<usize> {
        let at = steps.len();
        let compares: Vec<_> = (0..self.rng.between(1, 2)).map(|_| self.compare()).collect();
        steps.push(Step::If { compares: compares.clone(), then: 0, otherwise: 0 });
        let first = self.run(steps, free.clone(), depth + 1);
        let middle = steps.len();
        let second = match self.rng.coin() {
            true => self.run(steps, free, depth + 1),
            false => free,
        };
        let then = (middle - at - 1) as u32;
        let otherwise = (steps.len() - middle) as u32;
        steps[at] = Step::If { compares, then, otherwise };
        first.start.max(second.start)..first.end.min(second.end)
    }

    fn put(&mut self, key: &'s [u8]) -> Step<'s> {
        let value = match self.rng.below(8) {
            0..=3 => NewValue::Set(self.token),
            4..=6 => NewValue::Append(self.token),
            _ => NewValue::Keep,
        };
        let lease = match (self.rng.below(4), self.lease) {
            (0 | 1, Some(lease)) => NewLease::Attach(lease),
            (2, _) => NewLease::Keep,
            (3, _) if self.has_leases && self.rng.permille(300) => {
                let id = LeaseId(self.rng.next_u64() | 1);
                NewLease::Own { id, ttl_s: *self.rng.pick(&[2, 3, 100]) }
            }
            _ => NewLease::None,
        };
        Step::Put { key, value, lease, previous: self.rng.coin() }
    }

    fn keys(&mut self) -> KeyRange<'s> {
        let key = self.rng.pick(self.keys);
        match self.rng.below(4) {
            0 => KeyRange::ALL,
            1 => KeyRange::between(key, Some(AFTER_KEYS)),
            _ => KeyRange::key(key),
        }
    }

    fn compare(&mut self) -> Compare<'s> {
        use Relation::{Equal, Greater, Less, NotEqual};
        let relation = *self.rng.pick(&[Equal, Equal, Equal, NotEqual, Greater, Less]);
        let seen = self.seen.filter(|_| self.rng.permille(700));
        let (keys, operands) = match seen {
            Some(seen) => {
                let operands = [
                    Operand::Value(&seen.value),
                    Operand::Version(seen.version),
                    Operand::CreateRevision(seen.create_revision),
                    Operand::Revision(seen.revision),
                    Operand::Lease(seen.lease),
                ];
                (KeyRange::key(&seen.key), operands)
            }
            None => {
                let recent = self.newest.saturating_sub(self.rng.below(10));
                let operands = [
                    Operand::Value(b"b"),
                    Operand::Version(self.rng.below(4)),
                    Operand::CreateRevision(0),
                    Operand::Revision(recent),
                    Operand::Lease(self.lease.unwrap_or_default()),
                ];
                (self.keys(), operands)
            }
        };
        Compare { keys, relation, operand: *self.rng.pick(&operands) }
    }

    fn select(&mut self) -> Select<'s> {
        use Sort::{CreateRevision, Key, Revision, Value, Version};
        let past = self.newest.saturating_sub(self.rng.below(30)) + 1;
        let recent = (self.newest.saturating_sub(10), u64::MAX);
        Select {
            keys: self.keys(),
            revision: self.rng.permille(200).then_some(past),
            limit: *self.rng.pick(&[u64::MAX, u64::MAX, 1, 2]),
            sort: *self.rng.pick(&[Key, Key, Version, CreateRevision, Revision, Value]),
            reverse: self.rng.coin(),
            mode: *self.rng.pick(&[
                ScanMode::Rows,
                ScanMode::Rows,
                ScanMode::Keys,
                ScanMode::Count,
            ]),
            filter: match self.rng.below(4) {
                0 => Filter { revision: recent, ..Filter::ANY },
                1 => Filter { create_revision: recent, ..Filter::ANY },
                _ => Filter::ANY,
            },
        }
    }
}

/// A key that sorts after all client keys (`key0`, `key1`, ...).
const AFTER_KEYS: &[u8] = b"kez";
/// The maximum nesting depth of a transaction.
const DEPTH_MAX: u32 = 3;

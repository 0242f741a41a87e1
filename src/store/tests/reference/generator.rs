//! Generates random commands over few keys, values and revisions, so that they often interact.

use super::oracle::Oracle;
use super::transact::TxnNode;
use crate::proto::client::ScanMode;
use crate::proto::command::{Command, Op};
use crate::proto::lease::LeaseId;
use crate::proto::range::{End, KeyRange};
use crate::proto::txn::{
    Compare, Filter, NewLease, NewValue, Operand, Relation, Select, Sort, Step,
};
use crate::store::tests::Random;

/// The pool from which keys and values are drawn. The keys use a small alphabet that includes zero,
/// and many are prefixes of each other.
pub(super) struct Corpus {
    keys: Vec<Vec<u8>>,
    noise: Vec<u8>,
}

pub(super) struct Generator<'a> {
    pub(super) random: Random,
    corpus: &'a Corpus,
}

/// A generated command.
pub(super) enum Next<'a> {
    Write(Op<'a>),
    Transact(Vec<TxnNode<'a>>),
    OfCluster(Command<'a>),
}

impl Corpus {
    pub(super) fn new() -> Corpus {
        let letters = [0, 1, b'a', 0xff];
        let two = letters.iter().flat_map(|&a| letters.map(|b| vec![a, b]));
        let long = letters.iter().flat_map(|&a| letters.map(|b| vec![a, b, b'-', a, b'-', b]));
        let keys = letters.iter().map(|&a| vec![a]).chain(two).chain(long).collect();
        let mut random = Random(5);
        Corpus { keys, noise: (0..64).map(|_| b"xy"[random.below(2) as usize]).collect() }
    }
}

impl<'a> Generator<'a> {
    pub(super) fn new(seed: u64, corpus: &'a Corpus) -> Generator<'a> {
        Generator { random: Random(seed), corpus }
    }

    pub(super) fn below(&mut self, bound: u64) -> u64 {
        self.random.below(bound)
    }

    fn one_in(&mut self, count: u64) -> bool {
        self.below(count) == 0
    }

    fn one_of<T: Copy, const N: usize>(&mut self, all: [T; N]) -> T {
        all[self.below(N as u64) as usize]
    }

    fn key(&mut self) -> &'a [u8] {
        if self.one_in(500) {
            return &[];
        }
        &self.corpus.keys[self.below(self.corpus.keys.len() as u64) as usize]
    }

    fn value(&mut self) -> &'a [u8] {
        let len = self.below(5) * self.below(4);
        let from = self.below(self.corpus.noise.len() as u64 - len);
        &self.corpus.noise[from as usize..][..len as usize]
    }

    fn lease(&mut self) -> LeaseId {
        LeaseId(self.one_of([0, 1, 2, 3, 4, 5, 6, 7, 8, u64::MAX]))
    }

    /// A random key range, whose end may be before its start.
    fn range(&mut self) -> KeyRange<'a> {
        let from = self.key();
        let to = match self.below(8) {
            0 => End::Open,
            1..=4 => End::Before(self.key()),
            _ => End::One,
        };
        KeyRange { from, to }
    }

    /// A random revision, which may be compacted or in the future.
    fn revision(&mut self, oracle: &Oracle) -> u64 {
        let far = if self.one_in(8) { 400 } else { 12 };
        (oracle.revision + 1).saturating_sub(self.below(far))
    }

    fn compare(&mut self, oracle: &Oracle) -> Compare<'a> {
        let relations = [Relation::Equal, Relation::NotEqual, Relation::Greater, Relation::Less];
        let operand = match self.below(5) {
            0 => Operand::Value(self.value()),
            1 => Operand::Version(self.below(4)),
            2 => Operand::CreateRevision(self.one_of([0, 1]) * self.revision(oracle)),
            3 => Operand::Revision(self.one_of([0, 1]) * self.revision(oracle)),
            _ => Operand::Lease(self.lease()),
        };
        Compare { keys: self.range(), relation: self.one_of(relations), operand }
    }

    fn select(&mut self, oracle: &Oracle) -> Select<'a> {
        let sorts = [Sort::Key, Sort::Version, Sort::CreateRevision, Sort::Revision, Sort::Value];
        let bounds = |generator: &mut Generator<'a>| {
            if generator.one_in(4) {
                (generator.revision(oracle), generator.one_of([oracle.revision, u64::MAX]))
            } else {
                (0, u64::MAX)
            }
        };
        let filter = Filter { revision: bounds(self), create_revision: bounds(self) };
        let at = self.revision(oracle);
        Select {
            keys: self.range(),
            revision: self.one_in(6).then_some(at),
            limit: self.one_of([0, 1, 2, 7, u64::MAX, u64::MAX]),
            sort: self.one_of(sorts),
            reverse: self.one_in(2),
            mode: self.one_of([ScanMode::Rows, ScanMode::Rows, ScanMode::Keys, ScanMode::Count]),
            filter,
        }
    }

    fn put(&mut self) -> Step<'a> {
        let value = match self.below(8) {
            0 => NewValue::Keep,
            1 => NewValue::Append(self.value()),
            _ => NewValue::Set(self.value()),
        };
        let lease = match self.below(7) {
            0 => NewLease::Keep,
            1 | 2 => NewLease::Attach(self.lease()),
            3 => NewLease::Own { id: self.lease(), ttl_s: self.one_of([0, 60, u64::MAX]) },
            _ => NewLease::None,
        };
        Step::Put { key: self.key(), value, lease, previous: self.one_in(2) }
    }

    fn nodes(&mut self, oracle: &Oracle, depth: u64) -> Vec<TxnNode<'a>> {
        let mut nodes = Vec::new();
        for _ in 0..self.below(4) + u64::from(depth == 0) {
            nodes.push(match self.below(8) {
                0..=2 if depth < 3 => TxnNode::If {
                    compares: (0..self.below(3)).map(|_| self.compare(oracle)).collect(),
                    then: self.nodes(oracle, depth + 1),
                    otherwise: self.nodes(oracle, depth + 1),
                },
                3 => TxnNode::Step(Step::Delete { keys: self.range(), previous: self.one_in(2) }),
                4 | 5 => TxnNode::Step(Step::Select(self.select(oracle))),
                _ => TxnNode::Step(self.put()),
            });
        }
        nodes
    }

    /// Generates the next command.
    pub(super) fn next(&mut self, oracle: &Oracle) -> Next<'a> {
        let key = self.key();
        let value = self.value();
        let id = self.lease();
        match self.below(64) {
            0..=12 => Next::Write(Op::Put { key, value }),
            13..=18 => Next::Write(Op::Append { key, value }),
            19..=23 => Next::Write(Op::Delete { key }),
            24..=28 => {
                let ttl_s = self.one_of([0, 1, 2, 60, u64::MAX]);
                Next::Write(Op::GrantLease { id, ttl_s })
            }
            29 if self.one_in(2) => Next::Write(Op::RevokeUnused { id }),
            29 => Next::Write(Op::RevokeLease { id }),
            30 => {
                let ids = (0..self.below(4)).map(|_| self.lease()).collect();
                Next::OfCluster(Command::ExpireLeases { ids })
            }
            31 => {
                let left_ms = (0..self.below(4)).map(|_| (self.lease(), self.below(9000)));
                Next::OfCluster(Command::CheckpointLeases { left_ms: left_ms.collect() })
            }
            32 => Next::OfCluster(Command::RenewLease { id }),
            33 if self.one_in(16) => {
                Next::Write(Op::Compact { revision: self.revision(oracle).saturating_sub(300) })
            }
            34 if self.one_in(16) => {
                let below = self.revision(oracle).saturating_sub(200);
                Next::OfCluster(Command::Compact { below })
            }
            _ => Next::Transact(self.nodes(oracle, 0)),
        }
    }
}

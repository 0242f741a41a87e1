//! Generates sequences of procedures that together contain every ordered pair.

use std::collections::BTreeSet;

use harness::rng::Rng;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Procedure {
    Grow,
    Shrink,
    Replace,
    Retire,
    Move,
    Renew,
    Rotate,
    Revoke,
    Restore,
    Force,
    Redeploy,
    Clocks,
}

impl Procedure {
    const ALL: [Procedure; 12] = {
        use Procedure::*;
        [
            Grow, Shrink, Replace, Retire, Move, Renew, Rotate, Revoke, Restore, Force, Redeploy,
            Clocks,
        ]
    };

    pub(super) fn name(self) -> String {
        format!("{self:?}").to_lowercase()
    }

    pub(super) fn named(name: &str) -> Procedure {
        let found = Procedure::ALL.into_iter().find(|procedure| procedure.name() == name);
        found.unwrap_or_else(|| panic!("unknown procedure {name}"))
    }

    /// The number of members afterwards, if the procedure applies to a cluster of this size.
    fn size_after(self, size: usize) -> Option<usize> {
        match self {
            Procedure::Grow => (size < MEMBERS_MAX).then_some(size + 1),
            Procedure::Shrink => (size > 2).then_some(size - 1),
            // These need a quorum while one member is down.
            Procedure::Replace | Procedure::Retire | Procedure::Clocks => {
                (size > 2).then_some(size)
            }
            _ => Some(size),
        }
    }
}

/// Random walks from a cluster of three members, which prefer the pairs that are still missing.
pub(super) fn sequences(seed: u64) -> Vec<Vec<Procedure>> {
    let mut rng = Rng::new(seed);
    let all = Procedure::ALL;
    let mut missing: BTreeSet<_> = all.iter().flat_map(|&a| all.map(|b| (a, b))).collect();
    let mut sequences = Vec::new();
    while !missing.is_empty() {
        let walks = (0..CANDIDATES).map(|_| walk(&mut rng, &missing));
        let best = walks.max_by_key(|walk| pairs(walk).intersection(&missing).count()).unwrap();
        missing = &missing - &pairs(&best);
        sequences.push(best);
    }
    sequences
}

fn walk(rng: &mut Rng, missing: &BTreeSet<(Procedure, Procedure)>) -> Vec<Procedure> {
    let mut walk = Vec::new();
    let mut size = 3;
    while walk.len() < SEQUENCE_LENGTH {
        let mut choices = Procedure::ALL.to_vec();
        choices.retain(|next| next.size_after(size).is_some());
        let missing = missing - &pairs(&walk);
        let is_new = |next: &_| walk.last().is_some_and(|last| missing.contains(&(*last, *next)));
        if choices.iter().any(is_new) {
            choices.retain(is_new);
        }
        let next = rng.choose(&choices);
        size = next.size_after(size).unwrap();
        walk.push(next);
    }
    walk
}

fn pairs(sequence: &[Procedure]) -> BTreeSet<(Procedure, Procedure)> {
    sequence.windows(2).map(|pair| (pair[0], pair[1])).collect()
}

pub(super) const MEMBERS_MAX: usize = 5;
const SEQUENCE_LENGTH: usize = 12;
/// The number of walks from which each sequence is chosen.
const CANDIDATES: usize = 100;

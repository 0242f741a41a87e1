//! The actions of a randomized run, their weights, and the random number generator.

/// The test's random number generator (splitmix64), independent of the core's.
#[derive(Debug)]
pub(crate) struct Rng(pub(crate) u64);

impl Rng {
    pub(crate) fn next(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(0x9E37_79B9_7F4A_7C15);
        let mut z = self.0;
        z = (z ^ (z >> 30)).wrapping_mul(0xBF58_476D_1CE4_E5B9);
        z = (z ^ (z >> 27)).wrapping_mul(0x94D0_49BB_1331_11EB);
        z ^ (z >> 31)
    }

    pub(crate) fn below(&mut self, limit: usize) -> usize {
        (self.next() % limit as u64) as usize
    }

    pub(crate) fn pick<T: Copy>(&mut self, from: &[T]) -> T {
        from[self.below(from.len())]
    }
}

/// One event of a run.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Action {
    Deliver,
    Drop,
    Duplicate,
    Tick,
    Persist,
    Propose,
    Read,
    DeliverSnapshot,
    LoseSnapshot,
    Compact,
    Crash,
    CrashLeader,
    Restart,
    Partition,
    Isolate,
    Heal,
    Transfer,
    Unreachable,
    ExitHint,
}

/// Picks the relative frequency of each action for one run.
pub(crate) fn weights(rng: &mut Rng) -> Vec<(Action, usize)> {
    let rare = |rng: &mut Rng| rng.pick(&[0, 1, 4]);
    vec![
        (Action::Deliver, 400),
        (Action::Drop, rng.pick(&[0, 5, 40])),
        (Action::Duplicate, rng.pick(&[0, 5, 40])),
        (Action::Tick, rng.pick(&[100, 300])),
        (Action::Persist, rng.pick(&[40, 200])),
        (Action::Propose, rng.pick(&[10, 60])),
        (Action::Read, 20),
        (Action::DeliverSnapshot, rng.pick(&[2, 20])),
        (Action::LoseSnapshot, rare(rng)),
        (Action::Compact, rng.pick(&[0, 5, 30])),
        (Action::Crash, rare(rng)),
        (Action::CrashLeader, rng.pick(&[0, 2, 8])),
        (Action::Restart, rng.pick(&[10, 40])),
        (Action::Partition, rare(rng)),
        (Action::Isolate, rare(rng)),
        (Action::Heal, rng.pick(&[2, 8])),
        (Action::Transfer, rare(rng)),
        (Action::Unreachable, rare(rng)),
        (Action::ExitHint, rng.pick(&[0, 10, 100])),
    ]
}

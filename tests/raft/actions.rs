//! The actions of a randomized run, and their weights.

use harness::rng::Rng;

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
    let rare = |rng: &mut Rng| rng.choose(&[0, 1, 4]);
    vec![
        (Action::Deliver, 400),
        (Action::Drop, rng.choose(&[0, 5, 40])),
        (Action::Duplicate, rng.choose(&[0, 5, 40])),
        (Action::Tick, rng.choose(&[100, 300])),
        (Action::Persist, rng.choose(&[40, 200])),
        (Action::Propose, rng.choose(&[10, 60])),
        (Action::Read, 20),
        (Action::DeliverSnapshot, rng.choose(&[2, 20])),
        (Action::LoseSnapshot, rare(rng)),
        (Action::Compact, rng.choose(&[0, 5, 30])),
        (Action::Crash, rare(rng)),
        (Action::CrashLeader, rng.choose(&[0, 2, 8])),
        (Action::Restart, rng.choose(&[10, 40])),
        (Action::Partition, rare(rng)),
        (Action::Isolate, rare(rng)),
        (Action::Heal, rng.choose(&[2, 8])),
        (Action::Transfer, rare(rng)),
        (Action::Unreachable, rare(rng)),
        (Action::ExitHint, rng.choose(&[0, 10, 100])),
    ]
}

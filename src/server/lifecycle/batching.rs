//! Batches the writes of clients that send one request at a time.
//!
//! On fast disks such writes would be replicated almost one by one, and a round of replication
//! costs many times as much CPU time as a write. So while several writes arrive per round, new ones
//! wait in the inbox until the current round has completed (as in Nagle's algorithm). Nothing waits
//! if rounds are slow, because that would add much latency and save little.

/// Decides when new writes wait for a round of replication.
#[derive(Debug, Default)]
pub(super) struct Batching {
    /// The writes that were proposed or forwarded so far.
    submitted: u64,
    round: Option<Round>,
    /// Whether the last round was short, and enough writes arrived during it.
    is_worthwhile: bool,
}

/// The writes of one turn, until they have completed.
#[derive(Clone, Copy, Debug)]
struct Round {
    /// The value of `submitted` after that turn.
    submitted: u64,
    started_ns: u64,
}

/// The state of the node's writes at the end of a turn.
#[derive(Clone, Copy, Debug)]
pub(super) struct Writes {
    /// Proposed or forwarded in this turn.
    pub(super) new: u64,
    /// Proposed or forwarded, and not completed.
    pub(super) open: u64,
    /// Waiting in the inbox.
    pub(super) waiting: u64,
}

impl Batching {
    /// Returns whether writes should wait until the end of a later turn.
    pub(super) fn after_turn(&mut self, writes: Writes, now_ns: u64) -> bool {
        self.submitted += writes.new;
        let Some(round) = self.round else {
            let round = Round { submitted: self.submitted, started_ns: now_ns };
            self.round = (writes.new > 0 && writes.open > 0).then_some(round);
            return self.round.is_some() && self.is_worthwhile;
        };
        let is_short = now_ns.saturating_sub(round.started_ns) < ROUND_NS_MAX;
        let later = self.submitted - round.submitted;
        if writes.open > later {
            return self.is_worthwhile && is_short;
        }
        self.round = None;
        self.is_worthwhile = is_short && later + writes.waiting >= WRITES_MIN;
        false
    }

    /// Whether writes may be waiting. They do not wake the event loop, so it must not sleep beyond
    /// the next tick: a round that stalls causes no turn that would release them.
    pub(super) fn may_hold_writes(&self) -> bool {
        self.round.is_some() && self.is_worthwhile
    }
}

/// The longest round for which writes wait.
const ROUND_NS_MAX: u64 = 5_000_000;
/// The fewest writes per round that are worth the wait.
const WRITES_MIN: u64 = 3;

#[cfg(test)]
mod tests {
    use super::*;

    /// Whether writes wait after each of these turns, given as `[new, open, waiting, ms]`.
    fn waits<const N: usize>(turns: [[u64; 4]; N]) -> [bool; N] {
        let mut batching = Batching::default();
        turns.map(|[new, open, waiting, ms]| {
            let holds = batching.after_turn(Writes { new, open, waiting }, ms * 1_000_000);
            assert!(!holds || batching.may_hold_writes(), "held writes need the next tick");
            holds
        })
    }

    #[test]
    fn writes_wait_for_one_round_only_while_several_arrive_per_round() {
        let lone = waits([[1, 1, 0, 0], [0, 0, 0, 1], [1, 1, 0, 2], [0, 0, 0, 3]]);
        assert_eq!(lone, [false; 4]);
        let many = waits([
            [1, 1, 0, 0],
            [3, 4, 0, 0],
            [0, 3, 0, 1],
            [1, 4, 0, 1],
            [0, 1, 2, 1],
            [0, 0, 2, 2],
            [2, 2, 0, 2],
        ]);
        assert_eq!(many, [false, false, false, true, true, false, false]);
    }

    #[test]
    fn writes_do_not_wait_for_a_slow_round() {
        let slow = waits([[1, 1, 0, 0], [0, 0, 9, 20], [9, 9, 0, 20]]);
        assert_eq!(slow, [false; 3]);
        let stalled = waits([[1, 1, 0, 0], [0, 0, 9, 1], [9, 9, 0, 1], [0, 9, 1, 11]]);
        assert_eq!(stalled, [false, false, true, false]);
    }
}

//! Generates the keys for the store benchmarks, and writes them to a store.

use quicraft::proto::command::{Command, Level, Op, Outcome, Principal, SessionId};
use quicraft::proto::level::Levels;
use quicraft::store::{Options, Store};

pub(crate) const VALUE_BYTES: usize = 64;
/// Number of writes applied as one batch.
const BATCH: usize = 64;

const OWNER: Principal = Principal(1);

/// A store with one open session to write through.
pub(crate) struct BenchStore {
    pub(crate) store: Store,
    session: SessionId,
    seq: u64,
}

impl BenchStore {
    pub(crate) fn new() -> BenchStore {
        let mut store = Store::new(options()).unwrap();
        let level = std::env::var("STORE_BENCH_LEVEL");
        let to = level.map_or(Levels::OWN.highest, |level| Level(level.parse().unwrap()));
        let next = store.applied_index().next();
        store.apply(next, Principal::CLUSTER, &Command::RaiseLevel { to });
        let next = next.next();
        let opened = store.apply(next, OWNER, &Command::OpenSession);
        let Outcome::SessionOpened(session) = opened else {
            panic!("cannot open a session");
        };
        BenchStore { store, session, seq: 0 }
    }

    pub(crate) fn put(&mut self, key: &[u8], value: &[u8]) {
        self.seq += 1;
        let op = Op::Put { key, value };
        let session = self.session;
        let seq = self.seq;
        let command = Command::Write { session, seq, acked_below: seq, op };
        self.store.apply(self.store.applied_index().next(), OWNER, &command);
    }

    /// Puts keys in batches, prefetching each batch into the CPU cache as the node does.
    pub(crate) fn put_all(&mut self, numbers: impl Iterator<Item = u64>, value: &[u8]) {
        let mut numbers = numbers.map(key);
        loop {
            let batch: Vec<[u8; 16]> = numbers.by_ref().take(BATCH).collect();
            let commands: Vec<Command<'_>> = batch
                .iter()
                .map(|key| {
                    self.seq += 1;
                    let session = self.session;
                    let seq = self.seq;
                    let op = Op::Put { key, value };
                    Command::Write { session, seq, acked_below: seq, op }
                })
                .collect();
            self.store.warm_up(commands.iter());
            for command in &commands {
                self.store.apply(self.store.applied_index().next(), OWNER, command);
            }
            if batch.len() < BATCH {
                return;
            }
        }
    }

    pub(crate) fn compact(&mut self) {
        let below = self.store.revision().0;
        let command = Command::Compact { below };
        self.store.apply(self.store.applied_index().next(), Principal::CLUSTER, &command);
    }
}

pub(crate) fn options() -> Options {
    Options::new(32 << 30, 0x5eed)
}

/// Returns the 16-byte key for `number`, which must be below 2^24. Keys sort in the order of their
/// numbers, and differ in their leading bytes.
pub(crate) fn key(number: u64) -> [u8; 16] {
    let mut key = [b'k'; 16];
    key[..8].copy_from_slice(&(number << 40).to_be_bytes());
    key
}

/// Returns a pseudorandom permutation of `0..count`.
pub(crate) fn shuffled(count: usize) -> impl Iterator<Item = u64> {
    let mask = (count as u64).next_power_of_two() - 1;
    // Multiplying by an odd number and adding a constant is a bijection modulo a power of two.
    let scatter = move |number: u64| {
        let number = number.wrapping_mul(0x9e37_79b9_7f4a_7c15).wrapping_add(12_345) & mask;
        (number ^ (number >> 7)).wrapping_mul(0xd134_2543_de82_ef95) & mask
    };
    (0..=mask).map(scatter).filter(move |&number| number < count as u64)
}

/// Resident set size of this process, in bytes.
pub(crate) fn resident_bytes() -> u64 {
    let text = std::fs::read_to_string("/proc/self/statm").unwrap();
    let pages: u64 = text.split(' ').nth(1).unwrap().parse().unwrap();
    pages * 4096
}

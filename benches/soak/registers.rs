//! Soak-test clients that read and write private keys, and check every read against their writes.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use harness::values::incompressible;
use quicraft::client::Client;

use crate::stats::Stats;

/// Parameters of the register workload.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Load {
    pub(crate) clients: u64,
    /// Interval between a client's operations, or `None` for a closed loop.
    pub(crate) every: Option<Duration>,
    pub(crate) keys: u64,
    pub(crate) value_bytes: usize,
}

/// The values that a read of one key may return.
#[derive(Debug)]
struct Register {
    /// The last value that was successfully written or read.
    last: Option<u64>,
    /// Values of writes with an unknown outcome, which may take effect at any time.
    uncertain: Vec<u64>,
}

impl Load {
    fn keys_per_client(&self) -> u64 {
        (self.keys / self.clients).max(1)
    }

    fn key(&self, client: u64, index: u64) -> String {
        format!("{PREFIX}{:016x}", index * self.clients + client)
    }

    /// A value that starts with its sequence number.
    fn value(&self, seq: u64) -> Vec<u8> {
        [&seq.to_le_bytes()[..], &incompressible(self.value_bytes.saturating_sub(8))].concat()
    }
}

/// Initializes all keys of one client with sequence number 0.
pub(crate) async fn fill(client: Client, number: u64, load: Load) {
    for index in 0..load.keys_per_client() {
        // Retrying is safe, because the put is idempotent.
        while let Err(error) = client.put(load.key(number, index), load.value(0)).await {
            eprintln!("retrying an initial put: {error}");
        }
    }
}

/// Runs one client with 50% reads and 50% writes. Latency is measured from the scheduled time.
pub(crate) async fn work(client: Client, number: u64, load: Load, stats: Stats) {
    let mut registers: BTreeMap<u64, Register> = BTreeMap::new();
    // Stagger the clients' start times over one interval.
    let start =
        Instant::now() + load.every.unwrap_or_default() * number as u32 / load.clients as u32;
    for seq in 1_u64.. {
        if stats.is_stopped() {
            return;
        }
        let scattered = (seq ^ number << 32).wrapping_mul(0x9E37_79B9_7F4A_7C15);
        let index = (scattered >> 20) % load.keys_per_client();
        let key = load.key(number, index);
        let due = load.every.map_or_else(Instant::now, |every| start + every * seq as u32);
        tokio::time::sleep_until(due.into()).await;
        let register =
            registers.entry(index).or_insert(Register { last: Some(0), uncertain: Vec::new() });
        let done = if scattered & 1 == 0 {
            client.put(&key, load.value(seq)).await.map(|_| register.last = Some(seq)).inspect_err(
                |error| register.uncertain.extend(error.may_have_happened().then_some(seq)),
            )
        } else {
            client.get(&key).await.map(|found| {
                let found = found.and_then(|value| value.bytes.first_chunk().copied());
                let found = found.map(u64::from_le_bytes);
                let is_uncertain = found.is_some_and(|seq| register.uncertain.contains(&seq));
                if found != register.last && !is_uncertain {
                    stats.violation(format!("{key} is {found:?}, expected {register:?}"));
                }
                register.last = found;
                register.uncertain.retain(|seq| Some(*seq) != found);
            })
        };
        match done {
            Ok(()) => stats.success(due.elapsed()),
            Err(error) => stats.error(&error),
        }
    }
}

pub(crate) const PREFIX: &str = "register/";

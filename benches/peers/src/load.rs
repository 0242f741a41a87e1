//! Generates load: closed loops of any request, and the updates of a Kubernetes control plane.

use std::collections::{BTreeMap, VecDeque};
use std::sync::LazyLock;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};

use crate::client::{Client, Endpoint, Protocol, RequestId, Response, TIMEOUT};
use crate::cluster::Cluster;
use crate::usage::Usage;
use crate::{etcd, protobuf};

/// The outcome of a workload's requests.
#[derive(Default)]
pub struct Tally {
    /// The latency of each successful request.
    pub latencies: Vec<Duration>,
    pub errors: u64,
}

/// The results of one run of a workload.
pub struct Measurement {
    pub tally: Tally,
    pub usage: Usage,
    /// The number of terms that started during the run.
    pub elections: u64,
}

/// Runs `workload`, and measures what the nodes use in the meantime.
pub fn measure(
    cluster: &mut Cluster<'_>,
    workload: impl FnOnce() -> Result<Tally>,
) -> Result<Measurement> {
    let term = cluster.update_leader()?;
    let pids = cluster.pids();
    let before = Usage::of(&pids)?;
    let mut tally = workload()?;
    let usage = before.until_now(&pids)?;
    tally.latencies.sort_unstable();
    Ok(Measurement { tally, usage, elections: cluster.update_leader()? - term })
}

/// Keeps up to `concurrency` requests in flight until `send` returns `None`.
///
/// `send` gets the request's sequence number and its slot, which is below `concurrency` and which
/// no other request in flight has. `check` gets the sequence number and the response, and returns
/// whether the request succeeded.
pub fn closed_loop(
    client: &mut Client,
    concurrency: usize,
    mut send: impl FnMut(&mut Client, u64, usize) -> Option<RequestId>,
    mut check: impl FnMut(u64, &Response) -> bool,
) -> Result<Tally> {
    let (mut tally, mut pending, mut next) = (Tally::default(), BTreeMap::new(), 0);
    let mut free: Vec<usize> = (0..concurrency).collect();
    let mut deadline = Instant::now() + TIMEOUT;
    loop {
        let now = Instant::now();
        while let Some(slot) = free.pop()
            && let Some(id) = send(client, next, slot)
        {
            pending.insert(id, (next, slot, now));
            next += 1;
        }
        if pending.is_empty() {
            return Ok(tally);
        }
        ensure!(now < deadline, "no response within {TIMEOUT:?}");
        let responses = client.poll(deadline)?;
        let now = Instant::now();
        for response in responses {
            let (number, slot, sent) =
                pending.remove(&response.id).context("a watch was closed")?;
            free.push(slot);
            deadline = now + TIMEOUT;
            if check(number, &response) {
                tally.latencies.push(now - sent);
            } else {
                tally.errors += 1;
            }
        }
    }
}

/// The keys of one prefix, numbered in key order, with values of one size.
#[derive(Clone, Copy)]
pub struct Keys {
    pub prefix: &'static str,
    pub count: u64,
    pub value_bytes: usize,
}

impl Keys {
    pub fn key(&self, number: u64) -> Vec<u8> {
        format!("{}object-{number:014}", self.prefix).into_bytes()
    }

    /// Maps any `count` consecutive numbers to all keys, in an order that jumps between them.
    pub fn scatter(&self, sequence: u64) -> u64 {
        (sequence % self.count) * PRIME % self.count
    }

    /// An incompressible value that depends on `seed`.
    pub fn value(&self, seed: u64) -> &'static [u8] {
        let start = seed.wrapping_mul(PRIME) as usize % (NOISE.len() - self.value_bytes);
        &NOISE[start..start + self.value_bytes]
    }

    /// Writes the keys from number `first` on, and returns the revisions of all keys; 0 for those
    /// that it has not written.
    pub fn fill(&self, endpoint: &Endpoint, first: u64) -> Result<Vec<u64>> {
        let mut revisions = vec![0; self.count as usize];
        if endpoint.protocol == Protocol::Floor {
            return Ok(revisions);
        }
        let added = Keys { count: self.count - first, ..*self };
        let per_batch = (BATCH_BYTES / self.value_bytes.max(1)).clamp(1, BATCH_KEYS_MAX) as u64;
        let numbers = |batch: u64| {
            let sequence = batch * per_batch..added.count.min((batch + 1) * per_batch);
            sequence.map(move |sequence| first + added.scatter(sequence))
        };
        let mut client = Client::connect(endpoint, 1)?;
        let mut missing: Vec<u64> = (0..added.count.div_ceil(per_batch)).collect();
        let mut deadline = Instant::now() + TIMEOUT;
        while !missing.is_empty() {
            ensure!(Instant::now() < deadline, "the cluster rejects writes of {}", self.prefix);
            let batches = std::mem::take(&mut missing);
            let send = |client: &mut Client, sequence: u64, _| {
                let put = |number| etcd::put(&self.key(number), self.value(number));
                let puts = numbers(*batches.get(sequence as usize)?).map(put);
                Some(client.send(0, &etcd::put_all(puts)))
            };
            closed_loop(&mut client, FILL_CONCURRENCY, send, |sequence, response| {
                let batch = batches[sequence as usize];
                if let Some(revision) = response.message().map(etcd::revision) {
                    numbers(batch).for_each(|number| revisions[number as usize] = revision);
                    deadline = Instant::now() + TIMEOUT;
                } else {
                    missing.push(batch);
                }
                true
            })?;
        }
        Ok(revisions)
    }
}

/// Updates keys as kube-apiserver does: compare-and-puts on one connection, and watches with
/// previous values on one connection each.
pub struct Updates {
    client: Client,
    keys: Keys,
    /// The revision that last modified each key.
    revisions: Vec<u64>,
    watches: u64,
    sent: u64,
    pub compaction: Option<Compaction>,
}

/// Compacts the history regularly, so that at least `history` remains.
pub struct Compaction {
    pub interval: Duration,
    pub history: Duration,
    /// The revision at each earlier interval that is still in the history.
    pub marks: VecDeque<(Instant, u64)>,
    /// The number of compactions that have succeeded.
    pub count: u64,
}

impl Compaction {
    /// Returns the revision to compact to, if a compaction is due.
    fn due(&mut self, now: Instant, revision: u64) -> Option<u64> {
        let next = self.marks.back().map_or(now, |mark| mark.0 + self.interval);
        if now >= next {
            self.marks.push_back((next, revision));
        }
        let is_old = |mark: &(Instant, u64)| now >= mark.0 + self.history;
        (self.marks.len() > 1 && is_old(&self.marks[0]))
            .then(|| self.marks.pop_front())?
            .map(|it| it.1)
    }
}

impl Updates {
    /// Writes the keys, and opens the watches.
    pub fn prepare(endpoint: &Endpoint, keys: Keys, watches: usize) -> Result<Updates> {
        let revisions = keys.fill(endpoint, 0)?;
        let mut client = Client::connect(endpoint, 1 + watches)?;
        for connection in 1..=watches {
            client.call(connection, &etcd::watch(keys.prefix))?;
        }
        Ok(Updates { client, keys, revisions, watches: watches as u64, sent: 0, compaction: None })
    }

    /// Sends `rate` updates per second, or one at a time if there is no rate. Returns when the
    /// watches have received all of them.
    ///
    /// If updates cannot be sent on time because too many are in flight, their latency includes the
    /// delay.
    pub fn run(&mut self, rate: Option<u32>, duration: Duration) -> Result<Tally> {
        let pending_max = rate.map_or(1, |_| PENDING_MAX.min(self.revisions.len()));
        let (mut tally, mut pending, mut events) = (Tally::default(), BTreeMap::new(), 0);
        let mut due = Instant::now();
        let (end, mut is_delayed) = (due + duration, false);
        let mut latest = self.revisions.iter().copied().max().unwrap_or(0);
        loop {
            let now = Instant::now();
            while due <= now && now < end && pending.len() < pending_max {
                let (id, number) = self.send_update();
                pending.insert(id, (number, if is_delayed { due } else { now }));
                due += rate.map_or(Duration::ZERO, |rate| Duration::from_secs(1) / rate);
            }
            let is_full = pending.len() == pending_max;
            is_delayed = rate.is_some() && is_full;
            if let Some(revision) = self.compaction.as_mut().and_then(|it| it.due(now, latest)) {
                self.client.send(0, &etcd::compact(revision));
            }
            let expected = tally.latencies.len() as u64 * self.watches;
            if now >= end && pending.is_empty() && events >= expected {
                return Ok(tally);
            }
            ensure!(
                now < end + TIMEOUT,
                "{} updates are pending, and {events} of {expected} events have arrived",
                pending.len()
            );
            let wake = if now >= end {
                end + TIMEOUT
            } else if is_full {
                end
            } else {
                due.min(end)
            };
            for response in self.client.poll(wake)? {
                if response.id.0 > 0 {
                    events +=
                        protobuf::count(response.message().context("a watch was closed")?, 11);
                } else if let Some((number, sent)) = pending.remove(&response.id) {
                    let result = response.message().map(etcd::update_result);
                    let (succeeded, revision) = result.unwrap_or((false, self.revisions[number]));
                    (self.revisions[number], latest) = (revision, latest.max(revision));
                    tally.latencies.extend(succeeded.then(|| sent.elapsed()));
                    tally.errors += u64::from(!succeeded);
                } else if let Some(compaction) = &mut self.compaction {
                    compaction.count += u64::from(response.message().is_some());
                    tally.errors += u64::from(response.message().is_none());
                }
            }
        }
    }

    /// Queues the update of the next key, and returns the request's ID and the key's number.
    fn send_update(&mut self) -> (RequestId, usize) {
        self.sent += 1;
        let number = self.keys.scatter(self.sent);
        let (key, revision) = (self.keys.key(number), self.revisions[number as usize]);
        let request = etcd::compare_and_put(&key, revision, self.keys.value(self.sent));
        (self.client.send(0, &request), number as usize)
    }
}

/// Pseudorandom bytes (xorshift64), from which values are cut.
static NOISE: LazyLock<Vec<u8>> = LazyLock::new(|| {
    let step = |&state: &u64| {
        let state = state ^ state << 13;
        let state = state ^ state >> 7;
        Some(state ^ state << 17)
    };
    std::iter::successors(Some(PRIME), step).flat_map(u64::to_le_bytes).take(4 << 20).collect()
});

/// A prime that is larger than any number of keys.
const PRIME: u64 = 2_654_435_761;
/// The most updates in flight at a fixed rate.
const PENDING_MAX: usize = 64;
/// The limits of one transaction that fills a store. Both systems allow 128 operations.
const BATCH_KEYS_MAX: usize = 128;
const BATCH_BYTES: usize = 512 << 10;
const FILL_CONCURRENCY: usize = 4;

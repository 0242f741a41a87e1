//! Records when the messages of each follower were sent and completed.

use std::collections::BTreeMap;
use std::ops::Range;
use std::time::Duration;

use tokio::time::Instant;

/// A kind of small message. Each has its own stream.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Message {
    /// Complete when it arrives. The others are complete when their response arrives.
    Heartbeat,
    Report,
    Write,
    KeepAlive,
}

#[derive(Default)]
pub(super) struct Observations {
    /// The number of a message is its position, plus 1.
    messages: Vec<Record>,
    pending: BTreeMap<(usize, Message), u64>,
    bulk: Vec<(Instant, usize, usize)>,
}

struct Record {
    follower: usize,
    kind: Message,
    sent: Instant,
    done: Option<Instant>,
}

impl Observations {
    /// Returns the number of the message.
    pub(super) fn on_sent(&mut self, follower: usize, kind: Message) -> u64 {
        self.messages.push(Record { follower, kind, sent: Instant::now(), done: None });
        let number = self.messages.len() as u64;
        self.pending.insert((follower, kind), number);
        number
    }

    pub(super) fn on_done(&mut self, number: u64) {
        self.messages[number as usize - 1].done = Some(Instant::now());
        self.pending.retain(|_, pending| *pending != number);
    }

    pub(super) fn on_failed(&mut self, number: u64) {
        self.pending.retain(|_, pending| *pending != number);
    }

    pub(super) fn is_pending(&self, follower: usize, kind: Message) -> bool {
        self.pending.contains_key(&(follower, kind))
    }

    /// Records bulk data that a follower has received, or has forwarded.
    pub(super) fn on_bulk(&mut self, follower: usize, bytes: usize) {
        self.bulk.push((Instant::now(), follower, bytes));
    }

    pub(super) fn bulk_bytes(&self, follower: usize, period: &Range<Instant>) -> u64 {
        let records = self.bulk.iter().filter(|(at, to, _)| *to == follower && period.contains(at));
        records.map(|(_, _, bytes)| *bytes as u64).sum()
    }

    /// The longest part of the period in which no such message was completed.
    pub(super) fn longest_gap(
        &self,
        follower: usize,
        kind: Message,
        period: &Range<Instant>,
    ) -> Duration {
        let mut times: Vec<Instant> = self.of(follower, kind).filter_map(|it| it.done).collect();
        times.retain(|at| period.contains(at));
        times.extend([period.start, period.end]);
        times.sort();
        times.windows(2).map(|pair| pair[1] - pair[0]).max().unwrap()
    }

    /// The time that `percent` of the heartbeats that arrived in the period have taken at most.
    pub(super) fn heartbeat_latency(
        &self,
        follower: usize,
        percent: usize,
        period: &Range<Instant>,
    ) -> Duration {
        let latency = |it: &Record| Some(it.done.filter(|at| period.contains(at))? - it.sent);
        let mut all: Vec<_> = self.of(follower, Message::Heartbeat).filter_map(latency).collect();
        all.sort();
        all.get(all.len().saturating_sub(1) * percent / 100).copied().unwrap_or(Duration::MAX)
    }

    fn of(&self, follower: usize, kind: Message) -> impl Iterator<Item = &Record> {
        self.messages.iter().filter(move |it| it.follower == follower && it.kind == kind)
    }
}

//! The requests and results of `quicraft top` and `quicraft du`.
//!
//! The results are JSON. Readers ignore unknown fields, so they may differ between versions.

use std::ops::AddAssign;

use serde::{Deserialize, Serialize};

/// How keys are grouped into rows.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Grouping {
    /// Only keys that start with this prefix are counted.
    pub prefix: Vec<u8>,
    /// The number of levels below `prefix` that make up a row. With 0, it is one level, or two for
    /// a key that starts with `/` if `prefix` is empty.
    pub depth: u8,
    /// The number of rows to return. The remaining rows are added up.
    pub limit: u16,
}

/// A request to measure the load on all members.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct TopRequest {
    /// How keys are grouped. Its limit also applies to the clients.
    pub grouping: Grouping,
    /// How long to measure.
    pub interval_ms: u32,
}

/// What clients have asked of one or more nodes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Load {
    /// Requests of all kinds, including rejected ones.
    pub requests: u64,
    /// The requests that are writes.
    pub writes: u64,
    /// The size of the requests.
    pub received_bytes: u64,
    /// The size of the responses and watch events.
    pub sent_bytes: u64,
    /// The watches that are open.
    pub watches: u64,
}

/// The name under which a client's load is counted.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct ClientName {
    /// The name in the client's certificate, or else `anybody@ADDRESS`.
    pub client: String,
    /// The etcd user, if the client has authenticated as one.
    pub user: Option<String>,
}

/// The largest rows of a table, in descending order, and the sum of all rows.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Ranking<K, V> {
    /// The name and the value of each row.
    pub rows: Vec<(K, V)>,
    /// The sum of the rows that are not listed.
    pub other: V,
}

/// The load during one interval.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Top {
    /// The length of the interval.
    pub interval_ms: u64,
    /// The load by client.
    pub clients: Ranking<ClientName, Load>,
    /// The load by key prefix, without the requests that have no key.
    pub prefixes: Ranking<Vec<u8>, Load>,
    /// Whether the load by prefix is estimated from a sample.
    pub is_estimated: bool,
    /// The members, each with the reason if its load is missing.
    pub nodes: Vec<(String, Option<String>)>,
}

/// The data in a group of keys.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Size {
    /// The keys that exist.
    pub keys: u64,
    /// The size of these keys and their values.
    pub bytes: u64,
    /// The overwritten and deleted values that can still be read.
    pub history_versions: u64,
    /// The size of these values and of the deleted keys.
    pub history_bytes: u64,
    /// An estimate of how much the keys and their history count toward the store's limit.
    pub counted_bytes: u64,
}

/// The data in one node's store, by prefix.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Du {
    /// The name of the node.
    pub node: String,
    /// The revision that was measured.
    pub revision: u64,
    /// Whether the node could not confirm with a quorum that the revision is current.
    pub may_be_stale: bool,
    /// The data by key prefix.
    pub prefixes: Ranking<Vec<u8>, Size>,
}

impl Load {
    /// The load of one request.
    pub fn request(is_write: bool, bytes: usize) -> Load {
        let received_bytes = bytes as u64;
        Load { requests: 1, writes: is_write.into(), received_bytes, ..Load::default() }
    }

    /// The load of a response, or of a part of one.
    pub fn response(bytes: usize) -> Load {
        Load { sent_bytes: bytes as u64, ..Load::default() }
    }

    /// The number by which rows are ranked. A request counts as much as a watch, or as 1 KiB.
    pub fn rank(&self) -> u64 {
        let events = self.requests.saturating_add(self.watches).saturating_mul(1024);
        events.saturating_add(self.received_bytes).saturating_add(self.sent_bytes)
    }

    /// The increase of the counters since `earlier`. The watches are those that are open now.
    pub fn since(self, earlier: Load) -> Load {
        Load {
            requests: self.requests.saturating_sub(earlier.requests),
            writes: self.writes.saturating_sub(earlier.writes),
            received_bytes: self.received_bytes.saturating_sub(earlier.received_bytes),
            sent_bytes: self.sent_bytes.saturating_sub(earlier.sent_bytes),
            watches: self.watches,
        }
    }

    /// Multiplies the counters by `factor`, and keeps the number of watches.
    pub fn scaled(self, factor: f64) -> Load {
        let scale = |count: u64| (count as f64 * factor).round() as u64;
        Load {
            requests: scale(self.requests),
            writes: scale(self.writes),
            received_bytes: scale(self.received_bytes),
            sent_bytes: scale(self.sent_bytes),
            watches: self.watches,
        }
    }
}

impl AddAssign for Load {
    fn add_assign(&mut self, more: Load) {
        self.requests = self.requests.saturating_add(more.requests);
        self.writes = self.writes.saturating_add(more.writes);
        self.received_bytes = self.received_bytes.saturating_add(more.received_bytes);
        self.sent_bytes = self.sent_bytes.saturating_add(more.sent_bytes);
        self.watches = self.watches.saturating_add(more.watches);
    }
}

impl Size {
    /// The number by which rows are ranked. A node of 0.1.4 reports only the plain sizes.
    pub fn rank(&self) -> u64 {
        match self.counted_bytes {
            0 => self.bytes.saturating_add(self.history_bytes),
            counted => counted,
        }
    }
}

impl AddAssign for Size {
    fn add_assign(&mut self, more: Size) {
        self.keys = self.keys.saturating_add(more.keys);
        self.bytes = self.bytes.saturating_add(more.bytes);
        self.history_versions = self.history_versions.saturating_add(more.history_versions);
        self.history_bytes = self.history_bytes.saturating_add(more.history_bytes);
        self.counted_bytes = self.counted_bytes.saturating_add(more.counted_bytes);
    }
}

impl<K: Ord, V: Copy + AddAssign> Ranking<K, V> {
    /// Sorts the rows, and moves all but the first `limit` to `other`.
    pub fn keep(&mut self, limit: usize, rank: impl Fn(&V) -> u64) {
        self.rows.sort_by(|a, b| rank(&b.1).cmp(&rank(&a.1)).then_with(|| a.0.cmp(&b.0)));
        for (_, value) in self.rows.drain(limit.min(self.rows.len())..) {
            self.other += value;
        }
    }

    /// The sum of all rows, listed or not.
    pub fn total(&self) -> V {
        let mut total = self.other;
        self.rows.iter().for_each(|(_, value)| total += *value);
        total
    }
}

/// The longest [`Grouping::prefix`].
pub const PREFIX_BYTES_MAX: usize = 1024;
/// The highest [`Grouping::limit`].
pub const ROWS_MAX: u16 = 256;
/// The shortest [`TopRequest::interval_ms`].
pub const INTERVAL_MS_MIN: u32 = 100;
/// The longest [`TopRequest::interval_ms`].
pub const INTERVAL_MS_MAX: u32 = 10_000;

//! Writes seeded revisions of many keys next to narrow and wide watches, and compares the events
//! and the lists with a model. It passes with etcd and with Quicraft, at any size of its batches.

use std::collections::BTreeMap;
use std::ops::Range;

use prost_reflect::{DynamicMessage, Value};
use tokio::task::JoinSet;
use tokio::time::timeout;

use super::open;
use crate::WAIT_TIMEOUT;
use crate::etcd_server::Server;
use crate::rng::Rng;
use crate::rpc::{Connection, ResponseStream};
use crate::web::{Response, send_head};

/// Runs one seed on a store of this many keys, which one revision can delete.
pub async fn run(server: &Server, seed: u64, keys: u64) {
    let mut rng = Rng::new(seed);
    let client = Connection::open(server.address).await;
    let mut model = Model { client, keys, revision: 1, rows: BTreeMap::new(), events: Vec::new() };
    let mut watches = Vec::new();
    for _ in 0..WATCHES {
        watches.push(Watch::draw(&mut rng, keys).start(server, 0).await);
    }

    for _ in 0..ROUNDS {
        model.fill(&mut rng).await;
        for _ in 0..=rng.below(3) {
            match rng.below(3) {
                0 => model.revoke(1 + rng.below(LEASES)).await,
                1 => model.delete(&[draw_range(&mut rng, keys)]).await,
                _ => model.delete(&draw_disjoint_ranges(&mut rng, keys)).await,
            }
            model.check_list(draw_range(&mut rng, keys)).await;
        }
    }
    // Every watch gets a last event, so that a surplus of earlier ones is noticed.
    model.fill(&mut rng).await;
    model.delete(std::slice::from_ref(&(0..keys))).await;

    for _ in 0..WATCHES {
        let from = 1 + rng.below(model.revision);
        watches.push(Watch::draw(&mut rng, keys).start(server, from).await);
    }
    for watch in watches {
        watch.check(&model.events, seed).await;
    }
    if server.is_node() {
        for _ in 0..POLLS {
            model.check_polls(server, &mut rng);
        }
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
struct Event {
    revision: u64,
    key: u64,
    /// The new value; empty for a deletion.
    value: Vec<u8>,
    previous: Option<Vec<u8>>,
}

/// A client, and the state that its writes must have led to.
struct Model {
    client: Connection,
    keys: u64,
    revision: u64,
    /// The value and the lease of each key.
    rows: BTreeMap<u64, (Vec<u8>, u64)>,
    events: Vec<Event>,
}

impl Model {
    /// Creates the missing keys, in ascending or descending transactions. Most have a lease.
    async fn fill(&mut self, rng: &mut Rng) {
        for lease in 1..=LEASES {
            // The lease may exist.
            self.client
                .call("Lease/LeaseGrant", &format!("ID: {lease} TTL: 100000"))
                .await
                .unwrap();
        }
        let mut missing = Vec::from_iter((0..self.keys).filter(|key| !self.rows.contains_key(key)));
        for keys in missing.chunks_mut(OPERATIONS_MAX) {
            if rng.coin() {
                keys.reverse();
            }
            self.revision += 1;
            let mut puts = Vec::new();
            for &key in &*keys {
                let value = "v".repeat(1 + rng.below(60) as usize);
                let lease = rng.below(LEASES + 1);
                puts.push(format!(
                    "{{request_put: {{key: \"{key:07}\" value: \"{value}\" lease: {lease}}}}}"
                ));
                self.rows.insert(key, (value.clone().into(), lease));
                let (revision, value) = (self.revision, value.into());
                self.events.push(Event { revision, key, value, previous: None });
            }
            self.write("KV/Txn", &format!("success: [{}]", puts.join(", "))).await;
        }
    }

    async fn delete(&mut self, ranges: &[Range<u64>]) {
        let existing = ranges.iter().flat_map(|range| self.rows.range(range.clone()));
        self.remove(existing.map(|(key, _)| *key).collect());
        let delete = |range| format!("{{request_delete_range: {{{}}}}}", range_fields(range));
        let deletes = Vec::from_iter(ranges.iter().map(delete));
        self.write("KV/Txn", &format!("success: [{}]", deletes.join(", "))).await;
    }

    async fn revoke(&mut self, lease: u64) {
        let attached = self.rows.iter().filter(|(_, row)| row.1 == lease);
        let attached = Vec::from_iter(attached.map(|(key, _)| *key));
        if !attached.is_empty() {
            self.remove(attached);
            self.write("Lease/LeaseRevoke", &format!("ID: {lease}")).await;
        }
    }

    fn remove(&mut self, keys: Vec<u64>) {
        self.revision += u64::from(!keys.is_empty());
        for key in keys {
            let previous = self.rows.remove(&key).map(|(value, _)| value);
            self.events.push(Event { revision: self.revision, key, value: Vec::new(), previous });
        }
    }

    async fn write(&mut self, method: &str, request: &str) {
        let response = self.client.call(method, request).await.unwrap();
        assert_eq!(super::revision(&response), Some(self.revision), "{method}: {response}");
    }

    /// Follows a key and a prefix with the long polls of `/kv`, from a past revision.
    fn check_polls(&self, server: &Server, rng: &mut Rng) {
        let key = format!("{:07}", rng.below(self.keys));
        let prefix = &key[..4 + rng.index(4)];
        for (parameter, name) in [("key", &key[..]), ("prefix", prefix)] {
            let start = 1 + rng.below(self.revision);
            let (mut after, mut seen) = (start, Vec::new());
            while after < self.revision {
                let request =
                    format!("GET /kv?{parameter}={name}&after={after}&wait=0s HTTP/1.0\r\n");
                let Response { code, head, body } = send_head(server.address, &request).unwrap();
                let revision =
                    head.lines().find_map(|line| line.strip_prefix("quicraft-revision: "));
                after = revision.expect(&body).parse().unwrap();
                match (parameter, code) {
                    ("key", 200) => seen.push((after, key.clone(), body)),
                    ("key", 404) => seen.push((after, key.clone(), String::new())),
                    ("key", 304) => {}
                    _ => seen.extend(parse_changes(&body)),
                }
            }

            let expected = self.events.iter().map(|Event { revision, key, value, .. }| {
                (*revision, format!("{key:07}"), String::from_utf8(value.clone()).unwrap())
            });
            let expected = expected.filter(|(at, key, _)| *at > start && key.starts_with(name));
            assert_eq!(seen, Vec::from_iter(expected), "{parameter} {name} after {start}");
        }
    }

    async fn check_list(&mut self, range: Range<u64>) {
        let mut list = self.client.open_stream("KV/Range", &range_fields(&range)).await.unwrap();
        let response = list.next().await.unwrap().unwrap_or_else(|| panic!("{}", list.error()));
        let listed = items(&response, "kvs").map(|row| (key_of(&row), bytes(&row, "value")));
        let expected = self.rows.range(range.clone()).map(|(key, row)| (*key, row.0.clone()));
        assert!(listed.eq(expected), "the list of {range:?} at revision {}", self.revision);
    }
}

#[derive(Debug)]
struct Watch {
    keys: Range<u64>,
    filter: Option<&'static str>,
    has_previous: bool,
    allows_fragments: bool,
}

/// A watch whose events a task collects.
struct OpenWatch {
    watch: Watch,
    from: u64,
    events: tokio::sync::mpsc::UnboundedReceiver<Event>,
    _reader: JoinSet<()>,
}

impl Watch {
    fn draw(rng: &mut Rng, keys: u64) -> Watch {
        let first = rng.below(keys);
        let keys = match rng.below(6) {
            0..3 => first..first + 1,
            3..5 => first..first + 1 + rng.below(1 + keys / 50),
            _ => draw_range(rng, keys),
        };
        let filter = *rng.pick(&[None, None, None, Some("NOPUT"), Some("NODELETE")]);
        Watch { keys, filter, has_previous: rng.coin(), allows_fragments: rng.permille(250) }
    }

    async fn start(self, server: &Server, from: u64) -> OpenWatch {
        let Watch { keys, filter, has_previous, allows_fragments } = &self;
        let range = match keys.end - keys.start {
            1 => format!("key: \"{:07}\"", keys.start),
            _ => range_fields(keys),
        };
        let request = format!(
            "{range} start_revision: {from} prev_kv: {has_previous} fragment: {allows_fragments} \
             filters: [{}]",
            filter.unwrap_or_default()
        );
        let stream = open(&mut Connection::open(server.address).await, &request).await;

        let (sender, events) = tokio::sync::mpsc::unbounded_channel();
        let mut reader = JoinSet::new();
        reader.spawn(read(stream, *allows_fragments, move |event| drop(sender.send(event))));
        OpenWatch { watch: self, from, events, _reader: reader }
    }

    fn reports(&self, event: &Event) -> bool {
        let excluded_by = if event.value.is_empty() { "NODELETE" } else { "NOPUT" };
        self.keys.contains(&event.key) && self.filter != Some(excluded_by)
    }
}

impl OpenWatch {
    async fn check(mut self, all: &[Event], seed: u64) {
        let OpenWatch { watch, from, events, .. } = &mut self;
        for event in all.iter().filter(|event| event.revision >= *from && watch.reports(event)) {
            let previous = if watch.has_previous { event.previous.clone() } else { None };
            let expected = Event { previous, ..event.clone() };
            let received = timeout(WAIT_TIMEOUT, events.recv()).await.ok().flatten();
            assert_eq!(received, Some(expected), "seed {seed}: {watch:?} from revision {from}");
        }
    }
}

/// Reads a watch's events, and checks that only a fragment ends inside a revision.
async fn read(mut stream: ResponseStream, allows_fragments: bool, on_event: impl Fn(Event)) {
    let mut complete = 0;
    while let Ok(Some(response)) = stream.next().await {
        let events = Vec::from_iter(items(&response, "events").map(|event| parse_event(&event)));
        assert!(events.first().expect("a response has events").revision > complete);
        let is_fragment = field(&response, "fragment").as_bool().unwrap();
        assert!(allows_fragments || !is_fragment);
        if !is_fragment {
            complete = events[events.len() - 1].revision;
        }
        events.into_iter().for_each(&on_event);
    }
}

fn parse_event(event: &DynamicMessage) -> Event {
    let row = |name| field(event, name).as_message().unwrap().clone();
    let current = row("kv");
    Event {
        revision: field(&current, "mod_revision").as_i64().unwrap() as u64,
        key: key_of(&current),
        value: bytes(&current, "value"),
        previous: event.has_field_by_name("prev_kv").then(|| bytes(&row("prev_kv"), "value")),
    }
}

/// The revision, key and value of each change in the response to a long poll.
fn parse_changes(body: &str) -> Vec<(u64, String, String)> {
    let page: serde_json::Value = serde_json::from_str(body).expect(body);
    let parse = |change: &serde_json::Value| {
        let text = |name: &str| change[name].as_str().unwrap_or_default().to_owned();
        (change["revision"].as_u64().unwrap(), text("key"), text("value"))
    };
    page["changes"].as_array().expect(body).iter().map(parse).collect()
}

/// A range that is not empty.
fn draw_range(rng: &mut Rng, keys: u64) -> Range<u64> {
    let (a, b) = (rng.below(keys), rng.below(keys));
    a.min(b)..a.max(b) + 1
}

/// Up to four ranges in descending order, so that their keys do not ascend throughout.
fn draw_disjoint_ranges(rng: &mut Rng, keys: u64) -> Vec<Range<u64>> {
    let mut bounds = Vec::from_iter((0..8).map(|_| rng.below(keys + 1)));
    bounds.sort_unstable();
    bounds.dedup();
    bounds.as_chunks().0.iter().rev().map(|&[start, end]| start..end).collect()
}

fn range_fields(range: &Range<u64>) -> String {
    format!("key: \"{:07}\" range_end: \"{:07}\"", range.start, range.end)
}

fn field(message: &DynamicMessage, name: &str) -> Value {
    message.get_field_by_name(name).unwrap().into_owned()
}

fn items(message: &DynamicMessage, name: &str) -> impl Iterator<Item = DynamicMessage> {
    let Value::List(items) = field(message, name) else { panic!("{name} is not a list") };
    items.into_iter().map(|item| item.as_message().unwrap().clone())
}

fn bytes(message: &DynamicMessage, name: &str) -> Vec<u8> {
    field(message, name).as_bytes().unwrap().to_vec()
}

fn key_of(row: &DynamicMessage) -> u64 {
    String::from_utf8(bytes(row, "key")).unwrap().parse().unwrap()
}

/// The number of watches that are open throughout, and of those that read the history afterward.
const WATCHES: usize = 16;
const POLLS: usize = 4;
const ROUNDS: usize = 3;
const LEASES: u64 = 2;
/// The default limit on the operations of a transaction.
const OPERATIONS_MAX: usize = 128;

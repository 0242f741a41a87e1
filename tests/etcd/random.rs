//! Sends random requests while watches are open. Responses and events must match etcd 3.5.1.
//!
//! The repository stores checksums of etcd's responses to one request sequence. Given a real etcd,
//! `tests/compat/run random` compares any number of other sequences.

use std::fmt::Write as _;
use std::sync::{Arc, Mutex};

use harness::etcd_server::Server;
use harness::rng::Rng;
use harness::rpc::{Connection, ResponseStream, text};
use harness::{WAIT_TIMEOUT, until};
use prost_reflect::{DynamicMessage, Value};
use tokio::time::timeout;

use crate::generator::{Generator, KEYS, TTL_STEP_S};

const REQUESTS: usize = 5000;
const GOLDEN_FILE: &str = "tests/golden/etcd-3.5-random.txt";

#[tokio::test]
async fn random_requests_get_the_recorded_responses() {
    let server = Server::start().await;
    let exchanges = run(&server, 1, REQUESTS).await;
    let sums: Vec<_> = exchanges.iter().map(|it| crc32fast::hash(it.as_bytes())).collect();
    if std::env::var_os("UPDATE_GOLDENFILES").is_some() {
        let mut record = String::new();
        for line in sums.chunks(10) {
            let line: Vec<_> = line.iter().map(|sum| format!("{sum:08x}")).collect();
            writeln!(record, "{}", line.join(" ")).unwrap();
        }
        std::fs::write(GOLDEN_FILE, record).unwrap();
        return;
    }
    let record = std::fs::read_to_string(GOLDEN_FILE).unwrap();
    let recorded: Vec<_> =
        record.split_whitespace().map(|sum| u32::from_str_radix(sum, 16).unwrap()).collect();
    if let Some(other) = (0..sums.len()).find(|&at| recorded.get(at) != Some(&sums[at])) {
        let before = &exchanges[other.saturating_sub(5)..=other];
        panic!(
            "the last response differs from etcd's; `tests/compat/run random` shows how\n{}",
            before.join("\n")
        );
    }
    assert_eq!(sums.len(), recorded.len());
}

/// The environment variable `SEED` reproduces a sequence, and `REQUESTS` sets the total count.
#[tokio::test]
#[ignore = "needs etcd; tests/compat/run random"]
async fn random_requests_get_the_responses_of_a_running_etcd() {
    let number = |name| std::env::var(name).ok().map(|text| text.parse::<u64>().unwrap());
    let program = std::env::var_os("ETCD").expect("set ETCD to the path of the etcd binary");
    let first = number("SEED").unwrap_or(1000);
    let all = number("REQUESTS").unwrap_or(100_000) as usize;
    for (seed, sent) in (first..).zip((0..all).step_by(REQUESTS)) {
        let requests = REQUESTS.min(all - sent);
        let node = Server::start_node().await;
        let etcd = Server::start_etcd(&program).await;
        let (ours, theirs) = tokio::join!(run(&node, seed, requests), run(&etcd, seed, requests));
        if let Some(at) = (0..ours.len()).find(|&at| ours[at] != theirs[at]) {
            let before = ours[at.saturating_sub(5)..at].join("\n");
            panic!("SEED={seed}\n{before}\nquicraft:\n{}\netcd:\n{}", ours[at], theirs[at]);
        }
        println!("SEED={seed}: {} exchanges are equal", ours.len());
    }
}

/// Sends the requests of one seed. Returns each request with its response, then the watch events.
async fn run(server: &Server, seed: u64, requests: usize) -> Vec<String> {
    let mut client = Connection::open(server.address).await;
    client.ttl_step_s = TTL_STEP_S as i64;
    let mut watches = Vec::new();
    for (request, end) in WATCHES {
        watches.push(Watch::start(&mut client, request, end).await);
    }
    let mut exchanges = Vec::with_capacity(requests + watches.len());
    let mut generator = Generator { rng: Rng::new(seed), revision: 1, compacted: 0 };
    while exchanges.len() < requests {
        let exchange = match generator.rng.permille(20) {
            true => watch_history(&mut client, &mut generator).await,
            false => {
                let (method, request) = generator.request();
                if method == "KV/Compact" && generator.revision > 1 {
                    // Let the watch catch up first, because compaction cancels a lagging watch.
                    watches[0].wait_for_revision(generator.revision).await;
                    client.call("KV/Range", "key: \"a\"").await.unwrap();
                }
                let response = client.call(method, &request).await.unwrap();
                generator.revision = revision(&response).unwrap_or(generator.revision);
                if response.starts_with("CompactionResponse") {
                    let number = request.split(' ').nth(1).expect("the request has no revision");
                    generator.compacted = number.parse().unwrap();
                }
                format!("> {method} {request}\n{response}")
            }
        };
        exchanges.push(exchange);
    }
    // Put and delete every key, so that each watch has a known last event.
    let put = |key: &&[u8]| format!("{{request_put: {{key: \"{}\"}}}}", key.escape_ascii());
    let puts: Vec<_> = KEYS.iter().map(put).collect();
    client.call("KV/Txn", &format!("success: [{}]", puts.join(", "))).await.unwrap();
    let all = "key: \"\\000\" range_end: \"\\000\"";
    let response = client.call("KV/DeleteRange", all).await.unwrap();
    let last = revision(&response).unwrap();
    for watch in watches {
        exchanges.push(watch.finish(last).await);
    }
    exchanges
}

/// Parses the revision from a response header.
fn revision(response: &str) -> Option<u64> {
    let (_, rest) = response.split_once("header{revision:")?;
    rest.split_once('}')?.0.parse().ok()
}

/// Puts a key, then watches from an older revision until the watch has reported that put.
async fn watch_history(client: &mut Connection, generator: &mut Generator) -> String {
    let key = generator.rng.pick(KEYS).escape_ascii();
    let response = client.call("KV/Put", &format!("key: \"{key}\"")).await.unwrap();
    generator.revision = revision(&response).unwrap();
    let end = generator.rng.pick(&["", "range_end: \"\\000\" "]);
    let start = generator.old_revision().clamp(1, generator.revision);
    let start = start + u64::from(start == generator.compacted);
    let request = format!("key: \"{key}\" {end}start_revision: {start} prev_kv: true");
    let mut watch = open(client, &request).await;
    let mut text = format!("> put {key}, watch {request}\n");
    let mut last = 0;
    while last < generator.revision {
        let message = timeout(WAIT_TIMEOUT, watch.next()).await.expect(&text);
        let message = message.unwrap().expect("the watch stream closed");
        for (revision, event) in events(&message) {
            last = revision;
            text += &event;
        }
        if let Some(Value::I64(oldest @ 1..)) =
            message.get_field_by_name("compact_revision").as_deref()
        {
            return text + &format!("compacted: {oldest}");
        }
    }
    text
}

async fn open(client: &mut Connection, request: &str) -> ResponseStream {
    let request = format!("create_request: {{{request}}}");
    let mut response = client.open_stream("Watch/Watch", &request).await.unwrap();
    response.next().await.unwrap().expect("the watch was not created");
    response
}

/// Returns the revision and the text of each event in a watch response.
fn events(message: &DynamicMessage) -> Vec<(u64, String)> {
    let field = message.get_field_by_name("events");
    let events = field.as_deref().and_then(Value::as_list).unwrap_or_default();
    let one = |event: &Value| {
        let event = event.as_message().unwrap();
        let key = event.get_field_by_name("kv").unwrap();
        let revision = key.as_message().unwrap().get_field_by_name("mod_revision").unwrap();
        (revision.as_i64().unwrap() as u64, format!("{}\n", text(event)))
    };
    events.iter().map(one).collect()
}

/// A watch that collects events in the background while the requests are sent.
struct Watch {
    request: &'static str,
    /// The number of revisions by which the watch's last event precedes the final revision.
    end: u64,
    seen: Arc<Mutex<(u64, String)>>,
}

impl Watch {
    async fn start(client: &mut Connection, request: &'static str, end: u64) -> Watch {
        let mut response = open(client, request).await;
        let seen = Arc::new(Mutex::new((0, String::new())));
        let shared = Arc::clone(&seen);
        tokio::spawn(async move {
            while let Ok(Some(message)) = response.next().await {
                let mut seen = shared.lock().unwrap();
                for (revision, event) in events(&message) {
                    seen.0 = revision;
                    seen.1 += &event;
                }
            }
        });
        Watch { request, end, seen }
    }

    /// Waits until the watch has received an event at or after `revision`.
    async fn wait_for_revision(&self, revision: u64) {
        until("an event", async || (self.seen.lock().unwrap().0 >= revision).then_some(())).await;
    }

    async fn finish(self, last: u64) -> String {
        self.wait_for_revision(last - self.end).await;
        format!("> watch {}\n{}", self.request, self.seen.lock().unwrap().1)
    }
}

/// Each background watch's request and `end` offset. A run finishes by putting and then deleting
/// all keys. No watch sets `prev_kv`, because a compaction may remove the previous values first.
const WATCHES: [(&str, u64); 5] = [
    ("key: \"\\000\" range_end: \"\\000\"", 0),
    ("key: \"b\"", 0),
    ("key: \"a\" range_end: \"bb\"", 0),
    ("key: \"b\" range_end: \"\\000\" filters: NODELETE", 1),
    ("key: \"a\\000\" range_end: \"bc\" filters: NOPUT", 0),
];

//! Sends a seeded sequence of etcd requests while watches are open, and records the responses.

mod generator;
pub mod large_revisions;

use std::sync::{Arc, Mutex};

use prost_reflect::{DynamicMessage, Value};
use tokio::time::timeout;

use self::generator::{Generator, KEYS, TTL_STEP_S};
use crate::etcd_server::Server;
use crate::rng::Rng;
use crate::rpc::{Connection, ResponseStream, text};
use crate::{WAIT_TIMEOUT, until};

/// The length of a complete sequence.
pub const REQUESTS: usize = 5000;

/// Sends the requests of one seed. Returns each request with its response, then the watch events.
pub async fn run(server: &Server, seed: u64, requests: usize) -> Vec<String> {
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

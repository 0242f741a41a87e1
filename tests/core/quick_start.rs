//! The README's first command, without any setting, and with more values than its nodes cache.
//!
//! Modes: native only, because `quicraft cluster` starts native nodes.

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;

use harness::documents::run_until;
use harness::storage::{open_value_files, until_evicted, write_until_dictionary};
use harness::supervisor::Supervisor;
use harness::values::incompressible;
use harness::{WAIT_TIMEOUT, until, workload};
use quicraft::client::Client;

/// The default `value_cache`.
const CACHE_BYTES: u64 = 32 << 20;
const NODES: [&str; 3] = ["n1", "n2", "n3"];

#[tokio::test]
async fn compressed_and_evicted_values_survive_sigkill_of_all_processes() {
    let root = tempfile::tempdir().unwrap();
    let dir = root.path();
    let supervisor = Supervisor::start(dir);
    let client = connect(dir).await;
    let log = |name| fs::read_to_string(dir.join(format!("data/{name}.log"))).unwrap();
    let put = async |value| _ = client.put("sample", value).await.unwrap();
    write_until_dictionary(put, || NODES.map(log).concat()).await;

    let mut rows = BTreeMap::new();
    let mut write = async |count| {
        for _ in 0..count {
            let key = format!("key/{:04}", rows.len()).into_bytes();
            let value = [incompressible(192 << 10), vec![0; 64 << 10]].concat();
            client.put(&key, &value).await.unwrap();
            rows.insert(key, value);
        }
    };
    // A snapshot follows each 32 MiB of the WAL, and the second one evicts values.
    write(360).await;
    until_all_have_evicted(&supervisor, dir).await;
    // These values are only in the WAL.
    write(3).await;
    supervisor.kill().await;

    let supervisor = Supervisor::restart(dir);
    assert!(workload::rows(&connect(dir).await, "key/").await == rows);
    until_all_have_evicted(&supervisor, dir).await;
}

async fn connect(dir: &Path) -> Client {
    run_until(dir, "quicraft put ready yes", |_| true);
    let settings: toml::Table =
        fs::read_to_string(dir.join("certs/client.toml")).unwrap().parse().unwrap();
    let endpoints = settings["endpoints"].as_array().unwrap().iter();
    let builder = Client::builder().endpoints(endpoints.map(|it| it.as_str().unwrap().to_owned()));
    builder.certs(dir.join("certs"), "client").timeout(WAIT_TIMEOUT).connect().await.unwrap()
}

async fn until_all_have_evicted(supervisor: &Supervisor, dir: &Path) {
    for name in NODES {
        let data = dir.join("data").join(name).canonicalize().unwrap();
        let is_owner = |pid: &u32| open_value_files(*pid).iter().any(|it| it.starts_with(&data));
        let pid = until("value files", async || supervisor.nodes().into_iter().find(is_owner));
        until_evicted(pid.await, &data, CACHE_BYTES).await;
    }
}

//! Sends random requests while watches are open. Responses and events must match etcd 3.5.1.
//!
//! The repository stores checksums of etcd's responses to one request sequence. Given a real etcd,
//! `tests/compat/run random` compares any number of other sequences.

use std::fmt::Write as _;

use harness::etcd_server::Server;
use harness::random_requests::{REQUESTS, large_revisions, run};
use harness::test_size;

const GOLDEN_FILE: &str = "tests/golden/etcd-3.5-random.txt";

#[tokio::test]
async fn random_requests_get_the_recorded_responses() {
    compare_with_record(&Server::start().await).await;
}

#[tokio::test]
async fn the_recorded_responses_do_not_depend_on_the_size_of_batches() {
    // Only etcd's responses are recorded.
    if std::env::var_os("UPDATE_GOLDENFILES").is_none() {
        for items in 1..=8 {
            println!("batches of {items}");
            compare_with_record(&Server::start_node_with_batches_of(items).await).await;
        }
    }
}

#[tokio::test]
async fn watches_report_their_part_of_revisions_of_many_batches() {
    for items in 1..=8 {
        for round in 0..test_size(1, 10) {
            let server = Server::start_node_with_batches_of(items).await;
            large_revisions::run(&server, 10 * round + items as u64, test_size(100, 400)).await;
        }
    }
}

async fn compare_with_record(server: &Server) {
    let is_recording = std::env::var_os("UPDATE_GOLDENFILES").is_some();
    let requests = if is_recording { REQUESTS } else { test_size(400, REQUESTS) };
    let mut exchanges = run(server, 1, requests).await;
    if requests < REQUESTS {
        // The events of the background watches are recorded only for the complete sequence.
        exchanges.truncate(requests);
    }
    let sums: Vec<_> = exchanges.iter().map(|it| crc32fast::hash(it.as_bytes())).collect();
    if is_recording {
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
    assert_eq!(sums.len(), test_size(requests, recorded.len()));
}

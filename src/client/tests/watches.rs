//! Tests of watches against faulty nodes.

use std::future::poll_fn;
use std::pin::Pin;
use std::time::Duration;

use futures_core::Stream;
use tokio::time::timeout;

use super::fake::{Cluster, LONG_TIMEOUT};
use crate::client::{Builder, Error, WatchStream, blocking, prefix};

/// The number of changes in each revision, starting at revision 2.
const CHANGES: [usize; 4] = [1, 5, 1, 4];

/// Installs [`CHANGES`] as the cluster's history. Each key encodes its position.
fn history(cluster: &Cluster) -> Vec<(u64, String)> {
    let revisions = (2..).zip(CHANGES);
    let changes = revisions.flat_map(|(revision, count)| {
        (0..count).map(move |number| (revision, format!("{revision}/{}", count - number)))
    });
    let changes: Vec<_> = changes.collect();
    cluster.with(|shared| shared.history.changes.clone_from(&changes));
    changes
}

#[allow(clippy::unwrap_used, reason = "test code, though not in a test function")]
async fn next(stream: &mut WatchStream) -> (u64, String) {
    let change = timeout(LONG_TIMEOUT, stream.next()).await.unwrap().unwrap();
    (change.revision, String::from_utf8(change.key.to_vec()).unwrap())
}

#[tokio::test]
async fn an_interrupted_watch_resumes_without_gaps_or_duplicates() {
    let cluster = Cluster::start(2);
    let client = cluster.client().await;
    let changes = history(&cluster);
    // Cut the stream after `first` of its six messages, and again after `second` more.
    for (first, second) in (0..6).flat_map(|first| (0..4).map(move |second| (first, second))) {
        cluster.with(|shared| {
            shared.history.cuts = [first, second].into();
            shared.history.requests.clear();
        });
        let mut stream = client.watch(prefix("")).since(2).start().await.unwrap();
        for (number, change) in changes.iter().enumerate() {
            assert_eq!(next(&mut stream).await, *change, "cut after {first} and {second}");
            let rest = changes.get(number + 1).map_or(6, |next| next.0);
            assert_eq!(stream.revision(), rest - 1);
        }
        assert!(cluster.with(|shared| shared.history.requests.len()) > 1);
    }
}

#[tokio::test]
async fn revisions_are_complete_even_if_split_across_messages() {
    let cluster = Cluster::start(1);
    let client = cluster.client().await;
    history(&cluster);
    for cut in 0..8 {
        cluster.with(|shared| shared.history.cuts = [cut].into());
        let mut stream = client.watch(prefix("")).since(2).start().await.unwrap();
        for (revision, count) in (2..).zip(CHANGES) {
            let changes = timeout(LONG_TIMEOUT, stream.next_revision()).await.unwrap().unwrap();
            assert!(changes.iter().all(|change| change.revision == revision));
            assert_eq!((changes.len(), stream.revision()), (count, revision), "cut after {cut}");
        }
    }
}

#[tokio::test]
async fn canceled_calls_lose_no_changes() {
    let cluster = Cluster::start(1);
    let client = cluster.client().await;
    let mut stream = client.watch(prefix("")).start().await.unwrap();
    cluster.with(|shared| shared.history.cuts = [3, 2, 1].into());
    let changes = history(&cluster);
    let mut seen = Vec::new();
    while seen.len() < changes.len() {
        tokio::select! {
            biased;
            change = next(&mut stream) => seen.push(change),
            () = tokio::task::yield_now() => {}
        }
    }
    assert_eq!(seen, changes);
}

#[tokio::test]
async fn a_compacted_watch_reports_it_once_and_resumes_at_the_oldest_revision() {
    let cluster = Cluster::start(1);
    let client = cluster.client().await;
    let changes = history(&cluster);
    cluster.with(|shared| shared.history.oldest = 4);
    let mut stream = client.watch(prefix("")).since(2).start().await.unwrap();
    let item = poll_fn(|context| Pin::new(&mut stream).poll_next(context)).await;
    assert_eq!(item, Some(Err(Error::Compacted { oldest: 4 })));
    assert_eq!(stream.revision(), 3);
    let item = poll_fn(|context| Pin::new(&mut stream).poll_next(context)).await;
    assert_eq!(item.unwrap().unwrap().key, changes[6].1);
    assert_eq!(next(&mut stream).await, changes[7]);

    // The history is compacted while a running watch has received only part of a revision.
    cluster.with(|shared| (shared.history.oldest, shared.history.cuts) = (2, [2].into()));
    let mut stream = client.watch(prefix("")).since(2).start().await.unwrap();
    for change in &changes[..4] {
        assert_eq!(next(&mut stream).await, *change);
    }
    cluster.with(|shared| shared.history.oldest = 5);
    assert_eq!(stream.next().await, Err(Error::Compacted { oldest: 5 }));
    assert_eq!(next(&mut stream).await, changes[7]);
}

#[tokio::test]
async fn the_blocking_client_iterates_over_changes() {
    let cluster = Cluster::start(1);
    let changes = history(&cluster);
    let options = cluster.options(1);
    let read = move || {
        let client = blocking::Client::connect(Builder::from(options)).unwrap();
        let stream = client.changes(client.watch(prefix("")).since(2)).unwrap();
        stream.take(changes.len()).map(|change| change.unwrap().revision).collect::<Vec<_>>()
    };
    let revisions = tokio::task::spawn_blocking(read).await.unwrap();
    assert_eq!(revisions, [2, 3, 3, 3, 3, 3, 4, 5, 5, 5, 5]);
}

#[tokio::test]
async fn a_watch_fails_over_from_an_unresponsive_node() {
    let cluster = Cluster::start(3);
    let client = cluster.client().await;
    let mut stream = client.watch(prefix("")).start().await.unwrap();
    // The node keeps the connection alive, and the watch has no pending request to time out.
    cluster.with(|shared| (shared.mute, shared.leader) = (vec![1], 2));
    let changes = history(&cluster);
    assert_eq!(next(&mut stream).await, changes[0]);
    assert_ne!(cluster.with(|shared| shared.history.requests.last().unwrap().0), 1);
}

#[tokio::test]
async fn a_watch_waits_for_a_leader_and_is_canceled_on_drop() {
    let cluster = Cluster::start(1);
    let client = cluster.client().await.with_timeout(Duration::from_secs(3));
    cluster.with(|shared| shared.history.cuts = [1].into());
    let mut stream = client.watch(prefix("")).start().await.unwrap();
    cluster.with(|shared| shared.leader = 0);
    let changes = history(&cluster);
    for change in &changes[..2] {
        assert_eq!(next(&mut stream).await, *change);
    }
    // The watch must keep retrying for longer than the client's timeout.
    let outage = async {
        tokio::time::sleep(client.timeout()).await;
        let requests = cluster.with(|shared| shared.history.requests.len());
        cluster.until(|shared| shared.history.requests.len() > requests.max(4)).await;
    };
    tokio::select! {
        change = stream.next() => panic!("{change:?}"),
        () = outage => {}
    }
    cluster.with(|shared| shared.leader = 1);
    assert_eq!(next(&mut stream).await, changes[2]);
    drop(stream);
    cluster.until(|shared| shared.history.canceled == 1).await;
    client.close().await;
    assert_eq!(client.watch(prefix("")).start().await.err(), Some(Error::Closed));
}

//! `Client::list` and `scan --depth`, compared with folding all keys.

use harness::{Bootstrap, Cluster, test_native_and_etcd};
use quicraft::client::{Client, Error, ListEntry, ListRequest, ScanMode, Sort, key, prefix};

test_native_and_etcd! {
    every_listing_equals_the_folded_keys,
    a_listing_stays_at_its_revision_through_writes_and_a_failover,
    the_command_prints_folders_and_pages_through_them,
}

/// Neighbors in byte order around the delimiter, and folders that are larger than the first pages.
fn keys() -> Vec<Vec<u8>> {
    let single = ["/", "//", "a", "a.", "a/", "a//", "a//b", "a/b", "a/b/c", "a/b0", "a0", "a0/x"];
    let mut keys = Vec::from(single.map(|key| key.as_bytes().to_vec()));
    keys.extend([&b"\xff"[..], b"\xff/\xff", b"\xff\xff/"].map(<[u8]>::to_vec));
    for number in 0..20 {
        keys.extend(["b/big/", "b/flat", "c/1/2/"].map(|it| format!("{it}{number}").into_bytes()));
    }
    keys.sort();
    keys
}

/// Writes [`keys`], each with itself as the value.
async fn fill(client: &Client) {
    let txn = keys().into_iter().fold(client.txn(), |txn, it| txn.then(key(&*it).put(it)));
    txn.commit().await.unwrap();
}

/// The name of an entry, and its value unless it is a folder.
type Entry = (Vec<u8>, Option<Vec<u8>>);

fn entry_of(entry: ListEntry) -> Entry {
    match entry {
        ListEntry::Key(row) => (row.key.to_vec(), Some(row.value.to_vec())),
        ListEntry::Folder(prefix) => (prefix.to_vec(), None),
    }
}

fn folded(request: &ListRequest) -> Vec<Entry> {
    let scan = &request.scan;
    let mut entries = Vec::new();
    for key in keys() {
        let Some(rest) = key.strip_prefix(&*request.prefix) else { continue };
        if key < scan.from || scan.to.as_ref().is_some_and(|to| key >= *to) {
            continue;
        }
        let levels = Vec::from_iter(rest.split(|byte| *byte == b'/'));
        entries.push(if levels.len() > request.depth {
            ([&*request.prefix, &levels[..request.depth].join(&b'/'), b"/"].concat(), None)
        } else {
            (key.clone(), Some(if scan.mode == ScanMode::Rows { key } else { Vec::new() }))
        });
    }
    entries.dedup();
    if scan.reverse {
        entries.reverse();
    }
    entries.truncate(scan.limit as usize);
    entries
}

async fn every_listing_equals_the_folded_keys(mode: Bootstrap) {
    let cluster = Cluster::builder().mode(mode).start().await;
    let client = cluster.client().await;
    fill(&client).await;
    let bounds = [("", None), ("a/b", None), ("b/big/15", Some("c/1/2/3")), ("", Some("a/"))];
    for prefix in [&b""[..], b"a", b"a/", b"a//", b"b/", b"b/fl", b"\xff", b"none"] {
        for (depth, (from, to)) in (1..=3).flat_map(|depth| bounds.map(|it| (depth, it))) {
            for (limit, reverse, mode) in [
                (u64::MAX, false, ScanMode::Rows),
                (u64::MAX, true, ScanMode::Rows),
                (5, false, ScanMode::Keys),
                (3, true, ScanMode::Keys),
                (0, false, ScanMode::Rows),
            ] {
                let mut request = ListRequest::new(prefix, depth);
                let scan = &mut request.scan;
                (scan.from, scan.to) = (from.into(), to.map(Vec::from));
                (scan.limit, scan.reverse, scan.mode) = (limit, reverse, mode);
                let mut stream = client.list(request.clone()).await.unwrap();
                let mut entries = Vec::new();
                while let Some(entry) = stream.next().await.unwrap() {
                    entries.push(entry_of(entry));
                }
                assert_eq!(entries, folded(&request), "{request:?}");
            }
        }
    }

    let mut sorted = ListRequest::new("", 1);
    sorted.scan.sort = Sort::Value;
    for invalid in [ListRequest::new("", 0), sorted] {
        assert!(matches!(client.list(invalid).await, Err(Error::Invalid { .. })));
    }
}

async fn a_listing_stays_at_its_revision_through_writes_and_a_failover(mode: Bootstrap) {
    let mut cluster = Cluster::builder().size(3).mode(mode).start().await;
    let client = cluster.client().await;
    fill(&client).await;
    let request = ListRequest::new("", 2);
    let mut stream = client.list(request.clone()).await.unwrap();
    let mut overtaken = client.list(request.clone()).await.unwrap();
    let removed = client.delete_keys(prefix("")).await.unwrap();
    assert_eq!(stream.revision(), removed.revision - 1);
    let leader = cluster.leader().await;
    cluster.kill9(leader);

    let mut entries = Vec::new();
    while let Some(entry) = stream.next().await.unwrap() {
        entries.push(entry_of(entry));
    }
    assert_eq!(entries, folded(&request));

    client.compact(removed.revision).await.unwrap();
    let error = loop {
        match overtaken.next().await {
            Ok(entry) => assert!(entry.is_some(), "the listing has ended early"),
            Err(error) => break error,
        }
    };
    assert_eq!(error, Error::Compacted { oldest: removed.revision });
}

async fn the_command_prints_folders_and_pages_through_them(mode: Bootstrap) {
    let cluster = Cluster::builder().mode(mode).start().await;
    fill(&cluster.client().await).await;
    for (flags, expected) in [
        ("a --depth 1", "a\ta\na.\ta.\na/\na0\ta0\na0/\n"),
        ("a/ --depth 1 --keys-only", "a/\na//\na/b\na/b/\na/b0\n"),
        ("a --depth 1 --keys-only --limit 3", "a\na.\na/\n"),
        ("a --depth 1 --keys-only --limit 2 --from a/", "a/\na0\n"),
        ("a --depth 1 --keys-only --reverse --to a/", "a.\na\n"),
        ("b/ --depth 1 --count", "21\n"),
        ("c/ --depth 2 -o json", "{\"folder\":\"c/1/2/\"}\n"),
        ("c/ --depth 1 --local", "c/1/\n"),
    ] {
        let output = cluster.command().arg("scan").args(flags.split(' ')).output().unwrap();
        assert_eq!(String::from_utf8_lossy(&output.stdout), expected, "{flags}: {output:?}");
    }
    for flags in [&["scan", "--depth", "0"][..], &["scan", "--depth", "1", "--sort", "value"]] {
        assert_eq!(cluster.cli(flags).status.code(), Some(2));
    }
}

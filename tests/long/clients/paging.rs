//! `scan` with a prefix and a range, on the command line, in the shell and in a transaction, and
//! with a limit in each order.

use std::fs::{self, File};

use harness::{Bootstrap, Cluster, test_native_and_etcd};
use quicraft::client::{Client, Row, ScanMode, ScanRequest, Sort, Txn, key};

test_native_and_etcd! {
    a_range_narrows_a_prefix,
    a_limit_returns_the_first_rows_of_each_order,
    a_sorted_scan_returns_more_than_fits_in_one_response,
}

async fn a_range_narrows_a_prefix(mode: Bootstrap) {
    const KEYS: [&str; 5] = ["a/1", "b/1", "b/2", "b/3", "c/1"];
    let cluster = Cluster::builder().mode(mode).start().await;
    let client = cluster.client().await;
    for key in KEYS {
        client.put(key, "value").await.unwrap();
    }
    for (flags, expected) in [
        ("--prefix b/ --from b/2", "b/2 b/3"),
        ("b/ --from b/2 --limit 1", "b/2"),
        ("b/ --from a --to z", "b/1 b/2 b/3"),
        ("b/ --to b/3 --reverse", "b/2 b/1"),
        ("b/ --from b/2 --reverse", "b/3 b/2"),
        ("b/ --from c", ""),
        ("b/ --to a/2", ""),
        ("b/ --to=", ""),
        ("--prefix= --from b/3", "b/3 c/1"),
    ] {
        let scan = format!("scan {flags} --keys-only");
        fs::write(cluster.path("script"), &scan).unwrap();
        for line in [&scan, "shell", "txn"] {
            let script = File::open(cluster.path("script")).unwrap();
            let output = cluster.command().args(line.split(' ')).stdin(script).output().unwrap();
            assert!(output.status.success(), "{line}: {flags}: {output:?}");
            let text = String::from_utf8(output.stdout).unwrap();
            let keys = Vec::from_iter(text.split_whitespace().filter(|it| KEYS.contains(it)));
            assert_eq!(keys.join(" "), expected, "{line}: {flags}");
        }
    }
}

/// Returns the rows, the revision, and whether the limit has cut the scan.
async fn scan(client: &Client, request: &ScanRequest) -> (Vec<Row>, u64, bool) {
    let mut stream = client.scan(request.clone()).await.unwrap();
    let mut rows = Vec::new();
    while let Some(row) = stream.next().await.unwrap() {
        rows.push(row);
    }
    let end = stream.finish().await.unwrap();
    assert_eq!(end.rows, rows.len() as u64);
    (rows, end.revision, end.more)
}

/// Writes enough keys that the client asks a node to sort them.
async fn write_long_range(client: &Client) {
    for first in (0..4200).step_by(100) {
        let puts = (first..first + 100).map(|number| key(format!("k/long/{number}")).put("1"));
        client.transact(&puts.fold(Txn::new(), Txn::then)).await.unwrap();
    }
}

async fn a_limit_returns_the_first_rows_of_each_order(mode: Bootstrap) {
    let cluster = Cluster::builder().mode(mode).start().await;
    let client = cluster.client().await;
    write_long_range(&client).await;
    let mut revisions = Vec::new();
    for step in 0..20 {
        let value = (step % 3).to_string();
        revisions.push(client.put(format!("k/{}", step * step % 11), value).await.unwrap());
    }

    for sort in [Sort::Version, Sort::CreateRevision, Sort::Revision, Sort::Value] {
        for (reverse, mode, revision) in [
            (false, ScanMode::Rows, None),
            (true, ScanMode::Rows, Some(revisions[9])),
            (true, ScanMode::Keys, None),
        ] {
            let request =
                ScanRequest { sort, reverse, mode, revision, ..ScanRequest::prefix("k/") };
            let (all, at, _) = scan(&client, &request).await;
            for limit in [0, 1, 150, all.len()] {
                let request = ScanRequest { limit: limit as u64, ..request.clone() };
                let expected = (all[..limit].to_vec(), at, limit < all.len());
                assert_eq!(scan(&client, &request).await, expected, "{request:?}");
            }
        }
    }
}

async fn a_sorted_scan_returns_more_than_fits_in_one_response(mode: Bootstrap) {
    let cluster = Cluster::builder().mode(mode).start().await;
    let client = cluster.client().await;
    for number in (0..20).rev() {
        client.put(format!("k/{number:02}"), vec![number; 1 << 20]).await.unwrap();
    }
    write_long_range(&client).await;
    let request = ScanRequest { sort: Sort::Revision, limit: 19, ..ScanRequest::prefix("k/") };
    let (rows, _, more) = scan(&client, &request).await;
    assert!(more && rows.iter().map(|row| row.value[0]).eq((1..20).rev()));
}

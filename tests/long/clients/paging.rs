//! `scan` with a prefix and a range, on the command line, in the shell and in a transaction.

use std::fs::{self, File};

use harness::{Bootstrap, Cluster, test_native_and_etcd};

test_native_and_etcd! {
    a_range_narrows_a_prefix,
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

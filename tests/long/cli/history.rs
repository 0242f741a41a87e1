//! The author and time of revisions, as `quicraft history`, `quicraft watch` and the status page
//! show them. `tests/etcd/authors.rs` covers the etcd port.

use std::time::{Duration, SystemTime};

use harness::web::free_address;
use harness::{Bootstrap, Cluster, test_native_and_etcd, until};
use serde_json::Value as Json;

use crate::clients::watch::WatchProcess;
use crate::operations::status_page::Page;

test_native_and_etcd! {
    history_lists_the_newest_changes_first_and_reports_what_it_omits,
    every_view_shows_the_same_author_and_time_after_a_restart,
}

/// Starts one node, and waits until it knows the client.
async fn start(mode: Bootstrap, settings: &str) -> Cluster {
    let cluster = Cluster::builder().mode(mode).settings(settings).start().await;
    // A client of an external CA is shown under its common name only once it is listed.
    until("the client's certificate record", async || {
        let listed = cluster.cli(&["client", "list"]).stdout;
        let listed = String::from_utf8(listed).unwrap();
        listed.lines().any(|line| line.starts_with("client")).then_some(())
    })
    .await;
    cluster
}

/// Runs `quicraft history`. Returns the lines without their times, and standard error.
fn history(cluster: &Cluster, args: &[&str]) -> (Vec<String>, String) {
    let output = cluster.cli(&[&["history"], args].concat());
    let errors = String::from_utf8(output.stderr).unwrap();
    assert!(output.status.success(), "{errors}");
    let without_time = |line: &str| {
        let mut fields: Vec<&str> = line.split('\t').collect();
        humantime::parse_rfc3339(fields.remove(1)).unwrap();
        fields.join(" ")
    };
    (String::from_utf8(output.stdout).unwrap().lines().map(without_time).collect(), errors)
}

async fn history_lists_the_newest_changes_first_and_reports_what_it_omits(mode: Bootstrap) {
    let cluster = start(mode, "").await;
    let client = cluster.client().await;
    client.put("a/1", "x\n").await.unwrap();
    client.put("a/2", "y").await.unwrap();
    client.put("b", vec![b'z'; 1 << 20]).await.unwrap();
    assert!(cluster.cli(&["del", "--prefix", "a/", "--yes"]).status.success());
    let all =
        ["5 client del a/1", "5 client del a/2", "3 client put a/2 y", "2 client put a/1 x\\n"];
    let check = |args: &[&str], lines: &[&str], note: &str| {
        let (found, errors) = history(&cluster, args);
        assert_eq!(found, lines, "{args:?}");
        assert_eq!(errors.trim(), note, "{args:?}");
    };
    check(&["a/1"], &[all[0], all[3]], "");
    check(&["--prefix", "a/", "--limit", "4"], &all, "");
    let limited = "older changes exist; --limit shows only 1 change";
    check(&["--prefix", "a/", "--limit", "1"], &all[..1], limited);
    check(&["c"], &[], "no changes found");
    assert_eq!(
        history(&cluster, &["--prefix", ""]).0[2].len(),
        "4 client put b ".len() + (1 << 20)
    );
    assert!(cluster.cli(&["compact", "5"]).status.success());
    check(&["a/1"], &all[..1], "revisions before 5 were compacted");
    check(&["b"], &[], "no changes found; revisions before 5 were compacted");
}

async fn every_view_shows_the_same_author_and_time_after_a_restart(mode: Bootstrap) {
    let address = free_address();
    let mut cluster = start(mode, &format!("http_listen = \"{address}\"")).await;
    let client = cluster.client().await;
    let before = SystemTime::now() - Duration::from_millis(1);
    client.write("k").ttl(Duration::from_secs(2)).put("v").await.unwrap();
    let after = SystemTime::now();
    let mut watch = WatchProcess::start(&cluster, &["k", "-o", "json"]);
    let watched =
        [watch.next(), watch.next()].map(|line| serde_json::from_str::<Json>(&line).unwrap());
    watch.interrupt();
    let [put, expiry] = &watched;
    let time = humantime::parse_rfc3339(put["time"].as_str().unwrap()).unwrap();
    assert!((before..=after).contains(&time), "{put}");
    assert!(put["author"] == "client" && put["client"] == "client" && put["user"].is_null());
    let lease = put["lease"].as_str().unwrap();
    assert_eq!(expiry["author"], format!("(lease {lease} expired)"));
    assert!(expiry["expired_lease"] == lease && expiry["client"].is_null(), "{expiry}");

    cluster.kill9(0);
    cluster.spawn(0);
    cluster.leader().await;
    let listed = cluster.cli(&["history", "k", "-o", "json"]).stdout;
    let listed = serde_json::Deserializer::from_slice(&listed).into_iter::<Json>();
    assert_eq!(listed.map(Result::unwrap).collect::<Vec<_>>(), [expiry.clone(), put.clone()]);
    let (_, details) = Page::new(&cluster, 0).get("key?key=aw");
    let versions = &details["versions"];
    assert_eq!(
        [&versions[0]["author"], &versions[1]["author"]],
        [&expiry["author"], &put["author"]]
    );
    let time_ms = versions[1]["time_ms"].as_u64().unwrap();
    assert_eq!(SystemTime::UNIX_EPOCH + Duration::from_millis(time_ms), time);
}

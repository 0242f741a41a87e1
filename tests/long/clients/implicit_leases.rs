//! Implicit leases, which a put with a TTL creates, are revoked when their last key is removed.
//! Explicitly granted leases remain until they expire or are revoked.

use std::fs;
use std::time::Duration;

use harness::{Bootstrap, Cluster, test_native_and_etcd};
use quicraft::client::{Client, LeaseId, key, prefix};

test_native_and_etcd! {
    unused_granted_leases_remain_until_they_are_revoked,
    an_implicit_lease_is_revoked_with_its_last_key,
    a_rejected_transaction_with_ttls_writes_nothing,
}

const HOUR: Duration = Duration::from_secs(3600);

async fn lease_count(client: &Client) -> usize {
    client.leases().list().await.unwrap().len()
}

async fn an_implicit_lease_is_revoked_with_its_last_key(mode: Bootstrap) {
    let mut cluster = Cluster::builder().mode(mode).start().await;
    let client = cluster.client().await;
    // Each put's lease replaces the previous one.
    for beat in 0..5 {
        client.write("beat").ttl(HOUR).put(beat.to_string()).await.unwrap();
        assert_eq!(lease_count(&client).await, 1);
    }
    let failed = client.write("beat").if_absent().ttl(HOUR).put("").await;
    assert!(failed.is_err());
    assert_eq!(lease_count(&client).await, 1, "a failed write should not create a lease");
    client.append("beat", "!").await.unwrap();
    assert_eq!(lease_count(&client).await, 1, "an append should keep the lease");
    client.put("beat", "").await.unwrap();
    assert_eq!(lease_count(&client).await, 0, "a lease without keys should be revoked");

    let implicit = client.write("a").ttl(HOUR).put("").await.unwrap().own_lease;
    client.write("b").lease(implicit).put("").await.unwrap();
    // The lease survives if it loses its last key and gains another in the same transaction.
    let moved = client.txn().then(prefix("b").delete()).then(key("a").delete());
    moved.then(key("c").put("").lease(implicit)).commit().await.unwrap();
    assert_eq!(client.leases().keys(implicit).await.unwrap(), ["c"]);

    // The lease is still implicit after a restart from a snapshot.
    assert_eq!(cluster.term(0).await, mode.exit_status(0));
    cluster.spawn(0);
    cluster.leader().await;
    assert_eq!(client.leases().keys(implicit).await.unwrap(), ["c"]);
    client.delete("c").await.unwrap();
    assert_eq!(lease_count(&client).await, 0);

    let steps = "put x 1 --ttl 1h\nput y 2 --ttl 2h\nput z 3";
    fs::write(cluster.path("steps"), steps).unwrap();
    assert!(cluster.cli(&["txn", "steps"]).status.success());
    let mut ttls: Vec<u64> =
        client.leases().list().await.unwrap().iter().map(|lease| lease.ttl_s).collect();
    ttls.sort_unstable();
    assert_eq!(ttls, [3600, 7200]);
    let json = cluster.cli(&["put", "x", "1", "--ttl", "1h", "-o", "json"]).stdout;
    let json: serde_json::Value = serde_json::from_slice(&json).unwrap();
    let id = LeaseId(u64::from_str_radix(json["lease"].as_str().unwrap(), 16).unwrap());
    assert_eq!(client.leases().keys(id).await.unwrap(), ["x"]);
}

async fn unused_granted_leases_remain_until_they_are_revoked(mode: Bootstrap) {
    let cluster = Cluster::builder().mode(mode).start().await;
    let client = cluster.client().await;
    let mut granted = Vec::new();
    for _ in 0..300 {
        granted.push(client.leases().grant(HOUR).await.unwrap().0);
    }
    client.write("used").lease(granted[7]).put("").await.unwrap();
    client.write("once used").lease(granted[8]).put("").await.unwrap();
    client.delete("once used").await.unwrap();
    assert_eq!(lease_count(&client).await, 300);

    let revoke = |args: &[&str]| {
        let output = cluster.cli(&[&["lease", "revoke"], args].concat());
        let text = |bytes| String::from_utf8(bytes).unwrap();
        (output.status.code(), text(output.stdout), text(output.stderr))
    };
    assert_eq!(
        revoke(&["--unused", "30m", "--yes"]).1,
        "0 leases revoked\n",
        "no lease is that old"
    );
    let (code, _, error) = revoke(&["--unused", "0s"]);
    assert_eq!(code, Some(2));
    assert!(error.contains("add --yes to revoke 299 leases without keys"), "{error}");
    assert_eq!(
        revoke(&["--unused", "0s", "--yes"]),
        (Some(0), "299 leases revoked\n".into(), "".into())
    );
    assert_eq!(client.leases().revoke_unused(granted[7]).await, Ok(false), "the lease is in use");
    assert_eq!(client.leases().keys(granted[7]).await.unwrap(), ["used"]);
    assert_eq!(revoke(&[]).0, Some(2));
}

async fn a_rejected_transaction_with_ttls_writes_nothing(mode: Bootstrap) {
    let mut cluster = Cluster::builder().mode(mode).start().await;
    // One more than the limit of operations.
    let steps: String = (0..129).map(|number| format!("put k{number} v --ttl 60s\n")).collect();
    fs::write(cluster.path("steps"), steps).unwrap();
    let rejected = cluster.cli(&["txn", "steps"]);
    let error = String::from_utf8_lossy(&rejected.stderr);
    assert!(!rejected.status.success() && error.contains("128"), "{error}");
    cluster.client().await.put("marker", "").await.unwrap();

    // The node's own records change the length of the log, so its content is checked.
    cluster.kill9(0);
    let data = cluster.node_path(0, "");
    let dump = cluster.cli(&["log", "dump", data.to_str().unwrap(), "--bodies"]);
    let dump = String::from_utf8(dump.stdout).unwrap();
    assert!(dump.contains("marker"), "{dump}");
    assert!(!dump.contains("lease") && !dump.contains("k0"), "{dump}");
}

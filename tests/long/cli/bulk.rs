//! A bulk command does what it says, or nothing, and a delete can be undone.

use std::fs;
use std::time::Duration;

use harness::{Bootstrap, Cluster, documents, test_native_and_etcd, until};
use quicraft::client::{Client, key, prefix};

use super::run;

test_native_and_etcd! {
    several_keys_are_read_at_one_revision,
    an_invalid_file_is_not_imported_in_part,
    an_import_can_keep_the_current_values,
    an_empty_prefix_deletes_nothing_without_its_flag,
    a_value_after_two_dashes_is_literal,
    a_script_stops_at_its_first_failed_write,
    an_undo_restores_leases_and_remaining_ttls,
}

async fn start(mode: Bootstrap) -> (Cluster, Client) {
    let cluster = Cluster::builder().mode(mode).start().await;
    let client = cluster.client().await;
    (cluster, client)
}

fn rows(cluster: &Cluster) -> String {
    run(cluster, "quicraft scan").1.replace('\t', "=").replace('\n', " ")
}

async fn several_keys_are_read_at_one_revision(mode: Bootstrap) {
    let (cluster, client) = start(mode).await;
    let write = |number: u64| {
        let [a, b] = ["a", "b"].map(|name| key(name).put(number.to_string()));
        client.txn().then(a).then(b).commit()
    };
    write(0).await.unwrap();
    // The reads between the two keys leave time for a write.
    let line = "for flag in '' --local '' --local; do quicraft get $flag a $(seq 200) b; done";
    let mut command = documents::shell(&cluster.path(""), line);
    let reads = tokio::task::spawn_blocking(move || command.output().unwrap().stdout);
    for number in (1..).take_while(|_| !reads.is_finished()) {
        write(number).await.unwrap();
    }

    let output = String::from_utf8(reads.await.unwrap()).unwrap();
    let values = Vec::from_iter(output.lines().map(|line| line.split_once('\t').unwrap().1));
    assert!(values.len() == 8 && values.chunks(2).all(|it| it[0] == it[1]), "{output}");
}

async fn an_invalid_file_is_not_imported_in_part(mode: Bootstrap) {
    let (cluster, _) = start(mode).await;
    let row = |value: &str| format!("{{\"key\": \"a\", \"value\": \"{value}\"}}\n");
    for (last, code) in [("{\"key\": \"b\"".to_owned(), 2), (row(&"v".repeat(5 << 20)), 4)] {
        fs::write(cluster.path("rows"), row("1") + &last).unwrap();
        for line in ["quicraft import rows", "quicraft import - < rows"] {
            let (found, text) = run(&cluster, line);
            assert!(found == code && text.contains("line 2"), "{line}: {found} {text}");
            assert_eq!(rows(&cluster), "");
        }
    }

    fs::write(cluster.path("rows"), "a header\n".to_owned() + &row("2")).unwrap();
    assert_eq!(run(&cluster, "{ read header; quicraft import -; } < rows").1, "1 key written\n");
}

async fn an_import_can_keep_the_current_values(mode: Bootstrap) {
    let (cluster, _) = start(mode).await;
    let setup = "put a 1\nput b 1\nexport rows\ndel a\nput b 2\n";
    assert_eq!(run(&cluster, &format!("printf '{setup}' | quicraft shell")).0, 0);
    let expected = "skipped 1 key with a current value\n1 key written\n";
    assert_eq!(run(&cluster, "quicraft import --if-absent rows"), (0, expected.into()));
    assert_eq!(rows(&cluster), "a=1 b=2 ");
}

async fn an_empty_prefix_deletes_nothing_without_its_flag(mode: Bootstrap) {
    let (cluster, client) = start(mode).await;
    for line in [
        "quicraft del --prefix '' --yes",
        r#"echo "del --prefix ''" | quicraft txn"#,
        r#"printf "if missing a\nelse\nif exists a\nthen del --from ''" | quicraft txn"#,
    ] {
        client.put("a", "1").await.unwrap();
        let (code, text) = run(&cluster, line);
        assert!(code == 2 && text.contains("--allow-empty-prefix"), "{line}: {text}");
        assert_eq!(rows(&cluster), "a=1 ");
        run(&cluster, &format!("{line} --allow-empty-prefix"));
        assert_eq!(rows(&cluster), "", "{line}");
    }
}

async fn a_value_after_two_dashes_is_literal(mode: Bootstrap) {
    let (cluster, _) = start(mode).await;
    let lines = "set -e; printf secret > file; quicraft put -- a @file; quicraft append a -- -
                 echo 'put -- b @@b' | quicraft shell; echo 'put -- c @file' | quicraft txn
                 quicraft put d @file";
    assert_eq!(run(&cluster, lines).0, 0);
    assert_eq!(rows(&cluster), "a=@file- b=@@b c=@file d=secret ");
}

async fn a_script_stops_at_its_first_failed_write(mode: Bootstrap) {
    let (cluster, client) = start(mode).await;
    for (line, code, left) in [
        ("put new @missing", 2, "old=1 "),
        ("put old 2 --if-absent", 8, "old=1 "),
        ("pot new 1", 2, "old=1 "),
        ("export missing/rows", 2, "old=1 "),
        ("get missing", 1, ""),
        ("del missing", 1, ""),
    ] {
        client.put("old", "1").await.unwrap();
        let (found, text) = run(&cluster, &format!("printf '{line}\ndel old' | quicraft shell"));
        assert_eq!((found, &*rows(&cluster)), (code, left), "{line}: {text}");
    }
}

async fn an_undo_restores_leases_and_remaining_ttls(mode: Bootstrap) {
    let (cluster, client) = start(mode).await;
    let (hour, leases) = (Duration::from_hours(1), client.leases());
    let [shared, revoked] =
        [leases.grant(hour).await.unwrap().0, leases.grant(hour).await.unwrap().0];
    client.write("k/shared").lease(shared).put("1").await.unwrap();
    client.write("k/revoked").lease(revoked).put("1").await.unwrap();
    let long = client.write("k/long").ttl(hour).put("1").await.unwrap().own_lease;
    let _lock = client.lock("k/lock").await.unwrap();
    until("a shorter remaining TTL", async || {
        (leases.show(long).await.unwrap().left_ms < 3_596_000).then_some(())
    })
    .await;
    let (_, text) = run(&cluster, "quicraft del --prefix k/ --yes");
    leases.revoke(revoked).await.unwrap();

    let undo = text.split_once("to undo: ").unwrap().1.trim();
    let (code, text) = run(&cluster, undo);
    assert!(code == 7 && text.contains("a lock") && text.contains("k/revoked"), "{text}");
    let restored = client.txn().then(prefix("k/").get()).commit().await.unwrap();
    let [long, other] = restored.rows(0) else { panic!("{restored:?}") };
    assert_eq!((&other.key[..], other.lease), (&b"k/shared"[..], shared));
    assert!((3000..3599).contains(&leases.show(long.lease).await.unwrap().ttl_s));

    assert_eq!(run(&cluster, &format!("{undo} --leased")).0, 0);
    assert_eq!(client.get("k/revoked").await.unwrap().unwrap().bytes, "1");
}

// Modes: native only, because etcd's flags always keep some history.
#[tokio::test]
async fn a_delete_that_cannot_be_undone_is_announced() {
    let cluster = Cluster::builder().settings("history_revisions = 0").start().await;
    for delete in ["quicraft del --prefix a --yes", "echo del --prefix a | quicraft txn"] {
        let (code, text) = run(&cluster, &format!("quicraft put a 1 > /dev/null; {delete}"));
        assert!(code == 0 && text.starts_with("warning: this delete cannot be undone"), "{text}");
        assert!(!text.contains("to undo"), "{text}");
    }
}

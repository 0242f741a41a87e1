//! `quicraft edit` saves only an unchanged key, and never loses an edit.

use std::fs;

use harness::{Bootstrap, Cluster, test_native_and_etcd};

use super::{expect, run};

test_native_and_etcd! {
    an_edit_is_saved_with_the_lease_of_its_key,
    an_edit_that_cannot_be_saved_is_kept,
}

/// The command that edits `d/k.toml` with a script, in which `$1` is the file.
fn edit(cluster: &Cluster, script: &str) -> String {
    fs::write(cluster.path("my editor"), script).unwrap();
    "mkdir -p tmp; VISUAL= EDITOR=\"sh 'my editor'\" TMPDIR=tmp quicraft edit d/k.toml".to_owned()
}

async fn an_edit_is_saved_with_the_lease_of_its_key(mode: Bootstrap) {
    let cluster = Cluster::builder().mode(mode).start().await;
    let client = cluster.client().await;
    let value = async || client.get("d/k.toml").await.unwrap();
    expect(&cluster, &edit(&cluster, "stat -c %a $(dirname $1); basename $1"), 0, "700\nk.toml");
    assert_eq!(value().await, None);
    for (script, expected) in [("echo a > $1", "a\n"), ("echo b >> $1", "a\nb\n")] {
        expect(&cluster, &edit(&cluster, script), 0, "");
        assert_eq!(value().await.unwrap().bytes, expected);
    }

    expect(&cluster, "quicraft put d/k.toml 5 --ttl 1h", 0, "");
    let before = value().await.unwrap();
    expect(&cluster, &edit(&cluster, "echo 5 > $1"), 0, "unchanged");
    expect(&cluster, &edit(&cluster, "echo 6 > $1.new; mv $1.new $1"), 0, "");
    let after = value().await.unwrap();
    assert_eq!(
        (&after.bytes[..], after.lease, after.version),
        (&b"6"[..], before.lease, before.version + 1)
    );
    assert_eq!(run(&cluster, "ls tmp").1, "");
}

async fn an_edit_that_cannot_be_saved_is_kept(mode: Bootstrap) {
    let cluster = Cluster::builder().mode(mode).start().await;
    let client = cluster.client().await;
    for (script, code, stored) in [
        ("quicraft put d/k.toml theirs", 8, "theirs"),
        ("quicraft del d/k.toml", 8, ""),
        ("exit 1", 2, "old"),
        ("head -c 5000000 /dev/zero >> $1", 4, "old"),
    ] {
        client.put("d/k.toml", "old").await.unwrap();
        let (found, text) = run(&cluster, &edit(&cluster, &format!("printf mine > $1; {script}")));
        let path = text.split_once("the edit is saved in ").expect(&text).1.trim();
        assert!(
            found == code && fs::read(cluster.path(path)).unwrap().starts_with(b"mine"),
            "{text}"
        );
        assert_eq!(run(&cluster, "quicraft get d/k.toml").1, stored, "{script}");
    }
}

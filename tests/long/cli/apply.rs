//! `quicraft apply`: its sources, its safeguards, and its behavior next to other writers.

use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::fs;
use std::io::Write;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;
use std::process::Stdio;
use std::time::Duration;

use harness::documents::shell;
use harness::programs::ChildGuard;
use harness::rng::Rng;
use harness::{Bootstrap, Cluster, test_native_and_etcd, test_size, until};
use quicraft::client::{Client, ScanRequest, prefix};
use serde_json::Value as Json;

use super::{expect, run};

test_native_and_etcd! {
    random_trees_are_applied_in_one_revision_next_to_other_writers,
    a_change_since_the_diff_is_never_overwritten,
    five_thousand_changes_fit_and_more_name_the_setting,
    a_source_that_cannot_be_represented_writes_nothing,
    leased_keys_are_left_alone,
    a_config_map_is_read_as_its_files,
}

type Files = BTreeMap<Vec<u8>, Vec<u8>>;

async fn start(mode: Bootstrap) -> (Cluster, Client) {
    let cluster = Cluster::builder().mode(mode).start().await;
    let client = cluster.client().await;
    (cluster, client)
}

fn write_tree(dir: &Path, files: &Files) {
    let _ = fs::remove_dir_all(dir);
    for (name, content) in files {
        let path = dir.join(OsStr::from_bytes(name));
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(path, content).unwrap();
    }
}

/// The keys under `p/` that have no lease, without that prefix.
async fn stored(client: &Client, revision: Option<u64>) -> Files {
    let mut rows =
        client.scan(ScanRequest { revision, ..ScanRequest::prefix("p/") }).await.unwrap();
    let mut files = Files::new();
    while let Some(row) = rows.next().await.unwrap() {
        if !row.lease.is_some() {
            files.insert(row.key[2..].to_vec(), row.value.to_vec());
        }
    }
    files
}

fn random_tree(rng: &mut Rng) -> Files {
    const DIRS: [&[u8]; 5] = [b"", b"d/", b"d/..x/", b"d.d/", b"\xff -\n/"];
    const NAMES: [&[u8]; 9] =
        [b"a", b"a.b", b"-rf", b" ", b"$(x)'\"", b"\x1b[2J", b"caf\xe9", b"*", b".hidden"];
    let mut files = Files::from([(b"base".to_vec(), rng.bytes(8))]);
    for _ in 0..rng.below(40) {
        let content = match rng.below(5) {
            0 => Vec::new(),
            1 => rng.bytes(3000),
            2 => b"\xef\xbb\xbfone\r\ntwo".to_vec(),
            _ => format!("line\n{}\n", rng.below(2)).into(),
        };
        files.insert([rng.choose(&DIRS), rng.choose(&NAMES)].concat(), content);
    }
    files
}

/// Runs an `apply`, and returns its report unless it has lost a race.
async fn apply(cluster: &Cluster, source: &str) -> Option<Json> {
    let line = format!("quicraft apply {source} --prefix p/ --prune --yes -o json");
    let mut command = shell(&cluster.path(""), &line);
    let output = tokio::task::spawn_blocking(move || command.output().unwrap()).await.unwrap();
    assert!(matches!(output.status.code(), Some(0 | 8)), "{output:?}");
    output.status.success().then(|| serde_json::from_slice(&output.stdout).unwrap())
}

async fn random_trees_are_applied_in_one_revision_next_to_other_writers(mode: Bootstrap) {
    let (cluster, client) = start(mode).await;
    let mut rng = Rng::new(1);
    let (lease, _) = client.leases().grant(Duration::from_hours(1)).await.unwrap();
    let heartbeat = || client.write("p/d/heartbeat").lease(lease).put("");
    heartbeat().await.unwrap();
    let mut watch = client.watch(prefix("p/")).start().await.unwrap();
    let mut watched = Files::new();
    for round in 0..test_size(6, 40) {
        let trees = [random_tree(&mut rng), random_tree(&mut rng)];
        write_tree(&cluster.path("one"), &trees[0]);
        write_tree(&cluster.path("two"), &trees[1]);
        let both = async { tokio::join!(apply(&cluster, "one"), apply(&cluster, "two")) };
        let reports = tokio::select! {
            reports = both => reports,
            never = async { loop { heartbeat().await.unwrap(); } } => never,
        };

        // Each successful command has left exactly its own tree, in a single revision.
        let results = [("one", reports.0), ("two", reports.1)].into_iter().zip(&trees);
        let applied = results.filter_map(|((dir, report), tree)| {
            Some((report?["revision"].as_u64().unwrap(), (dir, tree)))
        });
        let applied = BTreeMap::from_iter(applied);
        for (revision, (_, tree)) in &applied {
            assert_eq!(stored(&client, Some(*revision)).await, **tree, "round {round}");
            let changes = loop {
                let changes = watch.next_revision().await.unwrap();
                if changes[0].key != "p/d/heartbeat" {
                    break changes;
                }
            };
            for change in changes {
                match change.now {
                    Some(row) => watched.insert(row.key[2..].to_vec(), row.value.to_vec()),
                    None => watched.remove(&change.key[2..]),
                };
            }
            assert_eq!(watched, **tree, "round {round}");
        }

        let (dir, _) = applied.values().next_back().expect("one of two commands must win");
        expect(&cluster, "quicraft export --prefix p/ --dir out", 0, "at revision");
        expect(&cluster, &format!("diff -r -x ..data -x '..quicraft*' {dir} out"), 0, "");
        expect(&cluster, "quicraft export --prefix p/ --overwrite rows", 0, "at revision");
        for source in [dir, "out", "rows"] {
            assert_eq!(apply(&cluster, source).await.unwrap()["applied"], false, "{source}");
        }
    }
}

async fn a_change_since_the_diff_is_never_overwritten(mode: Bootstrap) {
    let (cluster, client) = start(mode).await;
    for (between, code) in [
        ("put p/changed other", 8),
        ("del p/changed", 8),
        ("put p/added other", 8),
        ("put p/added other --ttl 1h", 8),
        ("put p/pruned other", 8),
        ("put p/new other", 8),
        ("put p/same other", 8),
        ("del p/same", 8),
        ("put p/lock other --ttl 1h", 0),
        ("put q/outside other", 0),
    ] {
        client.delete_keys(prefix("p/")).await.unwrap();
        for name in ["p/changed", "p/pruned", "p/same"] {
            client.put(name, "old").await.unwrap();
        }
        let files = [("added", "new"), ("changed", "new"), ("same", "old")];
        let files = Files::from(files.map(|(name, content)| (name.into(), content.into())));
        write_tree(&cluster.path("source"), &files);

        let _ = fs::remove_file(cluster.path("shown"));
        let line = "exec script -qec 'quicraft apply source --prefix p/ --prune' /dev/null > shown";
        let mut command = shell(&cluster.path(""), line);
        let mut asking = ChildGuard(command.stdin(Stdio::piped()).spawn().unwrap());
        let shown = || fs::read_to_string(cluster.path("shown")).unwrap_or_default();
        until("the prompt", async || shown().contains("[y/N]").then_some(())).await;
        assert!(shown().contains("+++ p/changed\r\n@@ -1 +1 @@\r\n-old"), "{}", shown());
        expect(&cluster, &format!("quicraft {between}"), 0, "");
        let before = stored(&client, None).await;
        asking.0.stdin.as_ref().unwrap().write_all(b"y\n").unwrap();

        let status = until("the exit", async || asking.0.try_wait().unwrap()).await;
        assert_eq!(status.code(), Some(code), "{between}: {}", shown());
        assert_eq!(
            stored(&client, None).await,
            if code == 0 { files } else { before },
            "{between}"
        );
    }
}

async fn five_thousand_changes_fit_and_more_name_the_setting(mode: Bootstrap) {
    let (cluster, client) = start(mode).await;
    let (bytes_max, settings) = match mode {
        Bootstrap::EtcdFlags => (3 << 19, ["--max-request-bytes", "--max-txn-ops"]),
        _ => (4 << 20, ["value_max", "txn_max"]),
    };
    let write_rows = |count: usize, value: &str| {
        let row = |index| format!("{{\"key\":\"p/{index:05}\",\"value\":\"{value}\"}}\n");
        fs::write(cluster.path("rows"), String::from_iter((0..count).map(row))).unwrap();
    };
    const APPLY: &str = "quicraft apply rows --prefix p/ --prune --yes --timeout 1m > diff";
    let value_bytes = bytes_max / 5000 - "p/00000".len();
    for letter in ["a", "b"] {
        write_rows(5000, &letter.repeat(value_bytes));
        expect(&cluster, APPLY, 0, "");
    }
    let before = stored(&client, None).await;
    assert!(before.len() == 5000 && before.values().all(|value| value[0] == b'b'));

    for (count, bytes, setting) in [(5000, 2000, settings[0]), (9000, 1, settings[1])] {
        write_rows(count, &"c".repeat(bytes));
        expect(&cluster, APPLY, 4, setting);
    }
    assert_eq!(stored(&client, None).await, before);
    write_rows(1, "d");
    expect(&cluster, APPLY, 0, "");
    expect(&cluster, "quicraft apply --at 3 --prefix p/ --prune --yes > diff", 0, "");
    assert_eq!(stored(&client, None).await, before);
}

async fn a_source_that_cannot_be_represented_writes_nothing(mode: Bootstrap) {
    let (cluster, client) = start(mode).await;
    let revision = client.put("p/old", "1").await.unwrap();
    let row = |key| format!(r#"echo '{{"key": "{key}", "value": "2"}}'"#);
    for (setup, arguments, message) in [
        ("touch other; ln -s ../other s/link".into(), "s", "outside the source"),
        ("mkdir s/.git; touch s/.git/config; ln -s .git/config s/link".into(), "s", "outside"),
        ("ln -s missing s/link".into(), "s", "cannot follow the link"),
        ("ln -s . s/loop".into(), "s", "that contains it"),
        ("mkfifo s/pipe".into(), "s", "neither a regular file"),
        ("mkdir s/module".into(), "s", "empty directory"),
        ("rm s/file".into(), "s", "the source is empty"),
        ("quicraft export --prefix none/ --dir out".into(), "out", "the source is empty"),
        (": > rows".into(), "rows", "the source is empty"),
        (":".into(), "--at 1", "the source is empty"),
        (":".into(), "s --from-prefix q/", "does not apply"),
        (format!("{} > rows", row("q/a")), "rows", "--from-prefix"),
        (format!("({0}; {0}) > rows", row("p/a")), "rows", "line 2: the key p/a appears twice"),
        (format!("{} | head -c 20 > rows", row("p/a")), "rows", "invalid JSON"),
    ] {
        let setup: String = setup;
        let line = format!("quicraft apply {arguments} --prefix p/ --prune --yes");
        expect(&cluster, &format!("rm -rf s; mkdir s; touch s/file; {setup}; {line}"), 2, message);
    }
    let piped = format!("{} | quicraft apply - --prefix p/", row("p/a"));
    expect(&cluster, &format!("{piped} --yes --prune"), 2, "a pipe may end early");
    expect(&cluster, &format!("{piped}x --yes"), 2, "must end in /");
    expect(&cluster, &piped, 2, "add --yes");
    expect(&cluster, &format!("{piped} --dry-run"), 1, "1 added, 0 changed, 0 deleted");
    assert_eq!(client.put("next", "").await.unwrap(), revision + 1);

    expect(&cluster, &format!("{piped} --yes"), 0, "keeping 1 key");
    expect(&cluster, &format!("{piped} --dry-run"), 0, "no changes");
}

async fn leased_keys_are_left_alone(mode: Bootstrap) {
    let (cluster, client) = start(mode).await;
    let setup = "put p/a 1\nput p/b 1 --ttl 1h\nput p/c 1\nput p/d 1\nexport rows --leased";
    expect(&cluster, &format!("printf '{setup}' | quicraft shell"), 0, "");
    let leased = client.get("p/b").await.unwrap();
    expect(
        &cluster,
        "mkdir s; touch s/e; quicraft apply s --prefix p/ --prune --yes",
        0,
        "3 deleted",
    );
    expect(&cluster, "touch s/b; quicraft apply s --prefix p/ --yes", 4, "p/b, which has a lease");
    expect(&cluster, "quicraft apply rows --prefix p/ --prune --yes", 0, "skipped 1 key");
    assert_eq!(client.get("p/b").await.unwrap(), leased);
    assert_eq!(run(&cluster, "quicraft scan --keys-only").1, "p/a\np/b\np/c\np/d\n");
}

async fn a_config_map_is_read_as_its_files(mode: Bootstrap) {
    let (cluster, _) = start(mode).await;
    let mount =
        "mkdir -p s/..2027_01_09/d; cd s; ln -s ..2027_01_09 ..data; ln -s ..data/a ..data/d .
                 printf 1 > ..data/a; printf 2 > ..data/d/b; cd ..";
    expect(&cluster, &format!("{mount}; quicraft apply s --prefix p/ --yes"), 0, "2 added");
    assert_eq!(run(&cluster, "quicraft scan").1, "p/a\t1\np/d/b\t2\n");
}

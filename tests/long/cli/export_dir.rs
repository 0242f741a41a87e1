//! `quicraft export --dir`: what it refuses, and what a reader of the directory sees.

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;

use harness::documents::{run_until, shell};
use harness::programs::ChildGuard;
use harness::rng::Rng;
use harness::{Bootstrap, Cluster, test_native_and_etcd, test_size, until};
use quicraft::client::{Client, Txn, key, prefix};
use rustix::process::{Pid, Signal, kill_process};

use super::{expect, run};

test_native_and_etcd! {
    only_an_empty_directory_or_its_own_is_used,
    a_key_that_cannot_be_a_file_changes_nothing,
    a_watch_keeps_the_last_usable_files,
    a_reader_never_sees_two_revisions_mixed,
}

const EXPORT: &str = "quicraft export --prefix p/ --dir out";

fn start_watch(cluster: &Cluster, reload: &str) -> ChildGuard {
    let line = format!("exec {EXPORT} --watch -- sh -c '{reload}' >> log 2>&1");
    ChildGuard(shell(&cluster.path(""), &line).spawn().unwrap())
}

async fn only_an_empty_directory_or_its_own_is_used(mode: Bootstrap) {
    let cluster = Cluster::builder().mode(mode).start().await;
    cluster.client().await.put("p/d/a", "1").await.unwrap();
    expect(&cluster, &format!("mkdir out; touch out/mine; {EXPORT}"), 2, "contains mine");
    assert_eq!(run(&cluster, "ls -A out").1, "mine\n");

    let modes = "echo $(stat -Lc %a out out/d out/d/a)";
    expect(&cluster, &format!("rm -r out; umask 0; {EXPORT}; {modes}"), 0, "700 700 600");
    expect(
        &cluster,
        &format!("rm -r out; umask 77; {EXPORT} --mode 640; {modes}"),
        0,
        "750 750 640",
    );
    expect(&cluster, &format!("{EXPORT}; {modes}"), 0, " 700 600");
    expect(&cluster, &format!("touch out/d/mine; {EXPORT}"), 2, "move that file elsewhere");
    expect(&cluster, &format!("rm out/d/mine; {EXPORT}"), 0, "1 key");
    expect(&cluster, &EXPORT.replace("p/", "q/"), 2, "holds an export of p/");
    expect(&cluster, &EXPORT.replace("p/", "p"), 2, "must end in /");

    let _watch = start_watch(&cluster, "touch reloaded");
    run_until(&cluster.path(""), "test -e reloaded", |_| true);
    expect(&cluster, EXPORT, 4, "another export");
}

async fn a_key_that_cannot_be_a_file_changes_nothing(mode: Bootstrap) {
    let cluster = Cluster::builder().mode(mode).start().await;
    let client = cluster.client().await;
    client.put("p/a", "1").await.unwrap();
    expect(&cluster, EXPORT, 0, "1 key");
    client.put("p/a", "2").await.unwrap();
    let long = "n".repeat(256);
    for name in
        ["../x", "d/../../x", "/x", "", "d/", "d//x", ".", "a/b", "x\0", "..data", ".git/x", &long]
    {
        client.put(format!("p/{name}"), "").await.unwrap();
        expect(&cluster, EXPORT, 4, "cannot be a file");
        client.delete(format!("p/{name}")).await.unwrap();
    }
    client.delete("p/a").await.unwrap();
    expect(&cluster, EXPORT, 1, "no keys under p/");
    assert_eq!(run(&cluster, "ls out; cat out/a; test -e x").1, "a\n1");
}

async fn a_watch_keeps_the_last_usable_files(mode: Bootstrap) {
    let cluster = Cluster::builder().mode(mode).start().await;
    let (client, dir) = (cluster.client().await, cluster.path(""));
    client.put("p/a", "broken").await.unwrap();
    let _watch = start_watch(&cluster, "grep -q good out/* && echo $(cat out/*) >> reloads");
    let logged = |part: &str| run_until(&dir, "cat log", |text| text.contains(part));
    logged("exited with code 1; retrying");
    client.put("p/a", "good").await.unwrap();
    run_until(&dir, "cat reloads", |text| text == "good\n");

    client.put("p/a/b", "good too").await.unwrap();
    logged("cannot be a file");
    client.delete_keys(prefix("p/")).await.unwrap();
    logged("no keys under p/");
    assert_eq!(run(&cluster, "cat out/a").1, "good");
    client.put("p/b", "good again").await.unwrap();
    run_until(&dir, "cat reloads", |text| text == "good\ngood again\n");
    run_until(&dir, "ls -A out | wc -l", |text| text == "4\n");
}

/// Gives all files the content `number`. Their names depend on it too.
async fn write_version(client: &Client, number: u64) {
    let puts =
        (0..FILES).map(|index| key(format!("p/d{}/{index}", number % 3)).put(number.to_string()));
    let others = [1, 2].map(|step| prefix(format!("p/d{}/", (number + step) % 3)).delete());
    let txn = others.into_iter().fold(puts.fold(Txn::new(), Txn::then), Txn::then);
    // The outcome of a write may be unknown while a node is down.
    let _ = client.transact(&txn).await;
}

const FILES: usize = 100;

/// The number of the current version. `None` if it was removed during the read.
fn read_version(out: &Path) -> Option<u64> {
    let version = fs::canonicalize(out.join("..data")).ok()?;
    let mut contents = Vec::new();
    for dir in fs::read_dir(&version).ok()? {
        for file in fs::read_dir(dir.ok()?.path()).ok()? {
            contents.push(fs::read_to_string(file.ok()?.path()).ok()?);
        }
    }
    let distinct = BTreeSet::from_iter(&contents);
    assert!(distinct.len() <= 1, "{distinct:?}");
    let number: u64 = contents.first()?.parse().unwrap();
    let visible = [0, 1, 2].map(|index| out.join(format!("d{index}/0")).exists());
    if fs::canonicalize(out.join("..data")).ok()? != version {
        return None;
    }
    assert_eq!((contents.len(), visible), (FILES, [0, 1, 2].map(|index| index == number % 3)));
    Some(number)
}

async fn a_reader_never_sees_two_revisions_mixed(mode: Bootstrap) {
    let mut cluster = Cluster::builder().mode(mode).size(3).start().await;
    let (client, out) = (cluster.client().await, cluster.path("out"));
    let mut rng = Rng::new(1);
    let (mut written, mut seen) = (0, 0);
    const RELOAD: &str =
        "exec awk \"NR > 1 && \\$0 != last { print > \\\"mixed\\\" } { last = \\$0 }\" out/*/*";
    for round in 0..test_size(20, 100) {
        written += 1;
        write_version(&client, written).await;
        let versions =
            || fs::read_dir(&out).into_iter().flatten().flatten().map(|it| it.file_name());
        let before = BTreeSet::from_iter(versions());
        let mut watch = start_watch(&cluster, if round % 5 == 0 { RELOAD } else { ":" });
        if round % 5 == 0 {
            let node = rng.index(3);
            cluster.kill9(node);
            cluster.spawn(node);
            until("a new version", async || {
                written += 1;
                write_version(&client, written).await;
                read_version(&out).filter(|number| *number > seen + 1)
            })
            .await;
            kill_process(Pid::from_child(&watch.0), Signal::TERM).unwrap();
            assert!(watch.0.wait().unwrap().success());
        } else {
            // Kill the command while it writes a version, or just afterwards.
            until("a new entry", async || versions().find(|name| !before.contains(name))).await;
            for _ in 0..rng.below(4) {
                read_version(&out);
            }
            drop(watch);
        }
        let number = read_version(&out).expect("a complete version");
        assert!(number >= seen, "round {round}");
        seen = number;
    }

    let _watch = start_watch(&cluster, RELOAD);
    until("the last version", async || read_version(&out).filter(|it| *it == written)).await;
    run_until(&cluster.path(""), "ls -A out | wc -l", |text| text == "4\n");
    assert!(!cluster.path("mixed").exists());
}

//! The example programs of each release still compile, and run against a current node.
//!
//! Modes: each program runs in the mode that it was written for.

use std::collections::BTreeSet;
use std::os::unix::fs::symlink;
use std::path::Path;

use harness::drop_in::DropIn;
use harness::files::files;
use harness::programs::{ChildGuard, example_command, first_line, target_of};
use harness::{Cluster, binary};

#[tokio::test]
async fn programs_of_each_release_compile_and_run() {
    let mut seen = BTreeSet::new();
    let mut programs = files(Path::new("tests/released"), "rs");
    programs.retain(|path| path.parent().unwrap().ends_with("programs"));
    assert!(!programs.is_empty());
    for release in programs.chunk_by(|a, b| a.parent() == b.parent()) {
        // Versions of the same program create the same keys.
        let cluster = Cluster::start(1).await;
        let dir = cluster.path("");
        for path in release {
            let name = target_of(path).unwrap();
            // The provider also tests the consumer of its release.
            if !seen.insert(name.clone()) && !path.ends_with("provider.rs") {
                continue;
            }
            let mut program = example_command(&name, &dir);
            // The consumer example connects to the provider example, so they run together.
            if path.ends_with("provider.rs") {
                let mut provider = ChildGuard::start(program.args(["127.0.0.1:0", "certs", "n1"]));
                let first = first_line(&mut provider);
                let address = first.strip_prefix("listening on ").unwrap();
                let consumer = target_of(&path.with_file_name("consumer.rs")).unwrap();
                let mut consumer = example_command(&consumer, &dir);
                let output = consumer.args([address, "certs", "client"]).output().unwrap();
                assert!(output.status.success(), "{consumer:?}: {output:?}");
            } else if path.ends_with("etcd_port.rs") {
                let [mut member] = DropIn::cluster();
                member.start(binary());
                assert!(!member.has("greeting").await);
                let output = program.arg(member.client.to_string()).output().unwrap();
                assert!(output.status.success() && member.has("greeting").await, "{output:?}");
            } else if path.ends_with("test_node.rs") {
                let bin = tempfile::tempdir().unwrap();
                symlink(binary(), bin.path().join("quicraft")).unwrap();
                program.env("PATH", format!("{}:/usr/bin:/bin", bin.path().display()));
                let output = program.output().unwrap();
                assert!(output.status.success(), "{name}: {output:?}");
            } else if !path.ends_with("consumer.rs") {
                let output = program.arg(cluster.endpoint(0)).output().unwrap();
                assert!(output.status.success(), "{name}: {output:?}");
            }
        }
    }
}

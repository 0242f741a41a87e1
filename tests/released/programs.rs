//! Checks that the example programs of each release still compile and run against a current node.

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;

use harness::binary;
use harness::drop_in::DropIn;
use harness::files::files;
use harness::programs::{ChildGuard, example_command, first_line};

use crate::library;
use crate::node::Node;
use crate::releases;

/// Copies the current examples into a release directory, unless a release has the same code.
pub(crate) fn freeze(release: &Path) {
    let programs = release.join("programs");
    let recorded = releases("programs").into_iter().flat_map(|dir| files(&dir, "rs"));
    let recorded: BTreeSet<_> = recorded.map(|program| code(&program)).collect();
    let mut changed = files(Path::new("examples"), "rs");
    changed.retain(|example| !recorded.contains(&code(example)));
    // These two run only together.
    let pair = ["provider.rs", "consumer.rs"].map(|name| Path::new("examples").join(name));
    if pair.iter().any(|example| changed.contains(example)) {
        changed.extend(pair);
    }
    for path in changed {
        fs::create_dir_all(&programs).unwrap();
        fs::write(programs.join(path.file_name().unwrap()), frozen(&path)).unwrap();
    }
}

/// Returns an example's source with attributes that exempt it from future lints and formatting.
fn frozen(example: &Path) -> String {
    let text = fs::read_to_string(example).unwrap_or_default();
    format!("#![allow(warnings)]\n#![cfg_attr(rustfmt, rustfmt_skip)]\n{text}")
}

/// The Cargo target that builds a program of a release: the current example if it differs only in
/// comments, or else one that `Cargo.toml` declares with the same code, such as `errors-0-1-0`.
fn target_of(program: &Path) -> String {
    let stem = program.file_stem().unwrap().display();
    let current = Path::new("examples").join(program.file_name().unwrap());
    if code(&current) == code(program) {
        return stem.to_string();
    }
    let manifest: toml::Table = fs::read_to_string("Cargo.toml").unwrap().parse().unwrap();
    let mut targets =
        manifest["test"].as_array().unwrap().iter().filter(|it| it.get("path").is_some());
    let same = targets.find(|it| code(Path::new(it["path"].as_str().unwrap())) == code(program));
    let same = same.unwrap_or_else(|| panic!("add a [[test]] for {program:?} to Cargo.toml"));
    same["name"].as_str().unwrap().to_owned()
}

/// The lines of a program without comments and crate attributes.
fn code(program: &Path) -> Vec<String> {
    let text = fs::read_to_string(program).unwrap_or_default();
    let lines = text.lines().map(str::trim);
    lines.filter(|it| !it.starts_with("//") && !it.starts_with("#![")).map(str::to_owned).collect()
}

/// Only the examples are frozen with a release, so they must cover the whole library API.
#[test]
fn the_examples_use_each_item_of_the_library() {
    // Only the programs of earlier releases use former names.
    let dirs = releases("programs").into_iter().chain(["examples".into()]);
    let texts = dirs.flat_map(|dir| files(&dir, "rs")).map(fs::read_to_string);
    let texts: String = texts.collect::<Result<_, _>>().unwrap();
    let is_word = |c: char| c.is_alphanumeric() || c == '_';
    let words: BTreeSet<&str> = texts.split(|c| !is_word(c)).collect();
    // Structs and impls are used implicitly, through the signatures of functions.
    let others = [" impl ", " struct ", " all of "];
    let is_used = |line: &String| !others.iter().any(|other| line.contains(other));
    let items = library::lines().into_iter().filter(is_used);
    let missing = items.filter(|line| {
        let item = line.split("quicraft::").nth(1).unwrap();
        let name = item.split([' ', ',', '<', '(', '=']).next().unwrap().trim_end_matches(':');
        let name = name.rsplit([':', '.']).next().unwrap();
        !words.contains(name) && name.parse::<u8>().is_err()
    });
    let missing = missing.collect::<Vec<_>>();
    assert!(missing.is_empty(), "no example uses:\n{}", missing.join("\n"));
}

#[tokio::test]
#[ignore = "in the long tier, because it links a program for each version of an example"]
async fn programs_of_each_release_compile_and_run() {
    let mut seen = BTreeSet::new();
    for release in releases("programs") {
        // Versions of the same program create the same keys.
        let mut node = Node::prepare();
        assert!(node.cluster.node_command(0).arg("--init").status().unwrap().success());
        node.start().await;
        let dir = node.cluster.path("");
        for entry in fs::read_dir(release.join("programs")).unwrap() {
            let path = entry.unwrap().path();
            let name = target_of(&path);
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
                let consumer = target_of(&path.with_file_name("consumer.rs"));
                let mut consumer = harness::programs::example_command(&consumer, &dir);
                let output = consumer.args([address, "certs", "client"]).output().unwrap();
                assert!(output.status.success(), "{consumer:?}: {output:?}");
            } else if path.ends_with("etcd_port.rs") {
                let [mut member] = DropIn::cluster();
                member.start(binary());
                assert!(!member.has("greeting").await);
                let output = program.arg(member.client.to_string()).output().unwrap();
                assert!(output.status.success() && member.has("greeting").await, "{output:?}");
            } else if !path.ends_with("consumer.rs") {
                let output = program.arg(node.cluster.endpoint(0)).output().unwrap();
                assert!(output.status.success(), "{name}: {output:?}");
            }
        }
    }
}

//! Checks that the example programs cover the library, and that Cargo can build the programs of
//! each release. The long tier runs them.

use std::collections::BTreeSet;
use std::fs;

use harness::files::files;
use harness::programs::target_of;

use crate::layout::{releases, samples};
use crate::library;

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

#[test]
fn the_record_of_the_library_has_receivers_and_auto_traits() {
    let lines = library::lines();
    for start in [
        "library async fn quicraft::client::WatchStream::next(&mut self)",
        "library async fn quicraft::client::Client::close(&self)",
        "library fn quicraft::client::Watch::previous(self)",
        "library impl Send for quicraft::client::Client",
        "library impl Sync for quicraft::client::Client",
    ] {
        assert!(lines.iter().any(|line| line.starts_with(start)), "{start}");
    }
}

#[test]
fn each_program_of_a_release_has_a_cargo_target() {
    for program in samples("programs").iter().flat_map(|dir| files(dir, "rs")) {
        let target = target_of(&program);
        assert!(target.is_some(), "add a [[bin]] for {program:?} to tests/released/Cargo.toml");
    }
}

//! Compares the current build with the record of the latest release in `tests/released/latest`.
//!
//! | file | content | checked by |
//! |---|---|---|
//! | `surface.txt` | commands, flags, settings, JSON fields, metrics … | this module |
//! | `removed.txt` | the lines of `surface.txt` that the current build lacks, for reviewers | this module |
//! | `protocol.txt` | the encoded bytes of frames, and of the commands that WALs contain | this module |
//! | `manual` | the pages of the manual | this module; `tests/core/manual.rs` runs their transcripts |
//! | `src/bin` | the examples | `tests/long/released_programs.rs` |
//!
//! An interface that the manual does not show can be removed: regenerate `removed.txt` with
//! `UPDATE_GOLDENFILES=1`. To break one that it shows, add an upgrade step to the changelog that
//! has its name in backticks, and apply that step to the recorded transcripts and examples.

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;

use clap::Command;
use harness::files::files;
use harness::test_size;
use quicraft::cli::definition;

use crate::data::{populated_node, small_node};
use crate::layout::{LATEST, PROTOCOL};
use crate::surface;

fn recorded(name: &str) -> String {
    fs::read_to_string(Path::new(LATEST).join(name)).unwrap()
}

#[tokio::test]
async fn every_removed_interface_is_listed() {
    let node = if test_size(true, false) { small_node().await } else { populated_node().await };
    // `backup list` reports an archived range only after the first upload.
    node.run("put archived yes");
    node.cluster.until_archived().await;
    let current = surface::lines(&node);
    drop(node);
    let undocumented = surface::undocumented(&current);
    assert!(undocumented.is_empty(), "internals/json-fields.md lacks {undocumented:?}");

    // The flags, defaults and variables of a removed command go without saying.
    let missing = surface::missing(&recorded("surface.txt"), &current);
    let commands = Vec::from_iter(missing.iter().filter_map(|it| it.strip_prefix("command ")));
    let is_implied = |line: &str| commands.iter().any(|it| line.contains(&format!(" {it} ")));
    let removed: String =
        missing.iter().filter(|it| !is_implied(it)).map(|it| format!("{it}\n")).collect();

    if std::env::var_os("UPDATE_GOLDENFILES").is_some() {
        fs::write(Path::new(LATEST).join("removed.txt"), &removed).unwrap();
    }
    assert!(removed == recorded("removed.txt"), "removed.txt must be:\n{removed}");
}

#[test]
fn a_removed_interface_that_the_manual_shows_has_an_upgrade_step() {
    let (manual, steps) = (manual(), upgrade_steps());
    let removed = recorded("removed.txt");
    let needs_step = |line: &&str| {
        // The manual promises that no JSON field is removed, without listing the fields.
        line.starts_with("json ") || has_word(&manual, name_in(line))
    };
    let lacking = removed.lines().filter(needs_step).filter(|it| !has_word(&steps, name_in(it)));
    assert_eq!(Vec::from_iter(lacking), [""; 0], "CHANGELOG.md lacks an upgrade step");
}

/// The text by which a document refers to the interface in a line of `surface.txt`.
fn name_in(line: &str) -> &str {
    let (kind, rest) = line.split_once(' ').unwrap();
    let mut words = rest.split(' ');
    let name = match kind {
        "command" | "call" => rest.strip_prefix("quicraft "),
        "flag" | "exit" => words.next_back().map(|it| it.trim_end_matches('=')),
        "default" | "value" => words.nth_back(1),
        "json" | "http" if rest.contains(": .") => rest.rsplit('.').next(),
        _ => words.next(),
    };
    name.unwrap()
}

fn has_word(text: &str, word: &str) -> bool {
    let is_part = |c: char| c.is_alphanumeric() || matches!(c, '_' | '-');
    text.match_indices(word).any(|(at, _)| {
        !text[..at].ends_with(is_part) && !text[at + word.len()..].starts_with(is_part)
    })
}

#[test]
fn the_commands_in_the_manual_still_have_their_subcommands_and_flags() {
    let mut definition = definition();
    definition.build();
    let (manual, steps) = (manual().replace("\\\n", " "), upgrade_steps());
    let known = recorded("surface.txt");
    let known = BTreeSet::from_iter(known.lines().map(|line| line.trim_end_matches('=')));

    let mut checked = 0;
    let mut broken = BTreeSet::new();
    for line in manual.split("quicraft ").skip(1) {
        let line = line.split(['`', '\n', '|', ';', '#']).next().unwrap_or_default();
        let (mut path, mut command) = ("quicraft".to_owned(), Some(&definition));
        for word in line.split(' ').take_while(|word| *word != "--") {
            // A word that the release did not know in this position is an argument, or prose.
            let word = word.split('=').next().unwrap_or_default();
            let is_provided = if known.contains(&*format!("command {path} {word}")) {
                path = format!("{path} {word}");
                command = command.and_then(|it| it.find_subcommand(word));
                command.is_some()
            } else if known.contains(&*format!("flag {path} {word}")) {
                command.is_some_and(|it| has_flag(it, word))
            } else {
                continue;
            };
            checked += 1;
            if !is_provided && !has_word(&steps, word) {
                broken.insert(format!("quicraft {line}"));
            }
        }
    }
    assert!(checked > 500, "only {checked} words were found");
    assert!(broken.is_empty(), "CHANGELOG.md lacks an upgrade step for {broken:#?}");
}

fn has_flag(command: &Command, flag: &str) -> bool {
    command.get_arguments().any(|it| surface::names_of(it).iter().any(|name| name == flag))
}

/// Variants and fields may be renamed, so only the bytes are compared.
#[test]
fn every_released_frame_and_command_keeps_its_encoding() {
    let current = fs::read_to_string(PROTOCOL).unwrap();
    let current = BTreeSet::from_iter(current.lines().skip(1).step_by(2));
    let released = recorded("protocol.txt");
    let released = Vec::from_iter(released.lines());
    assert!(released.len() > 1000);
    let changed = released.chunks(2).filter(|pair| !current.contains(pair[1]));
    assert_eq!(Vec::from_iter(changed.map(|pair| pair[0])), [""; 0]);
}

fn manual() -> String {
    let pages = files(&Path::new(LATEST).join("manual"), "md");
    pages.iter().map(|page| fs::read_to_string(page).unwrap()).collect()
}

/// The code spans in the upgrade steps of the next release.
fn upgrade_steps() -> String {
    let changelog = fs::read_to_string("CHANGELOG.md").unwrap();
    let newest = changelog.split("\n## ").nth(1).unwrap();
    let steps = newest.split_once("\n### Upgrade steps").map_or("", |(_, steps)| steps);
    Vec::from_iter(steps.split('`').skip(1).step_by(2)).join("\n")
}

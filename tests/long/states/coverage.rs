//! Checks that a test runs each command that a finding or any other message suggests.

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;
use std::process::Command;

use harness::binary;
use harness::files::files;
use harness::states::suggestions::{WITHOUT_COMMAND, commands_in, form};
use quicraft::health::Name;

/// A state that expects a finding also runs its command, so it is enough to find such a state.
#[test]
fn every_finding_with_a_command_is_expected_in_some_state() {
    let mut tests = files(Path::new("tests/long/states"), "rs");
    tests.extend(files(Path::new("tests/harness/servers/states"), "rs"));
    tests.push("tests/privileged/disk_states.rs".into());
    let literals: Vec<String> = tests.iter().flat_map(|path| literals(path)).collect();
    let is_expected =
        |name: &&str| literals.iter().any(|literal| literal.starts_with(&format!("{name}: ")));
    let names = Name::all().map(Name::as_str).filter(|name| !WITHOUT_COMMAND.contains(name));
    let untested: Vec<_> = names.filter(|name| !is_expected(name)).collect();
    assert!(untested.is_empty(), "add a state, or a row in simulated.rs, for {untested:?}");
}

#[test]
fn every_command_in_an_error_is_run_by_a_test() {
    let mut tests = files(Path::new("tests/long/states/errors"), "rs");
    tests.push("tests/long/states/errors.rs".into());
    tests.push("tests/long/backups/lost_volumes.rs".into());
    let tested: Vec<String> = tests.iter().flat_map(|path| literals(path)).collect();
    let mut found = 0;
    let mut untested = BTreeSet::new();
    for path in files(Path::new("src"), "rs") {
        if path.to_string_lossy().contains("tests") {
            continue;
        }
        // A literal that starts with `#` is a comment in a generated file.
        for literal in literals(&path).iter().filter(|literal| !literal.starts_with('#')) {
            // The subcommand may be a variable, in which case its form is unknown.
            for command in commands_in(literal).filter(|it| !it.starts_with("quicraft {")) {
                found += 1;
                if form(command).starts_with("manual") || form(command) == "--help" {
                    let output = Command::new(binary()).args(command.split(' ').skip(1)).output();
                    assert!(output.unwrap().status.success(), "{}: {command}", path.display());
                } else if !tested.contains(&form(command)) {
                    untested.insert(format!("{}: {}", path.display(), form(command)));
                }
            }
        }
    }
    assert!(found > 60, "the search found only {found} commands");
    assert!(
        untested.is_empty(),
        "a test in errors.rs or errors/ must run these commands: {untested:#?}"
    );
}

/// The string literals of a source file, including those in macros and attributes, but without
/// documentation and unit tests.
fn literals(path: &Path) -> Vec<String> {
    let source = fs::read_to_string(path).unwrap();
    let code = source.split("\n#[cfg(test)]\nmod tests {").next().unwrap();
    let lines = code.lines().filter(|line| !line.trim_start().starts_with("//"));
    let code = lines.collect::<Vec<_>>().join("\n");
    let mut found = Vec::new();
    let collect = |input: syn::parse::ParseStream<'_>| {
        input.step(|cursor| Ok(((), collect_literals(*cursor, &mut found))))
    };
    syn::parse::Parser::parse_str(collect, &code).unwrap();
    found
}

/// Adds the string literals from `cursor` to the end of its group, and returns that end.
fn collect_literals<'a>(
    mut cursor: syn::buffer::Cursor<'a>,
    found: &mut Vec<String>,
) -> syn::buffer::Cursor<'a> {
    while let Some((token, next)) = cursor.token_tree() {
        if let Some((inside, ..)) = cursor.any_group() {
            collect_literals(inside, found);
        } else if let Ok(literal) = syn::parse2::<syn::LitStr>(token.into()) {
            found.push(literal.value());
        }
        cursor = next;
    }
    cursor
}

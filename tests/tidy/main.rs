//! Checks the conventions of the source tree: module layering, line length, file references, module
//! documentation and restricted APIs. `rules.rs` defines the rules as data.

#![allow(clippy::unwrap_used, reason = "test helpers also fail by panicking")]

mod alerts;
mod book;
#[path = "../harness/files.rs"]
mod files;
mod imports;
mod rules;
mod source;

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;

use files::files;
use imports::{Imports, circles};
use rules::{COLUMNS_MAX, INNER_ROOMS, RESERVED, ROOMS, TOOLS, UNSAFE};
use source::house;

/// Fails if there are any violations of `rule`, and lists them one per line.
#[track_caller]
fn none(rule: &str, findings: Vec<String>) {
    let list = findings.join("\n  ");
    assert!(findings.is_empty(), "{} violations of the rule: {rule}\n  {list}\n", findings.len());
}

#[test]
fn a_room_imports_only_from_the_rooms_below_it() {
    let house = house();
    let imports = Imports::of(house);
    let mut wrong = Vec::new();
    for (i, (room, may_use)) in ROOMS.iter().enumerate() {
        for used in *may_use {
            let is_below = ROOMS[..i].iter().any(|(below, _)| below == used);
            assert!(is_below, "rules.rs: {room} may use {used}, which is not listed before it");
        }
        for source in house.iter().filter(|source| source.room() == *room) {
            for target in imports.from(source) {
                let other = target.split('/').next().unwrap_or_default();
                if other != *room && !may_use.contains(&other) && !TOOLS.contains(&other) {
                    wrong.push(format!("{} imports from {target}", source.name));
                }
            }
        }
    }
    none("a module imports only from lower layers (tests/tidy/rules.rs)", wrong);
    let folders = ROOMS.iter().map(|(room, _)| *room).filter(|room| !room.ends_with(".rs"));
    let known: BTreeSet<&str> = folders.collect();
    let unknown = house.iter().filter(|source| source.name.contains('/'));
    let unknown: BTreeSet<&str> = unknown.map(|source| source.room()).collect();
    assert_eq!(unknown, known, "the directories in src must match tests/tidy/rules.rs");
}

#[test]
fn an_inner_room_imports_only_from_those_before_it() {
    let house = house();
    let imports = Imports::of(house);
    let mut wrong = Vec::new();
    for (room, inner) in INNER_ROOMS {
        let part = |name: &str| {
            let rest = name.strip_prefix(room)?.strip_prefix('/')?;
            let part = rest.split('/').next().filter(|part| *part != "mod.rs")?.to_owned();
            // A file and the directory of the same name are one submodule.
            Some(if inner.contains(&format!("{part}.rs").as_str()) { part + ".rs" } else { part })
        };
        let parts: BTreeSet<String> = house.iter().filter_map(|it| part(&it.name)).collect();
        let known = inner.iter().map(|part| (*part).to_owned()).collect();
        assert_eq!(parts, known, "the submodules of {room} must match tests/tidy/rules.rs");
        let place =
            |name: &str| part(name).and_then(|part| inner.iter().position(|it| *it == part));
        for source in house {
            let Some(own) = place(&source.name) else { continue };
            let targets = imports.from(source).into_iter();
            let above = targets.filter(|target| place(target).is_some_and(|place| place > own));
            wrong.extend(above.map(|target| format!("{} imports from {target}", source.name)));
        }
    }
    none("a submodule imports only from those listed before it (tests/tidy/rules.rs)", wrong);
}

#[test]
fn no_files_import_each_other() {
    let house = house();
    let found = circles(house).into_iter().map(|circle| circle.join(", ")).collect();
    none("there are no import cycles between files", found);
}

#[test]
fn lines_end_at_the_hundredth_column() {
    let mut wrong = Vec::new();
    for folder in ["src", "tests", "benches", "examples"] {
        for path in files(Path::new(folder), "rs") {
            let text = fs::read_to_string(&path).unwrap();
            for (number, line) in (1..).zip(text.lines()) {
                // A table row cannot be wrapped.
                let is_row = line.trim_start().trim_start_matches(['/', '!']).starts_with(" |");
                if line.chars().count() > COLUMNS_MAX && !is_row && !is_generated(&text) {
                    wrong.push(format!("{}:{number}", path.display()));
                }
            }
        }
    }
    none("a line has at most 100 columns", wrong);
}

/// Whether a file is generated code.
fn is_generated(text: &str) -> bool {
    text.starts_with("// @generated")
}

#[test]
fn generated_code_is_what_the_generator_made_of_these_sources() {
    let list = fs::read_to_string("src/api/etcd/messages/made.txt").unwrap();
    let mut wrong = Vec::new();
    for line in list.lines() {
        let (expected, path) = line.split_once("  ").unwrap();
        let found = aws_lc_rs::digest::digest(&aws_lc_rs::digest::SHA256, &fs::read(path).unwrap());
        let found: String = found.as_ref().iter().map(|byte| format!("{byte:02x}")).collect();
        if found != expected {
            wrong.push(path.to_owned());
        }
    }
    let listed = |path: &Path| list.lines().any(|line| line.ends_with(path.to_str().unwrap()));
    let sources = files(Path::new("messages"), "proto").into_iter();
    wrong.extend(sources.filter(|path| !listed(path)).map(|path| path.display().to_string()));
    none("run `cargo run --manifest-path messages/generate/Cargo.toml` after a change", wrong);
}

#[test]
fn some_things_stand_only_where_they_belong() {
    let mut wrong = Vec::new();
    for source in house() {
        for rule in RESERVED {
            let names: Vec<&str> = rule.path.split("::").collect();
            let uses = source.paths.iter().any(|path| {
                path.windows(names.len())
                    .any(|part| part.iter().map(String::as_str).eq(names.iter().copied()))
            });
            let may = rule.places.iter().any(|place| {
                source
                    .name
                    .strip_prefix(place)
                    .is_some_and(|rest| rest.is_empty() || rest.starts_with('/'))
            });
            if uses && !may {
                wrong.push(format!("{}: {}: {}", source.name, rule.path, rule.reason));
            }
        }
        if source.has_unsafe && !UNSAFE.contains(&source.name.as_str()) {
            wrong.push(format!("{}: unsafe code is not allowed in this file", source.name));
        }
    }
    none("restricted APIs are used only where tests/tidy/rules.rs allows them", wrong);
}

#[test]
fn files_that_are_named_exist() {
    let mut wrong = Vec::new();
    let mut all: Vec<_> = files(Path::new("docs"), "md");
    all.extend(fs::read_dir(".").unwrap().map(|entry| entry.unwrap().path()));
    all.retain(|path| path.extension().is_some_and(|extension| extension == "md"));
    for folder in ["src", "tests", "benches", "examples"] {
        all.extend(files(Path::new(folder), "rs"));
    }
    for path in all {
        let text = fs::read_to_string(&path).unwrap();
        let is_code = path.extension().is_some_and(|extension| extension == "rs");
        let prose = text.lines().enumerate();
        let prose = prose.filter(|(_, line)| !is_code || line.trim_start().starts_with("//"));
        for (number, line) in prose {
            for name in named_files(line) {
                let near = path.parent().unwrap().join(name);
                if !near.exists()
                    && !Path::new(name).exists()
                    && !Path::new("src").join(name).exists()
                {
                    wrong.push(format!("{}:{}: {name}", path.display(), number + 1));
                }
            }
        }
    }
    none("every referenced file exists", wrong);
}

/// Returns the link targets in a line, and the source files and documents named in backticks.
fn named_files(line: &str) -> Vec<&str> {
    let quoted = line.split('`').skip(1).step_by(2);
    let quoted = quoted.filter(|text| text.ends_with(".rs") || text.ends_with(".md"));
    let links = line.split("](").skip(1).filter_map(|rest| rest.split([')', '#']).next());
    let links = links.filter(|target| target.contains(['/', '.']) && !target.contains("://"));
    quoted.chain(links).filter(|name| !name.contains(['*', ' ', '<', '$', ':'])).collect()
}

#[test]
fn every_module_has_documentation() {
    let sources = house().iter().filter(|source| !is_generated(&source.text));
    let undocumented = sources.filter(|source| !source.text.starts_with("//! "));
    none("a module starts with its purpose", undocumented.map(|it| it.name.clone()).collect());
}

#[test]
fn every_mutant_finds_its_place_once() {
    let text = fs::read_to_string("tests/mutants/mutants.toml").unwrap();
    let table: toml::Table = text.parse().unwrap();
    let mut wrong = Vec::new();
    for mutant in table["mutant"].as_array().unwrap() {
        let field = |key: &str| mutant[key].as_str().unwrap();
        let source = fs::read_to_string(field("file")).unwrap_or_default();
        let places = source.matches(field("find")).count();
        if places != 1 {
            wrong.push(format!("{}, in {}: {places} matches", field("name"), field("file")));
        }
    }
    none("the text that a mutant replaces occurs exactly once in its file", wrong);
}

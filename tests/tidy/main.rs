//! Checks the conventions of the source tree: module layering, line length, file references, module
//! documentation and restricted APIs. `rules.rs` defines the rules as data.

#![allow(clippy::unwrap_used, reason = "test helpers also fail by panicking")]

mod alerts;
mod book;
mod features;
mod imports;
mod names;
mod rules;
mod source;

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::Path;

use harness::files::files;
use imports::{Imports, cycles};
use rules::{COLUMNS_MAX, DATA_FILES, MODULES, RESTRICTIONS, SHARED, SUBMODULES, UNSAFE};
use source::source_tree;

/// Fails if there are any violations of `rule`, and lists them one per line.
#[track_caller]
fn assert_no_violations(rule: &str, violations: Vec<String>) {
    let list = violations.join("\n  ");
    assert!(
        violations.is_empty(),
        "{} violations of the rule: {rule}\n  {list}\n",
        violations.len()
    );
}

#[test]
fn a_module_imports_only_from_lower_layers() {
    let sources = source_tree();
    let imports = Imports::of(sources);
    let mut violations = Vec::new();
    for (i, (module, may_use)) in MODULES.iter().enumerate() {
        for used in *may_use {
            let is_below = MODULES[..i].iter().any(|(below, _)| below == used);
            assert!(is_below, "rules.rs: {module} may use {used}, which is not listed before it");
        }
        for source in sources.iter().filter(|source| source.top_module() == *module) {
            for target in imports.from(source) {
                let other = target.split('/').next().unwrap_or_default();
                if other != *module && !may_use.contains(&other) && !SHARED.contains(&other) {
                    violations.push(format!("{} imports from {target}", source.name));
                }
            }
        }
    }
    assert_no_violations(
        "a module imports only from lower layers (tests/tidy/rules.rs)",
        violations,
    );
    let dirs = MODULES.iter().map(|(module, _)| *module).filter(|module| !module.ends_with(".rs"));
    let known: BTreeSet<&str> = dirs.collect();
    let unknown = sources.iter().filter(|source| source.name.contains('/'));
    let unknown: BTreeSet<&str> = unknown.map(|source| source.top_module()).collect();
    assert_eq!(unknown, known, "the directories in src must match tests/tidy/rules.rs");
}

#[test]
fn a_submodule_imports_only_from_lower_submodules() {
    let sources = source_tree();
    let imports = Imports::of(sources);
    let mut violations = Vec::new();
    for (module, inner) in SUBMODULES {
        let submodule = |name: &str| {
            let rest = name.strip_prefix(module)?.strip_prefix('/')?;
            let submodule =
                rest.split('/').next().filter(|submodule| *submodule != "mod.rs")?.to_owned();
            // A file and the directory of the same name are one submodule.
            Some(if inner.contains(&format!("{submodule}.rs").as_str()) {
                submodule + ".rs"
            } else {
                submodule
            })
        };
        let submodules: BTreeSet<String> =
            sources.iter().filter_map(|it| submodule(&it.name)).collect();
        let known = inner.iter().map(|submodule| (*submodule).to_owned()).collect();
        assert_eq!(submodules, known, "the submodules of {module} must match tests/tidy/rules.rs");
        let layer = |name: &str| {
            submodule(name).and_then(|submodule| inner.iter().position(|it| *it == submodule))
        };
        for source in sources {
            let Some(own_layer) = layer(&source.name) else { continue };
            let targets = imports.from(source).into_iter();
            let above =
                targets.filter(|target| layer(target).is_some_and(|layer| layer > own_layer));
            violations.extend(above.map(|target| format!("{} imports from {target}", source.name)));
        }
    }
    assert_no_violations(
        "a submodule imports only from those listed before it (tests/tidy/rules.rs)",
        violations,
    );
}

#[test]
fn there_are_no_import_cycles() {
    let sources = source_tree();
    let found = cycles(sources).into_iter().map(|cycle| cycle.join(", ")).collect();
    assert_no_violations("there are no import cycles between files", found);
}

/// A method call needs no import, so a method in a higher layer would evade the rules above.
#[test]
fn only_its_module_and_its_constructor_add_methods_to_the_service() {
    let sources = source_tree().iter().filter(|source| {
        let has_path = |line: &str| line.starts_with("impl ") && line.ends_with("::Service {");
        !source.name.starts_with("server/service/")
            && source.text.lines().any(|line| line == "impl Service {" || has_path(line))
    });
    let names = Vec::from_iter(sources.map(|source| &source.name));
    assert_eq!(names, ["server/lifecycle/new_service.rs"]);
}

#[test]
fn lines_have_at_most_100_columns() {
    let mut violations = Vec::new();
    for dir in ["src", "tests", "benches", "examples"] {
        for path in files(Path::new(dir), "rs") {
            let text = fs::read_to_string(&path).unwrap();
            for (number, line) in (1..).zip(text.lines()) {
                // A table row cannot be wrapped.
                let is_row = line.trim_start().trim_start_matches(['/', '!']).starts_with(" |");
                if line.chars().count() > COLUMNS_MAX && !is_row && !is_generated(&text) {
                    violations.push(format!("{}:{number}", path.display()));
                }
            }
        }
    }
    assert_no_violations("a line has at most 100 columns", violations);
}

#[test]
fn a_process_test_runs_in_both_modes_or_states_its_modes() {
    let mut violations = Vec::new();
    // In these subjects, a test's port, source or state determines its mode.
    let exempt = ["tests/long/etcd_api", "tests/long/migration", "tests/long/states"];
    let paths = ["tests/core", "tests/long"].into_iter().flat_map(|it| files(Path::new(it), "rs"));
    for path in paths.filter(|path| !exempt.iter().any(|dir| path.starts_with(dir))) {
        let text = fs::read_to_string(&path).unwrap();
        if text.contains("//! Modes: ") {
            continue;
        }
        let mut has_note = false;
        for (number, line) in (1..).zip(text.lines().map(str::trim)) {
            has_note = line.starts_with("// Modes: ") || (has_note && !line.is_empty());
            let definitions = ["#[test]", "#[tokio::test", "test_each_bootstrap!"];
            if !has_note && definitions.iter().any(|start| line.starts_with(start)) {
                violations.push(format!("{}:{number}", path.display()));
            }
        }
    }
    assert_no_violations(
        "a process test is listed in `test_native_and_etcd!` or `test_each_mode!`, or has a \
         `Modes:` comment (internals/testing.md)",
        violations,
    );
}

#[test]
fn only_its_program_decides_the_tier_of_a_test() {
    let mut violations = Vec::new();
    for path in ["src", "tests"].into_iter().flat_map(|dir| files(Path::new(dir), "rs")) {
        let text = fs::read_to_string(&path).unwrap();
        let ignored = (1..).zip(text.lines()).filter(|(_, it)| it.trim().starts_with("#[ignore"));
        violations.extend(ignored.map(|(number, _)| format!("{}:{number}", path.display())));
    }
    assert_no_violations(
        "move a slow test to tests/long, or give it a `test_size` (internals/testing.md)",
        violations,
    );
}

/// Whether a file is generated code.
fn is_generated(text: &str) -> bool {
    text.starts_with("// @generated")
}

#[test]
fn generated_code_is_up_to_date() {
    let list = fs::read_to_string("src/proto/etcd/made.txt").unwrap();
    let mut violations = Vec::new();
    for line in list.lines() {
        let (expected, path) = line.split_once("  ").unwrap();
        let found = aws_lc_rs::digest::digest(&aws_lc_rs::digest::SHA256, &fs::read(path).unwrap());
        let found: String = found.as_ref().iter().map(|byte| format!("{byte:02x}")).collect();
        if found != expected {
            violations.push(path.to_owned());
        }
    }
    let listed = |path: &Path| list.lines().any(|line| line.ends_with(path.to_str().unwrap()));
    let sources = files(Path::new("messages"), "proto").into_iter();
    violations.extend(sources.filter(|path| !listed(path)).map(|path| path.display().to_string()));
    assert_no_violations(
        "run `cargo run --manifest-path messages/generate/Cargo.toml` after a change",
        violations,
    );
}

#[test]
fn restricted_apis_are_used_only_where_allowed() {
    let mut violations = Vec::new();
    for source in source_tree() {
        for rule in RESTRICTIONS {
            let names: Vec<&str> = rule.path.split("::").collect();
            let uses = source.paths.iter().any(|path| {
                path.windows(names.len())
                    .any(|window| window.iter().map(String::as_str).eq(names.iter().copied()))
            });
            let is_allowed = rule.allowed_in.iter().any(|allowed| {
                source
                    .name
                    .strip_prefix(allowed)
                    .is_some_and(|rest| rest.is_empty() || rest.starts_with('/'))
            });
            if uses && !is_allowed {
                violations.push(format!("{}: {}: {}", source.name, rule.path, rule.reason));
            }
        }
        if source.has_unsafe && !UNSAFE.contains(&source.name.as_str()) {
            violations.push(format!("{}: unsafe code is not allowed in this file", source.name));
        }
    }
    assert_no_violations(
        "restricted APIs are used only where tests/tidy/rules.rs allows them",
        violations,
    );
}

#[test]
fn only_datadir_names_the_files_of_a_data_directory() {
    let is_data_file = |path: &&str| {
        let first = path.split('/').next().unwrap_or_default();
        let matches = |name: &&str| name.strip_suffix('*').is_some_and(|it| first.starts_with(it));
        DATA_FILES.contains(&first) || DATA_FILES.iter().any(matches)
    };
    let mut found = BTreeSet::new();
    for source in source_tree() {
        let code = source.text.split("#[cfg(test)]\nmod tests {").next().unwrap_or_default();
        for start in PATH_LITERALS {
            let paths = code.split(start).skip(1).filter_map(|rest| rest.split('"').next());
            found.extend(paths.filter(is_data_file).map(|path| format!("{}: {path}", source.name)));
        }
    }
    assert!(found.contains("datadir/mod.rs: wal"), "the search does not find the definitions");
    // The WAL writer, which is below `datadir`, replaces this file before it syncs a membership.
    found.remove("wal/membership.rs: membership");
    found.retain(|name| !name.starts_with("datadir/"));
    assert_no_violations("only datadir names these files", found.into_iter().collect());
}

/// The code that precedes a string literal which may be a path.
const PATH_LITERALS: [&str; 6] =
    ["join(\"", "join(format!(\"", "file_name(\"", "Path::new(\"", "PathBuf::from(\"", "&str = \""];

#[test]
fn only_pki_names_the_files_of_the_ca() {
    let sources = source_tree().iter().filter(|source| {
        let code = source.text.split("#[cfg(test)]\nmod tests {").next().unwrap_or_default();
        code.contains("\"ca.crt\"") || code.contains("\"ca.key\"")
    });
    assert_eq!(Vec::from_iter(sources.map(|source| &source.name)), ["pki/mod.rs"]);
}

#[test]
fn only_the_store_names_a_feature_level_below_the_floor() {
    // `internals/compatibility.md` lists these.
    let exempt = ["startup/takeover/import.rs", "startup/takeover/standby/offer.rs"];
    let levels = fs::read_to_string("src/proto/level.rs").unwrap();
    let constants = levels.lines().filter_map(|line| {
        let (name, number) =
            line.trim().strip_prefix("pub const ")?.split_once(": Level = Level(")?;
        Some((name, number.trim_end_matches(");").parse::<u32>().unwrap()))
    });
    let constants: BTreeMap<&str, u32> = constants.collect();
    let is_low = |name: &str| constants.get(name).is_some_and(|it| *it < constants["FLOOR"]);

    let mut found = BTreeSet::new();
    for source in source_tree().iter().filter(|source| source.name != "proto/level.rs") {
        let code = source.text.split("#[cfg(test)]\nmod tests {").next().unwrap_or_default();
        let has_literal = code.split("Level(").skip(1).any(|it| it.starts_with(char::is_numeric));
        let has_constant = source
            .paths
            .iter()
            .flat_map(|path| path.windows(2))
            .any(|pair| pair[0].eq_ignore_ascii_case("level") && is_low(&pair[1]));
        if has_literal || has_constant {
            found.insert(source.name.as_str());
        }
    }
    assert!(found.contains("store/mod.rs"), "the search does not find the store's checks");
    found.retain(|name| !name.starts_with("store/"));
    assert_eq!(Vec::from_iter(found), exempt);
}

#[test]
fn referenced_files_exist() {
    let mut violations = Vec::new();
    let mut all: Vec<_> = files(Path::new("docs"), "md");
    all.extend(files(Path::new("internals"), "md"));
    all.extend(fs::read_dir(".").unwrap().map(|entry| entry.unwrap().path()));
    all.retain(|path| path.extension().is_some_and(|extension| extension == "md"));
    for dir in ["src", "tests", "benches", "examples"] {
        all.extend(files(Path::new(dir), "rs"));
    }
    for path in all {
        let text = fs::read_to_string(&path).unwrap();
        let is_code = path.extension().is_some_and(|extension| extension == "rs");
        let prose = text.lines().enumerate();
        let prose = prose.filter(|(_, line)| !is_code || line.trim_start().starts_with("//"));
        for (number, line) in prose {
            for name in referenced_files(line) {
                let near = path.parent().unwrap().join(name);
                if !near.exists()
                    && !Path::new(name).exists()
                    && !Path::new("src").join(name).exists()
                {
                    violations.push(format!("{}:{}: {name}", path.display(), number + 1));
                }
            }
        }
    }
    assert_no_violations("every referenced file exists", violations);
}

/// Returns the link targets in a line, and the source files and documents named in backticks.
fn referenced_files(line: &str) -> Vec<&str> {
    let quoted = line.split('`').skip(1).step_by(2);
    let quoted = quoted.filter(|text| text.ends_with(".rs") || text.ends_with(".md"));
    let links = line.split("](").skip(1).filter_map(|rest| rest.split([')', '#']).next());
    let links = links.filter(|target| target.contains(['/', '.']) && !target.contains("://"));
    quoted.chain(links).filter(|name| !name.contains(['*', ' ', '<', '$', ':'])).collect()
}

#[test]
fn every_module_has_documentation() {
    let sources = source_tree().iter().filter(|source| !is_generated(&source.text));
    let undocumented = sources.filter(|source| !source.text.starts_with("//! "));
    assert_no_violations(
        "a module starts with its purpose",
        undocumented.map(|it| it.name.clone()).collect(),
    );
}

#[test]
fn every_mutant_matches_exactly_once() {
    let text = fs::read_to_string("tests/mutants/mutants.toml").unwrap();
    let table: toml::Table = text.parse().unwrap();
    let mut violations = Vec::new();
    for mutant in table["mutant"].as_array().unwrap() {
        let field = |key: &str| mutant[key].as_str().unwrap();
        let source = fs::read_to_string(field("file")).unwrap_or_default();
        let matches = source.matches(field("find")).count();
        if matches != 1 {
            violations.push(format!("{}, in {}: {matches} matches", field("name"), field("file")));
        }
    }
    assert_no_violations(
        "the text that a mutant replaces occurs exactly once in its file",
        violations,
    );
}

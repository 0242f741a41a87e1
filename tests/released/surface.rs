//! Lists the interfaces that programs and scripts rely on, one per line: commands, flags,
//! variables, defaults, settings, exit codes, JSON fields, HTTP paths and metrics.
//!
//! [`lines`] derives the current list from the definitions in the code and the responses of a node.
//! [`missing`] compares that list with the list of a release.

use std::collections::BTreeSet;
use std::path::Path;

use clap::{Arg, Command};
use quicraft::cli::{EXIT_CODES, definition};
use quicraft::config::{Config, KEYS};
use quicraft::health::Name;
use serde_json::Value as Json;

use crate::node::{Node, copy};

/// Returns the surface of the current build. `node` must contain every kind of data.
pub(crate) fn lines(node: &Node) -> BTreeSet<String> {
    let mut lines = BTreeSet::new();
    let mut definition = definition();
    definition.build();
    commands(&definition, "quicraft", &mut lines);
    lines.extend(EXIT_CODES.iter().map(|(code, _)| format!("exit code {code}")));
    lines.extend(Name::all().map(|name| format!("finding {}", name.as_str())));
    let defaults = Config::load(None, |_| None, &[], None).unwrap().to_toml();
    lines.extend(defaults.lines().filter_map(|line| {
        let (setting, _) = line.split_once(" # ").filter(|(setting, _)| setting.contains('='))?;
        Some(format!("setting {setting}"))
    }));
    lines.extend(KEYS.iter().map(|key| format!("variable {}", key.variable())));
    let log = Path::new("tests/released/27ed185/data");
    copy(log, &node.cluster.path("stopped"));
    let first = STREAMING_COMMANDS.iter().map(|command| (*command, node.run_first_line(command)));
    let mut responses = Vec::from_iter(first);
    responses.extend(JSON_COMMANDS.iter().copied().zip(node.run_all(JSON_COMMANDS)));
    for (command, response) in responses {
        for response in response.lines() {
            let response = serde_json::from_str(response).unwrap_or_else(|error| {
                panic!("{command}: {error} in {response}");
            });
            fields(&response, &format!("json {command}: "), &mut lines);
        }
    }
    for path in PATHS {
        let response = node.get(path);
        lines.insert(format!("http {path} {}", response.code));
        if let Ok(response) = serde_json::from_str(&response.body) {
            fields(&response, &format!("http {path}: "), &mut lines);
        }
        if path.starts_with("/metrics") {
            lines.extend(metrics(&response.body));
        }
    }
    lines
}

/// Returns the lines of a release's surface that the current build no longer provides.
pub(crate) fn missing(released: &str, current: &BTreeSet<String>) -> Vec<String> {
    let mut definition = definition();
    let mut is_provided = |line: &&str| match line.strip_prefix("call ") {
        Some(call) => definition.try_get_matches_from_mut(call.split(' ')).is_ok(),
        // The default only selects how identical files are written, so no program depends on it.
        None if line.starts_with("setting log_io = ") => {
            let value = line.split('"').nth(1).unwrap().to_owned();
            Config::load(None, |_| None, &[("log_io", value)], None).is_ok()
        }
        None => current.contains(*line),
    };
    BTreeSet::from_iter(released.lines())
        .into_iter()
        .filter(|line| !is_provided(line))
        .map(str::to_owned)
        .collect()
}

/// Returns the JSON fields that `internals/json-fields.md` does not document.
pub(crate) fn undocumented(current: &BTreeSet<String>) -> BTreeSet<&str> {
    let page = include_str!("../../internals/json-fields.md");
    let paths = current.iter().filter_map(|line| line.strip_prefix("json ")?.rsplit_once(": ."));
    let names = paths.map(|(_, path)| match path.strip_suffix(".p99.9") {
        Some(_) => "p99.9",
        None => path.rsplit('.').next().unwrap_or(path),
    });
    let is_documented =
        |name: &str| ['`', '"'].iter().any(|quote| page.contains(&format!("{quote}{name}{quote}")));
    // `n1` is a node name used as an object key, not a field name.
    names.filter(|name| !is_documented(name) && !["b64", "n1"].contains(name)).collect()
}

fn commands(command: &Command, path: &str, lines: &mut BTreeSet<String>) {
    lines.insert(format!("command {path}"));
    let examples = command.get_after_help().map(ToString::to_string).unwrap_or_default();
    let calls = examples.lines().filter_map(|line| line.strip_prefix("  ")?.split(" #").next());
    let calls = calls.filter(|line| !line.contains(['<', '>', '|', '\'']));
    lines.extend(calls.map(|line| format!("call {}", line.trim())));
    for argument in command.get_arguments() {
        self::argument(argument, path, lines);
    }
    for subcommand in command.get_subcommands().filter(|subcommand| subcommand.get_name() != "help")
    {
        for name in [subcommand.get_name()].into_iter().chain(subcommand.get_all_aliases()) {
            commands(subcommand, &format!("{path} {name}"), lines);
        }
    }
}

/// The spellings of a flag, with their dashes.
pub(crate) fn names_of(argument: &Arg) -> Vec<String> {
    let long = argument.get_long_and_visible_aliases().unwrap_or_default();
    let hidden = argument.get_all_aliases().unwrap_or_default();
    let names = long.into_iter().chain(hidden).map(|name| format!("--{name}"));
    let short = argument.get_short_and_visible_aliases().unwrap_or_default();
    names.chain(short.iter().map(|name| format!("-{name}"))).collect()
}

fn argument(argument: &Arg, path: &str, lines: &mut BTreeSet<String>) {
    let value = if argument.get_action().takes_values() { "=" } else { "" };
    let names = names_of(argument);
    lines.extend(names.iter().map(|name| format!("flag {path} {name}{value}")));
    let name = names.first().cloned().unwrap_or(argument.get_id().to_string());
    if let Some(variable) = argument.get_env() {
        lines.insert(format!("variable {} of {path} {name}", variable.display()));
    }
    for default in argument.get_default_values() {
        lines.insert(format!("default {path} {name} {}", default.display()));
    }
    for value in argument.get_possible_values() {
        let values = value.get_name_and_aliases();
        lines.extend(values.map(|value| format!("value {path} {name} {value}")));
    }
}

/// Adds one line with the full path of each JSON field. All elements of an array share a path.
fn fields(value: &Json, path: &str, lines: &mut BTreeSet<String>) {
    match value {
        Json::Object(object) => {
            for (name, value) in object {
                let path = format!("{path}.{name}");
                lines.insert(path.clone());
                fields(value, &path, lines);
            }
        }
        Json::Array(list) => list.iter().for_each(|one| fields(one, &format!("{path}[]"), lines)),
        _ => (),
    }
}

/// Returns the type and the label names of each metric in a scrape.
fn metrics(text: &str) -> impl Iterator<Item = String> {
    text.lines().filter_map(|line| {
        if let Some(kind) = line.strip_prefix("# TYPE ") {
            return Some(format!("metric {kind}"));
        }
        let (name, labels) = line.split_once('{')?;
        let labels = labels.split("\",").filter_map(|label| label.split('=').next());
        Some(format!("metric {name} by {}", labels.collect::<Vec<_>>().join(", ")))
    })
}

/// Commands that print JSON and then keep running.
const STREAMING_COMMANDS: &[&str] =
    &["watch one/ann --rev 5 --prev", "watch one/carl --rev 7", "lock backup", "elect boss ann"];

/// Commands that print JSON and exit. Commands that modify data come last.
const JSON_COMMANDS: &[&str] = &[
    "get one/ann one/binary",
    "scan --prefix one/",
    "scan --count",
    "history one/ann",
    "lease list",
    "export - --leased",
    "status",
    "health",
    "ui",
    "member list",
    "token node",
    "token client app",
    "token list",
    "client list",
    "audit",
    "backup status",
    "backup list",
    "backup verify",
    "log dump stopped --bodies",
    "log verify stopped",
    "log salvage stopped",
    "txn order.txt --dry-run",
    "txn order.txt",
    "put one/ann owner --prev",
    "put one/short ann --ttl 1h",
    "append one/ann s",
    "del one/ann --prev",
    "del --prefix one/ --yes",
    "undelete --prefix one/ --at 5 --yes",
    "compact 4",
    "lease grant 1h",
    "lease revoke --unused 1h",
    "log-level n1 debug --for 1m",
    "export keys.jsonl --overwrite",
    "import keys.jsonl",
    "apply --at 5 --from-prefix one/ --prefix two/ --yes",
    "snapshot save cluster.snap --overwrite",
    "snapshot inspect cluster.snap",
    "bench put --duration 100ms --warmup 10ms --keys 10 --clients 1 --conns 1",
    "member add n9 --peer 127.0.0.1:9 --client 127.0.0.1:8",
    "member remove n9",
    "debug n1 --file n1.tar.gz --wait 100ms --overwrite",
];

/// HTTP paths that do not require a token.
const PATHS: &[&str] = &[
    "/",
    "/livez",
    "/readyz",
    "/startupz",
    "/health",
    "/version",
    "/metrics",
    "/metrics/etcd",
    "/api/v1/whoami",
];

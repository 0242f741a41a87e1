//! Tests of the command-line definition: flags, examples and help texts.

use super::*;
use crate::config::KEYS;

fn parse(line: &[&str]) -> Result<clap::ArgMatches, clap::Error> {
    let definition = definition();
    let words = ["quicraft"].iter().chain(line).map(OsString::from).collect();
    let words = flags_after_command(words, &definition);
    definition.try_get_matches_from(words)
}

#[test]
fn long_help_extends_the_summary() {
    let mut cli = definition();
    for (command, part) in [("cluster", "the same cluster"), ("node", "Exit codes: 0")] {
        let command = cli.find_subcommand_mut(command).unwrap();
        assert!(command.get_about().unwrap().to_string().starts_with("Run "));
        let help = command.render_long_help().to_string();
        assert!(help.contains(part), "{help}");
    }
}

#[test]
fn the_clap_definition_is_valid() {
    definition().debug_assert();
}

#[test]
fn flags_are_accepted_before_and_after_the_command() {
    for line in [
        "put -o json k v",
        "put k v -o json",
        "-o json put k v",
        "-ojson --endpoints a:1 --certs=c PUT k v",
        "--timeout 1s member list",
        "--certs c cert show",
        "-o json log verify data/n1",
        "put k - --timeout 1s",
        "put k -5",
        "get -1 -2",
        "ls",
        "ls user/",
        "status --json",
        "--json status",
        "-w json get k",
        "get k --write-out=json",
        "delete k",
    ] {
        let words: Vec<_> = line.split(' ').collect();
        if let Err(error) = parse(&words) {
            panic!("{line}: {error}");
        }
    }
    for line in ["-o json", "--certs", "-x put k v", "--timeout 1s cluster", "-o put k v"] {
        let words: Vec<_> = line.split(' ').collect();
        assert!(parse(&words).is_err(), "{line}");
    }
}

#[test]
fn each_command_has_an_example_and_each_example_parses() {
    let (unbuilt, mut parser) = (definition(), definition());
    for words in console::examples::words() {
        let words = flags_after_command(words, &unbuilt);
        if let Err(error) = parser.try_get_matches_from_mut(&words) {
            panic!("{words:?}: {error}");
        }
    }
    let mut commands: Vec<_> = definition().get_subcommands().cloned().collect();
    while let Some(command) = commands.pop() {
        let examples = command.get_after_help().map(ToString::to_string).unwrap_or_default();
        assert!(
            examples.contains("  quicraft ") || examples.contains("| quicraft "),
            "{command}: {examples}"
        );
        commands.extend(command.get_subcommands().cloned());
    }
}

/// The examples cover every command, and the other lines cover the ways to spell one.
#[test]
fn the_parser_of_one_command_agrees_with_the_complete_definition() {
    let mut definition = definition();
    definition.build();
    let mut lines: Vec<_> = console::examples::words().collect();
    for line in [
        "-ojson --endpoints a:1 --certs=c PUT k v",
        "--timeout 1s MEMBERS LS",
        "--certs c certs ls",
        "election mail --observe -w json",
        "snapshot save f --json",
        "snapshot restore f --heartbeat 1s",
        "migrate from-etcd a:1 --cert c --key k --target-cert d --target-key e",
    ] {
        lines.push(["quicraft"].into_iter().chain(line.split(' ')).map(OsString::from).collect());
    }
    for words in lines {
        let parse_with = |parser: clap::Command| {
            let words = flags_after_command(words.clone(), &parser);
            let (_, matches) = super::parse(&words, parser).unwrap();
            // The top level lists the commands that its parser knows.
            format!("{:?}", matches.subcommand())
        };
        assert_eq!(parse_with(parser(&words)), parse_with(definition.clone()), "{words:?}");
    }
    assert_eq!(root().render_version(), definition.render_version());
}

#[test]
fn a_client_command_builds_no_other_command() {
    for (line, count) in [("-o json ls k", 1), ("--version", 0)] {
        let words = ["quicraft"].into_iter().chain(line.split(' ')).map(OsString::from);
        assert_eq!(parser(&Vec::from_iter(words)).get_subcommands().count(), count, "{line}");
    }
}

/// Covers all commands. Node settings are skipped, because the configuration parser checks them.
#[test]
fn every_numeric_argument_has_a_range() {
    let numbers = ["N", "TIME", "BYTES", "REVISION", "SHARE", "PORT", "DAYS"];
    let mut parser = Cli::command();
    let mut found = 0;
    let mut commands = vec![(vec!["quicraft".to_owned()], Cli::command())];
    while let Some((path, command)) = commands.pop() {
        for arg in command.get_arguments() {
            let name = arg.get_value_names().and_then(<[_]>::first);
            let is_key = KEYS.iter().any(|key| arg.get_id() == key.name);
            if is_key || !name.is_some_and(|name| numbers.contains(&name.as_str())) {
                continue;
            }
            let flag = match (arg.get_long(), arg.get_short()) {
                (Some(long), _) => format!("--{long}="),
                (None, Some(short)) => format!("-{short}"),
                (None, None) => String::new(),
            };
            found += 1;
            for text in ["18446744073709551616", "1e300", "NaN", "99999999999999999999s", "x"] {
                let line = path.iter().cloned().chain([format!("{flag}{text}")]);
                let error = parser.try_get_matches_from_mut(line).expect_err(text);
                let error = error.to_string();
                assert!(
                    error.contains(": expected a") && error.contains(" to "),
                    "{path:?} {error}"
                );
            }
        }
        commands.extend(command.get_subcommands().map(|sub| {
            let path = path.iter().cloned().chain([sub.get_name().to_owned()]);
            (path.collect(), sub.clone())
        }));
    }
    assert!(found > 20, "{found}");
}

#[test]
fn node_help_lists_exit_codes_and_environment_variables() {
    let mut cli = Cli::command();
    let node = cli.find_subcommand_mut("node").expect("the `node` command exists");
    let help = node.render_long_help().to_string();
    for part in ["74 if the disk failed", "[env: QUICRAFT_STORE_MAX]", "--check"] {
        assert!(help.contains(part), "{part} is not in {help}");
    }
}

#[test]
fn the_short_help_of_a_node_fits_on_one_screen() {
    let mut node = definition().find_subcommand("node").unwrap().clone().term_width(100);
    let (short, long) = (node.render_help().to_string(), node.render_long_help().to_string());
    assert!(short.lines().count() <= 40 && short.contains("--peer-listen"), "{short}");
    assert!(KEYS.iter().all(|key| long.contains(&format!("--{} <", key.flag()))), "{long}");
}

//! Reads etcd's flags from the command line and from `ETCD_*` variables, by etcd's rules.
//!
//! - A flag has one dash or two. Its value follows `=` or, unless it is a boolean, a space.
//! - An empty variable is absent. A variable that is set together with its flag is an error.
//! - A configuration file replaces all flags and variables. Unlike in etcd, it is an error if that
//!   drops a restriction on access.

use std::ffi::OsString;
use std::path::Path;

use super::config_file;
use super::flags::Flag;
use super::options::{CLIENT_RESTRICTIONS, PEER_RESTRICTIONS};
use super::values::Values;
use crate::cli::console::{Failure, Result};
use crate::config::ROOT_PASSWORD_VARIABLE;

/// A command line with valid syntax.
#[derive(Debug)]
pub(super) enum CommandLine {
    Help,
    Version,
    Start(Values),
}

/// Parses the arguments after the command's name.
pub(super) fn parse(arguments: &[OsString]) -> Result<CommandLine> {
    let mut values = Values::default();
    let mut words = arguments.iter().map(|word| {
        word.to_str().ok_or_else(|| Failure::usage(format!("{word:?} is not valid UTF-8")))
    });
    while let Some(word) = words.next().transpose()? {
        if word == "--" {
            words.next().transpose()?.map_or(Ok(()), |word| Err(not_a_flag(word)))?;
            break;
        }
        let flag = word.strip_prefix("--").or_else(|| word.strip_prefix('-'));
        let flag = flag.ok_or_else(|| not_a_flag(word))?;
        let (name, value) = flag.split_once('=').map_or((flag, None), |it| (it.0, Some(it.1)));
        if matches!(name, "h" | "help") {
            return Ok(CommandLine::Help);
        }
        let flag = Flag::find(name).ok_or_else(|| {
            Failure::usage(format!("unknown flag --{name}: `quicraft etcd --help` lists the flags"))
        })?;
        let value = match value {
            Some(value) => value,
            None if flag.is_boolean() => "true",
            None => {
                let missing = || Failure::usage(format!("--{name} needs a value"));
                words.next().transpose()?.ok_or_else(missing)?
            }
        };
        values.set(flag, value, format!("--{name}"))?;
    }
    Ok(if values.is_true("version") { CommandLine::Version } else { CommandLine::Start(values) })
}

fn not_a_flag(word: &str) -> Failure {
    Failure::usage(match word {
        "gateway" | "grpc-proxy" => {
            format!("`etcd {word}` is not supported: connect clients to the members")
        }
        "true" | "false" => format!("{word:?} is not a flag: write a boolean as --FLAG={word}"),
        _ => format!("{word:?} is not a flag: `quicraft etcd --help` lists the flags"),
    })
}

/// Completes the flags with the environment, or replaces them with the configuration file.
pub(super) fn resolve(mut values: Values, environment: &[(OsString, OsString)]) -> Result<Values> {
    let mut variables = Vec::new();
    for (name, value) in environment.iter().filter(|(_, value)| !value.is_empty()) {
        let Some(name) = name.to_str() else { continue };
        let Some(suffix) = name.strip_prefix("ETCD_") else { continue };
        let flag = Flag::find(&suffix.to_ascii_lowercase().replace('_', "-"));
        // Container images commonly use ETCD_VERSION for the version that they install.
        match flag.filter(|flag| flag.name != "version" && suffix == suffix.to_ascii_uppercase()) {
            Some(flag) => variables.push((flag, name, value)),
            None if name.starts_with(ROOT_PASSWORD_VARIABLE) => {}
            None => values.warnings.push(format!("ignoring unknown environment variable {name}")),
        }
    }
    let variable = variables.iter().find(|(flag, ..)| flag.name == CONFIG_FILE);
    if let Some(file) = values.path(CONFIG_FILE).or(variable.map(|it| it.2.into())) {
        let variables = variables.iter().filter(|(flag, ..)| flag.name != CONFIG_FILE);
        let flags = values.names().filter(|name| *name != CONFIG_FILE);
        let flags = flags.filter_map(|name| values.origin(name));
        let replaced: Vec<&str> = flags.chain(variables.clone().map(|it| it.1)).collect();
        let from_file = read_file(&file, &replaced)?;
        for (flag, name, value) in variables {
            if is_restriction(flag.name) && !values.is_enabled(flag.name) {
                values.set(*flag, &value.to_string_lossy(), (*name).to_owned())?;
            }
        }
        return check_restrictions(&values, &from_file, &file).map(|()| from_file);
    }
    for (flag, name, value) in variables {
        if let Some(other) = values.origin(flag.name) {
            return Err(Failure::usage(format!("{name} and {other} are both set: remove one")));
        }
        let not_text = || Failure::usage(format!("{name} is not valid UTF-8"));
        values.set(flag, value.to_str().ok_or_else(not_text)?, name.to_owned())?;
    }
    let [listen, advertise] = ["listen-client-urls", "advertise-client-urls"];
    if values.text(listen).is_some() && values.text(advertise).is_none() {
        return Err(values.error(listen, format!("--{advertise} is also required")));
    }
    Ok(values)
}

fn read_file(file: &Path, replaced: &[&str]) -> Result<Values> {
    let mut values = config_file::read(file)?;
    if !replaced.is_empty() {
        let (file, replaced) = (file.display(), replaced.join(", "));
        values.warnings.push(format!("{file} replaces all flags and variables: {replaced}"));
    }
    Ok(values)
}

/// Fails if `replaced` has a restriction that the configuration file lacks.
fn check_restrictions(replaced: &Values, from_file: &Values, file: &Path) -> Result {
    for name in replaced.names().filter(|name| is_restriction(name)) {
        if replaced.is_enabled(name) && !from_file.is_enabled(name) {
            let why = format!(
                "{} replaces all flags and variables, so this restriction would be ignored: set \
                 it in that file, or remove it",
                file.display()
            );
            return Err(replaced.error(name, why));
        }
    }
    Ok(())
}

fn is_restriction(name: &str) -> bool {
    CLIENT_RESTRICTIONS.contains(&name)
        || PEER_RESTRICTIONS.contains(&name)
        || matches!(name, "tls-min-version" | "cipher-suites" | "host-whitelist")
}

const CONFIG_FILE: &str = "config-file";

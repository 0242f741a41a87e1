//! Checks environment variables and the open-file limit before any command runs.
//!
//! The known variables come from the clap definition. An unknown `QUICRAFT_*` variable is only a
//! warning, because other software can set such variables: Kubernetes does so for each service.

use crate::batch_size;
use std::collections::BTreeSet;
use std::ffi::OsString;
use std::sync::OnceLock;

use clap::Command;
use rustix::event::{EventfdFlags, eventfd};
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

use super::parent;

/// Returns a warning for each unknown `QUICRAFT_*` variable. Fails if the value of a known variable
/// is not valid UTF-8.
pub(crate) fn check_variables(
    command: &Command,
    variables: impl Iterator<Item = (OsString, OsString)>,
) -> Result<Vec<String>, String> {
    // These variables have no flag. `quicraft etcd` and `migrate check` read the first two.
    let without_flag =
        ["QUICRAFT_ETCD_BINARY", "QUICRAFT_ETCD_VERSION", parent::VARIABLE, batch_size::VARIABLE];
    let mut known = BTreeSet::from(without_flag.map(str::to_owned));
    collect(command, &mut known);
    check_names(&known, "quicraft node --help", variables)
}

/// Like [`check_variables`], for the `known` variables, which the command `help` lists.
pub(crate) fn check_names(
    known: &BTreeSet<String>,
    help: &str,
    variables: impl Iterator<Item = (OsString, OsString)>,
) -> Result<Vec<String>, String> {
    let mut warnings = Vec::new();
    for (name, value) in variables {
        let name = name.to_string_lossy();
        if !name.starts_with(PREFIX) {
            continue;
        }
        if known.contains(&*name) {
            if value.to_str().is_none() {
                return Err(format!("environment variable {name} is not valid UTF-8"));
            }
        } else if !is_kubernetes_variable(&name, &value.to_string_lossy()) {
            let similarity = |known: &&String| {
                strsim::jaro_winkler(&known[PREFIX.len()..], &name[PREFIX.len()..])
            };
            let nearest = known.iter().max_by(|a, b| similarity(a).total_cmp(&similarity(b)));
            let hint = match nearest {
                Some(nearest) if similarity(&nearest) >= SIMILARITY_MIN => {
                    format!("did you mean {nearest}?")
                }
                Some(_) | None => {
                    format!("`{help}` lists the variables that a node reads")
                }
            };
            warnings.push(format!(
                "ignoring unknown environment variable {}: {hint}",
                name.escape_debug()
            ));
        }
    }
    Ok(warnings)
}

fn collect(command: &Command, known: &mut BTreeSet<String>) {
    let variables = command.get_arguments().filter_map(clap::Arg::get_env);
    known.extend(variables.map(|name| name.to_string_lossy().into_owned()));
    command.get_subcommands().for_each(|command| collect(command, known));
}

/// Whether this is one of the variables that Kubernetes injects into every container for a service
/// whose name starts with `quicraft`.
fn is_kubernetes_variable(name: &str, value: &str) -> bool {
    let is_port = || {
        let rest = name.rsplit_once("_PORT_").map(|(_, rest)| rest);
        rest.is_some_and(|rest| rest.starts_with(|first: char| first.is_ascii_digit()))
    };
    let is_address = value.starts_with("tcp://") || value.starts_with("udp://");
    name.contains("_SERVICE_HOST") || name.contains("_SERVICE_PORT") || is_address || is_port()
}

/// The open-file limit before [`check_files`] has raised it.
pub(super) fn inherited_file_limit() -> Rlimit {
    static INHERITED: OnceLock<Rlimit> = OnceLock::new();
    *INHERITED.get_or_init(|| getrlimit(Resource::Nofile))
}

/// Raises the open-file limit to the hard limit, and checks that `count` more files can be opened.
/// Otherwise the async runtime or the WAL would fail later with a less helpful error.
pub(crate) fn check_files(count: usize) -> Result<(), String> {
    let mut limit = inherited_file_limit();
    limit.current = limit.maximum;
    // If the kernel rejects the value, continue with the current limit.
    let _ = setrlimit(Resource::Nofile, limit);
    // An eventfd needs no path, so the check also works in an empty root directory.
    let opened: Result<Vec<_>, _> = (0..count).map(|_| eventfd(0, EventfdFlags::CLOEXEC)).collect();
    let limit = limit.current.map_or_else(|| "no limit".to_owned(), |files| format!("{files}"));
    opened.map(drop).map_err(|error| {
        format!(
            "this command needs {count} file descriptors: {error}. Raise the limit with `ulimit \
             -n` (currently {limit})"
        )
    })
}

const PREFIX: &str = "QUICRAFT_";
/// Minimum Jaro-Winkler similarity for a "did you mean" hint, as clap uses for flags.
const SIMILARITY_MIN: f64 = 0.7;

#[cfg(test)]
mod tests {
    use std::os::unix::ffi::OsStringExt;

    use clap::CommandFactory;

    use super::*;
    use crate::cli::Cli;

    fn check(name: &str, value: &[u8]) -> Result<Vec<String>, String> {
        let variable = (OsString::from(name), OsString::from_vec(value.to_vec()));
        check_variables(&Cli::command(), std::iter::once(variable))
    }

    #[test]
    fn an_unknown_variable_gets_a_warning_with_the_nearest_name() {
        for (name, nearest) in [
            ("QUICRAFT_DATADIR", "QUICRAFT_DATA?"),
            ("QUICRAFT_ENDPOINT", "QUICRAFT_ENDPOINTS?"),
            ("QUICRAFT_CLIENTLISTEN", "QUICRAFT_CLIENT_LISTEN?"),
            ("QUICRAFT_ZZZ", "--help"),
        ] {
            let warnings = check(name, b"x").unwrap();
            assert!(warnings.len() == 1 && warnings[0].contains(nearest), "{warnings:?}");
        }
        for (name, value) in [
            ("QUICRAFT_DATA", "x"),
            ("QUICRAFT_BASE_PORT", "7001"),
            ("PATH", "x"),
            ("QUICRAFT_SERVICE_HOST", "10.0.0.1"),
            ("QUICRAFT_CLIENTS_SERVICE_PORT_QUIC", "7001"),
            ("QUICRAFT_PORT", "udp://10.0.0.1:7001"),
            ("QUICRAFT_PORT_7001_UDP_PROTO", "udp"),
        ] {
            assert_eq!(check(name, value.as_bytes()), Ok(vec![]), "{name}");
        }
    }

    #[test]
    fn a_variable_that_is_not_utf8_is_rejected() {
        for name in ["QUICRAFT_DATA", "QUICRAFT_ENDPOINTS", "QUICRAFT_CERTS"] {
            let message = check(name, b"\xff").unwrap_err();
            assert!(
                message.starts_with(&format!("environment variable {name} is not valid UTF-8"))
            );
        }
    }
}

//! Prints the command that undoes a range delete.

use std::env::{args_os, var_os};
use std::os::unix::ffi::OsStringExt;

use crate::cli::console::{ClientFlags, Output, eprint_line};
use crate::client::{Client, Keys};
use crate::proto::range::prefix_end;
use crate::text;

/// Prints how to restore the keys of a range that were deleted at `revision`.
pub(super) fn suggest(
    keys: &Keys,
    revision: u64,
    client: &Client,
    flags: &ClientFlags,
    output: &Output,
) {
    let flag = |name: &str, value: &[u8]| {
        let separator = if value.starts_with(b"-") { '=' } else { ' ' };
        format!("{name}{separator}{}", quote(value, output))
    };
    let range = match keys.bounds() {
        (from, to) if to == prefix_end(from).as_deref() => flag("--prefix", from),
        (from, Some(to)) => format!("{} {}", flag("--from", from), flag("--to", to)),
        (from, None) => flag("--from", from),
    };
    let mut words = vec![format!("undelete {range} --at {} --yes", revision.saturating_sub(1))];
    if !output.in_shell {
        words.insert(0, "quicraft".to_owned());
        words.extend(cluster_flags(client, flags.context.as_deref(), output));
    }
    eprint_line(format_args!("to undo: {}", words.join(" ")));
}

/// The flags that select the cluster and the certificate of this process. A variable may have been
/// set for this command only, so it becomes a flag too, unless a context replaces it.
fn cluster_flags(client: &Client, context: Option<&str>, output: &Output) -> Vec<String> {
    let words: Vec<Vec<u8>> = args_os().map(OsStringExt::into_vec).collect();
    let given = |flag: &str| {
        words.iter().enumerate().find_map(|(i, word)| match word.strip_prefix(flag.as_bytes())? {
            [] => words.get(i + 1).cloned(),
            [b'=', value @ ..] => Some(value.to_vec()),
            _ => None,
        })
    };
    let variable = |name: &&str| {
        let is_read = client.uses_etcd_port() || name.starts_with("QUICRAFT_");
        let applies = is_read && context.is_none();
        var_os(name).filter(|value| applies && !value.is_empty()).map(OsStringExt::into_vec)
    };
    let mut flags = Vec::from_iter(context.map(|name| format!("--context {name}")));
    for (flag, variables) in CLUSTER_FLAGS {
        let value = given(flag).or_else(|| variables.iter().find_map(variable));
        flags.extend(value.map(|value| format!("{flag} {}", quote(&value, output))));
    }
    // A password is never printed: the command prompts for it.
    if let Some(user) = given("--user") {
        let name = user.split(|byte| *byte == b':').next().unwrap_or_default();
        flags.push(format!("--user {}", quote(name, output)));
    }
    let insecure = "--insecure-skip-tls-verify";
    flags.extend(words.iter().any(|word| word == insecure.as_bytes()).then(|| insecure.to_owned()));
    flags
}

const CLUSTER_FLAGS: [(&str, &[&str]); 6] = [
    ("--endpoints", &["QUICRAFT_ENDPOINTS", "ETCDCTL_ENDPOINTS"]),
    ("--certs", &["QUICRAFT_CERTS"]),
    ("--name", &["QUICRAFT_CLIENT"]),
    ("--cacert", &["ETCDCTL_CACERT"]),
    ("--cert", &["ETCDCTL_CERT"]),
    ("--key", &["ETCDCTL_KEY"]),
];

/// Quotes any bytes for a POSIX shell, or for `quicraft shell`.
fn quote(bytes: &[u8], output: &Output) -> String {
    if let Some(plain) = str::from_utf8(bytes).ok().filter(|it| it.chars().all(text::is_plain)) {
        return text::shell_quote(plain);
    }
    let escaped: String = bytes.iter().map(|byte| format!("\\x{byte:02x}")).collect();
    if output.in_shell { format!("\"{escaped}\"") } else { format!("$'{escaped}'") }
}

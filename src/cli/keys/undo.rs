//! Prints the command that undoes a range delete.

use std::os::unix::ffi::OsStrExt;

use crate::cli::console::{Output, eprint_line};
use crate::client::Keys;
use crate::proto::range::prefix_end;
use crate::text;

/// Prints how to restore the keys of a range that were deleted at `revision`.
pub(super) fn suggest(keys: &Keys, revision: u64, output: &Output) {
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
        words.extend(cluster_flags(output));
    }
    eprint_line(format_args!("to undo: {}", words.join(" ")));
}

/// The flags that select the cluster and the certificate of this process. A variable may have been
/// set for this command only, so it becomes a flag too.
fn cluster_flags(output: &Output) -> Vec<String> {
    let mut words = std::env::args_os().map(|word| quote(word.as_bytes(), output));
    let (mut flags, mut given) = (Vec::new(), Vec::new());
    while let Some(word) = words.next() {
        let name = word.trim_start_matches(['$', '\'']).split('=').next();
        if let Some((flag, _)) = CLUSTER_FLAGS.into_iter().find(|(flag, _)| name == Some(flag)) {
            given.push(flag);
            let value = if word.contains('=') { None } else { words.next() };
            flags.extend([word].into_iter().chain(value));
        }
    }
    for (flag, variable) in CLUSTER_FLAGS {
        let value = std::env::var_os(variable).filter(|_| !given.contains(&flag));
        flags.extend(value.map(|value| format!("{flag} {}", quote(value.as_bytes(), output))));
    }
    flags
}

const CLUSTER_FLAGS: [(&str, &str); 3] = [
    ("--endpoints", "QUICRAFT_ENDPOINTS"),
    ("--certs", "QUICRAFT_CERTS"),
    ("--name", "QUICRAFT_CLIENT"),
];

/// Quotes any bytes for a POSIX shell, or for `quicraft shell`.
fn quote(bytes: &[u8], output: &Output) -> String {
    if let Some(plain) = str::from_utf8(bytes).ok().filter(|it| it.chars().all(text::is_plain)) {
        return text::shell_quote(plain);
    }
    let escaped: String = bytes.iter().map(|byte| format!("\\x{byte:02x}")).collect();
    if output.in_shell { format!("\"{escaped}\"") } else { format!("$'{escaped}'") }
}

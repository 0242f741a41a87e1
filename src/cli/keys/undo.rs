//! Prints the command that undoes a range delete.

use std::os::unix::ffi::OsStrExt;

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
        for (name, value) in flags.to_arguments(client) {
            words.push(value.map_or_else(|| name.to_owned(), |value| flag(name, value.as_bytes())));
        }
    }
    eprint_line(format_args!("to undo: {}", words.join(" ")));
}

/// Quotes any bytes for a POSIX shell, or for `quicraft shell`.
fn quote(bytes: &[u8], output: &Output) -> String {
    if let Some(plain) = str::from_utf8(bytes).ok().filter(|it| it.chars().all(text::is_plain)) {
        return text::shell_quote(plain);
    }
    let escaped: String = bytes.iter().map(|byte| format!("\\x{byte:02x}")).collect();
    if output.in_shell { format!("\"{escaped}\"") } else { format!("$'{escaped}'") }
}

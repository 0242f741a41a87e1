//! The safeguards of a range delete: refuses one that covers all keys by accident, warns before one
//! that cannot be undone, and otherwise prints the command that undoes it.

use std::os::unix::ffi::OsStrExt;

use clap::Args;

use crate::cli::console::{ClientFlags, Failure, Output, Result, eprint_line};
use crate::client::{Client, Error, Keys};
use crate::proto::range::prefix_end;
use crate::proto::report::UndoObstacle;
use crate::text;

/// The flag without which no command deletes all keys. An unset variable gives an empty prefix.
#[derive(Args, Clone, Copy, Debug)]
pub(super) struct EmptyPrefix {
    /// Allow an empty prefix, which deletes all keys
    #[arg(long)]
    allow_empty_prefix: bool,
}

impl EmptyPrefix {
    pub(super) fn check(self, deleted: &Keys) -> Result {
        if self.allow_empty_prefix || deleted.one().is_some() || deleted.bounds() != (&[], None) {
            return Ok(());
        }
        Err(Failure::usage(
            "nothing was deleted, because an empty prefix matches all keys: if that is intended, \
             add --allow-empty-prefix to the command",
        ))
    }
}

/// Warns if a range could not be restored after a delete. Returns whether it could.
pub(super) async fn check(client: &Client) -> Result<bool> {
    let obstacle = match client.leader_report().await {
        // A confined client may not read the state of the store.
        Err(Error::Denied { .. }) => None,
        report => report?.undo_obstacle,
    };
    let Some(obstacle) = obstacle else { return Ok(true) };
    let reason = match obstacle {
        UndoObstacle::NoHistory => "the cluster keeps no history",
        UndoObstacle::StoreFull => "the store is full, and the next writes need its space",
        UndoObstacle::DiskFull => "the disks are full, and the next writes need its space",
    };
    eprint_line(format_args!("warning: this delete cannot be undone, because {reason}"));
    Ok(false)
}

/// Prints how to restore the keys of a range that were deleted at `revision`.
pub(super) fn suggest(
    keys: &Keys,
    revision: u64,
    client: &Client,
    flags: &ClientFlags,
    output: &Output,
) {
    let flag = |name, value| flag(name, value, output);
    let range = match keys.bounds() {
        (from, to) if to == prefix_end(from).as_deref() => flag("--prefix", from),
        (from, Some(to)) => format!("{} {}", flag("--from", from), flag("--to", to)),
        (from, None) => flag("--from", from),
    };
    let undelete = format!("undelete {range} --at {} --yes", revision.saturating_sub(1));
    eprint_line(format_args!("to undo: {}", command_line(undelete, client, flags, output)));
}

/// Completes a suggested command, so that it reaches the same cluster as the current one.
pub(super) fn command_line(
    command: String,
    client: &Client,
    flags: &ClientFlags,
    output: &Output,
) -> String {
    if output.in_shell {
        return command;
    }
    let mut words = vec!["quicraft".to_owned(), command];
    for (name, value) in flags.to_arguments(client) {
        words.push(value.map_or_else(|| name.to_owned(), |it| flag(name, it.as_bytes(), output)));
    }
    words.join(" ")
}

fn flag(name: &str, value: &[u8], output: &Output) -> String {
    let separator = if value.starts_with(b"-") { '=' } else { ' ' };
    format!("{name}{separator}{}", quote(value, output))
}

/// Quotes any bytes for a POSIX shell, or for `quicraft shell`.
fn quote(bytes: &[u8], output: &Output) -> String {
    if let Some(plain) = str::from_utf8(bytes).ok().filter(|it| it.chars().all(text::is_plain)) {
        return text::shell_quote(plain);
    }
    let escaped: String = bytes.iter().map(|byte| format!("\\x{byte:02x}")).collect();
    if output.in_shell { format!("\"{escaped}\"") } else { format!("$'{escaped}'") }
}

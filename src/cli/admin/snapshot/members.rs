//! Reports how the members of a restored cluster differ from the members in its backup.

use crate::cli::console::eprint_line;
use crate::config::members_toml;
use crate::proto::mode::Mode;
use crate::server::{Member, Settings};
use crate::startup::Backup;
use crate::text::shell_quote;

/// Prints the differences from the configured members, if there are any, and the backup's list.
pub(super) fn print_differences(backup: &Backup, settings: &Settings, uses_backup: bool) {
    let saved = backup.members(settings);
    let differences = saved.differences(settings);
    if differences.is_empty() {
        return;
    }
    let level = if uses_backup { "note" } else { "warning" };
    eprint_line(format_args!("{level}: the member list differs from the backup's members:"));
    for difference in differences {
        eprint_line(format_args!("  {difference}"));
    }
    let mode = settings.mode();
    let usage = match mode {
        Mode::Native if uses_backup => "The backup's members take precedence",
        Mode::Native => {
            "To restore the backup's members, add --members-from-backup on every node, or put this \
             list in every node.toml"
        }
        Mode::EtcdFlags => "To restore the backup's members, use this list on every member",
    };
    eprint_line(format_args!("{usage}:\n{}", list(&saved.voters, mode)));
    for Member { name, .. } in saved.voters.iter().filter(|it| it.peer_address.is_empty()) {
        eprint_line(format_args!("The list lacks the address of {name}, as does the backup."));
    }
}

/// Formats members as the operator configures them.
fn list(members: &[Member], mode: Mode) -> String {
    if mode == Mode::Native {
        return members_toml(members);
    }
    let entries = members.iter().flat_map(|Member { name, peer_address, .. }| {
        peer_address.split(',').map(move |url| format!("{name}={url}"))
    });
    format!("\n--initial-cluster {}\n", shell_quote(&entries.collect::<Vec<_>>().join(",")))
}

/// States which nodes a restore of these `members` needs, and which of the backup's it omits.
pub(crate) fn members_note(backup: &Backup, settings: &Settings, members: &[Member]) -> String {
    let mut note = match members {
        [only] => format!("The new cluster starts with {} as its only member.", only.name),
        _ => format!(
            "The new cluster has the members {}: restore each with the same backup and members. \
             If one no longer exists, see \
             `quicraft manual restore.md#restore-onto-other-members`.",
            members.iter().map(|it| &*it.name).collect::<Vec<_>>().join(", ")
        ),
    };
    let omitted = backup.members(settings).omitted_from(members).join(", ");
    if !omitted.is_empty() {
        note += &format!(
            " The backup also has {omitted}: do not restore such a node separately, but add it to \
             the running cluster (see `quicraft manual restore.md#add-the-remaining-nodes`)."
        );
    }
    note
}

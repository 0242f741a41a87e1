//! Reports how the members of a restored cluster differ from the members in its backup.

use crate::cli::console::eprint_line;
use crate::config::members_toml;
use crate::proto::mode::Mode;
use crate::server::{Member, Settings};
use crate::startup::Backup;
use crate::text::shell_quote;

/// Prints the differences from the configured members, if there are any, and the backup's list.
pub(super) fn print_differences(backup: &Backup, settings: &Settings) {
    let saved = backup.members(settings);
    let differences = saved.differences(settings);
    let mode = settings.mode();
    // With etcd's flags, a backup has no addresses of initial members, so its list is not usable.
    let has_list =
        mode == Mode::Native || saved.voters.iter().all(|it| !it.peer_address.is_empty());
    // Replacing every member is deliberate, and `members_note` lists the former members.
    let keeps_any = settings.members.iter().any(|it| saved.voter(&it.name).is_some());
    if differences.is_empty() || !(has_list || keeps_any) {
        return;
    }
    eprint_line("warning: the member list differs from the backup's members:");
    for difference in differences {
        eprint_line(format_args!("  {difference}"));
    }
    if !has_list {
        return;
    }
    let usage = match mode {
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

/// States which other nodes a restore of these `members` needs, and which of the backup's it omits.
pub(crate) fn members_note(
    backup: &Backup,
    settings: &Settings,
    members: &[Member],
) -> Option<String> {
    let mut notes = Vec::new();
    if members.len() > 1 {
        let names = members.iter().map(|it| &*it.name).collect::<Vec<_>>().join(", ");
        notes
            .push(format!("Restore each of {names} in the same way before you start any of them."));
    }
    let omitted = backup.members(settings).omitted_from(members).join(", ");
    if !omitted.is_empty() {
        notes.push(format!(
            "The backup also has {omitted}: do not restore such a node, but add it to the running \
             cluster (see `quicraft manual restore.md#add-the-remaining-nodes`)."
        ));
    }
    (!notes.is_empty()).then(|| notes.join(" "))
}

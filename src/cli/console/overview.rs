//! The top-level `quicraft --help`, which lists the commands in groups. clap can only list them
//! under a single heading.

use std::fmt::Write as _;

use clap::Command;
use clap::builder::StyledStr;

const GROUPS: &[(&str, &[&str])] = &[
    (
        "Keys",
        &[
            "put", "get", "del", "append", "edit", "scan", "txn", "apply", "watch", "history",
            "undelete", "compact", "shell",
        ],
    ),
    ("Coordination", &["lease", "lock", "elect", "register"]),
    ("Cluster", &["context", "cluster", "node", "etcd", "member", "transfer"]),
    ("Security", &["token", "login", "client", "cert", "ca", "audit"]),
    ("Backup", &["backup", "snapshot", "export", "import", "migrate"]),
    ("Diagnostics", &["status", "top", "du", "health", "ui", "log-level", "debug", "log", "bench"]),
    ("Other", &["manual", "completion"]),
];

const EXAMPLE: &str = "  quicraft cluster              # run a three-node cluster on this machine
  quicraft put greeting hello   # in a second terminal
  quicraft get greeting";

/// Replaces the flat command list in the help of `definition` with an example and [`GROUPS`].
pub(crate) fn add_to(definition: Command) -> Command {
    let header = definition.get_styles().get_header();
    let literal = definition.get_styles().get_literal();
    let mut help = StyledStr::new();
    let _ = write!(help, "{{about}}\n\n{header}Example:{header:#}\n{EXAMPLE}\n\n");
    help.push_str("{usage-heading} {usage}\n");
    for (group, names) in GROUPS {
        let _ = write!(help, "\n{header}{group}:{header:#}\n");
        for name in *names {
            let command = definition.find_subcommand(name).expect("a group lists only commands");
            let about = command.get_about().expect("every command must have a help summary");
            let _ = writeln!(help, "  {literal}{name:12}{literal:#}{about}");
        }
    }
    let _ = write!(help, "\n{header}Options:{header:#}\n{{options}}{{after-help}}");
    definition.help_template(help)
}

#[cfg(test)]
mod tests {
    use crate::cli::definition;

    #[test]
    fn the_help_lists_every_visible_command_once() {
        let help = definition().render_help().to_string();
        for command in definition().get_subcommands() {
            let row = format!("\n  {:12}", command.get_name());
            assert_eq!(help.matches(&row).count(), usize::from(!command.is_hide_set()), "{row}");
        }
    }

    #[test]
    fn the_help_of_restore_omits_settings_that_do_not_affect_it() {
        let args = ["quicraft", "snapshot", "restore", "--help"];
        let help = definition().try_get_matches_from(args).unwrap_err().to_string();
        assert!(help.contains("--data <") && !help.contains("--heartbeat"), "{help}");
        let args = ["quicraft", "snapshot", "restore", "backup.snap", "--heartbeat", "1s"];
        definition().try_get_matches_from(args).unwrap();
    }
}

//! The help of the connection and output flags, which most commands share. `quicraft --help`
//! describes them, and the help of a command only names them.

use std::fmt::Write as _;

use clap::builder::StyledStr;
use clap::{Arg, Command};

/// Adds `flags` to the help: in full for `definition`, and briefly for each of its commands.
pub(crate) fn add_to(definition: Command, flags: &Command) -> Command {
    let mut listed = flags.clone().mut_args(|flag| flag.hide_short_help(false));
    listed = listed.disable_help_flag(true).help_template(
        "{all-args}\n\nThese flags can go before or after a command that connects to a cluster.",
    );
    definition
        .after_help(listed.render_help())
        .mut_subcommands(|command| abbreviate(command, flags))
}

fn abbreviate(command: Command, flags: &Command) -> Command {
    let command = command.mut_subcommands(|command| abbreviate(command, flags));
    // A flag that the command has renamed or described differently keeps its own entry.
    let is_shared = |arg: &Arg| {
        let flag = flags.get_arguments().find(|flag| flag.get_id() == arg.get_id());
        flag.is_some_and(|flag| {
            flag.get_long() == arg.get_long() && flag.get_help() == arg.get_help()
        })
    };
    let shared = command.get_arguments().filter(|arg| is_shared(arg) && !arg.is_hide_set());
    let common = shared.filter(|arg| !arg.is_hide_short_help_set()).filter_map(Arg::get_long);
    let names: Vec<String> = common.map(|long| format!("--{long}")).collect();
    if names.is_empty() {
        return command;
    }

    let header = command.get_styles().get_header();
    let mut template = StyledStr::new();
    template.push_str("{about-with-newline}\n{usage-heading} {usage}\n\n{all-args}\n\n");
    let _ = write!(template, "{header}Common flags{header:#} (see `quicraft --help`):\n  ");
    template.push_str(&names.join(", "));
    template.push_str("{after-help}");
    command.help_template(template).mut_args(|arg| {
        if is_shared(&arg) { arg.hide_short_help(true).hide_long_help(true) } else { arg }
    })
}

#[cfg(test)]
mod tests {
    use crate::cli::definition;

    fn help(words: &str) -> String {
        definition().try_get_matches_from(words.split(' ')).unwrap_err().to_string()
    }

    #[test]
    fn only_the_top_level_describes_the_connection_flags() {
        let top = help("quicraft --help");
        for flag in ["--context <NAME>", "--timeout <TIME>", "--cacert <FILE>", "QUICRAFT_CERTS"] {
            assert!(top.contains(flag), "{flag}: {top}");
        }
        for command in ["get --help", "get -h", "member add --help", "snapshot save --help"] {
            let help = help(&format!("quicraft {command}"));
            assert!(help.contains("\n  --context, --endpoints, --certs, --name, "), "{help}");
            assert!(!help.contains("--context <") && !help.contains("--cacert"), "{help}");
            assert!(help.contains("Example"), "{help}");
        }
    }

    #[test]
    fn a_command_describes_its_own_flags_of_the_same_name() {
        let node = help("quicraft node --help");
        assert!(node.contains("--certs <") && !node.contains("Common flags"), "{node}");
        let migrate = help("quicraft migrate from-etcd --help");
        assert!(migrate.contains("--key <") && migrate.contains("--target-key <"), "{migrate}");
    }
}

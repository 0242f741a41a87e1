//! Node flags: one flag per configuration setting, generated from [`KEYS`].

use std::path::PathBuf;

use clap::parser::ValueSource;
use clap::{Arg, ArgMatches, Args, Command, FromArgMatches};

use crate::config::{ConfigArgs, KEYS};

/// The flags that select and override a node's configuration.
#[derive(Args, Clone, Debug)]
pub(crate) struct NodeFlags {
    /// Configuration file [default: node.toml, if it exists]
    #[arg(long, value_name = "FILE", env = "QUICRAFT_CONFIG")]
    config: Option<PathBuf>,
    /// Read the member list from a file with lines such as node0ip=10.0.0.1 and node0port=29016
    #[arg(long, value_name = "FILE")]
    members_from: Option<PathBuf>,
    #[command(flatten)]
    keys: Keys,
}

impl NodeFlags {
    pub(crate) fn config_args(&self) -> ConfigArgs {
        let NodeFlags { config, members_from, keys } = self.clone();
        ConfigArgs { config, members_from, flags: keys.0 }
    }
}

/// The settings given as flags, as (name, unparsed value) pairs.
#[derive(Clone, Debug, Default)]
struct Keys(Vec<(&'static str, String)>);

impl Args for Keys {
    fn augment_args(command: Command) -> Command {
        let arg = |key: &crate::config::Key| {
            let (group, about) = key.documentation();
            Arg::new(key.name)
                .long(key.flag())
                .env(key.variable())
                .hide_env_values(true)
                .value_name(key.value_name)
                .help(key.help)
                .long_help(about)
                .help_heading(group)
        };
        command.args(KEYS.iter().map(arg))
    }

    fn augment_args_for_update(command: Command) -> Command {
        Self::augment_args(command)
    }
}

impl FromArgMatches for Keys {
    fn from_arg_matches(matches: &ArgMatches) -> Result<Self, clap::Error> {
        // Skip values from the environment: `Config::load` applies them with lower precedence.
        let is_flag = |name: &str| matches.value_source(name) == Some(ValueSource::CommandLine);
        let given = KEYS.iter().map(|key| key.name).filter(|name| is_flag(name));
        let text = |name| matches.get_one::<String>(name).cloned().map(|text| (name, text));
        Ok(Keys(given.filter_map(text).collect()))
    }

    fn update_from_arg_matches(&mut self, matches: &ArgMatches) -> Result<(), clap::Error> {
        *self = Self::from_arg_matches(matches)?;
        Ok(())
    }
}

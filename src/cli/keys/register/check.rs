//! The health check of `quicraft register`.

use std::ffi::OsString;
use std::time::Duration;

use clap::Args;
use clap::builder::{OsStringValueParser, TypedValueParser};
use humantime::format_duration;
use tokio::time::{sleep, timeout};

use crate::cli::console::ChildCommand;
use crate::cli::console::parent::Variables;
use crate::config::TIMEOUT;

#[derive(Clone, Debug, Args)]
pub(super) struct CheckArgs {
    /// Shell command that must exit with code 0 for the key to exist; its output is discarded
    #[arg(long, value_name = "COMMAND")]
    #[arg(value_parser = OsStringValueParser::new().try_map(not_blank))]
    check: Option<OsString>,
    /// Pause between two checks
    #[arg(long, value_name = "TIME", default_value = "1s", value_parser = TIMEOUT)]
    #[arg(requires = "check")]
    check_interval: Duration,
    /// Time after which a check is killed, and has failed
    #[arg(long, value_name = "TIME", default_value = "5s", value_parser = TIMEOUT)]
    #[arg(requires = "check")]
    check_timeout: Duration,
}

/// An unset variable gives an empty command, which would always pass.
fn not_blank(command: OsString) -> Result<OsString, &'static str> {
    let is_blank = command.as_encoded_bytes().trim_ascii().is_empty();
    if is_blank { Err("the command is empty") } else { Ok(command) }
}

impl CheckArgs {
    /// The check, if there is one, with these variables in its environment.
    pub(super) fn with_variables<'a>(&'a self, variables: &'a Variables) -> Option<Check<'a>> {
        let words = ["/bin/sh".into(), "-c".into(), self.check.clone()?];
        Some(Check { words, variables, args: self })
    }
}

pub(super) struct Check<'a> {
    words: [OsString; 3],
    variables: &'a Variables,
    args: &'a CheckArgs,
}

impl Check<'_> {
    /// Runs the check once. The error says how it has failed.
    pub(super) async fn run(&self) -> Result<(), String> {
        let limit = self.args.check_timeout;
        match timeout(limit, ChildCommand::run_apart(&self.words, self.variables)).await {
            Ok(Ok(0)) => Ok(()),
            Ok(Ok(code)) => Err(format!("the check exited with code {code}")),
            Ok(Err(failure)) => Err(format!("the check failed: {failure}")),
            Err(_) => Err(format!("the check took longer than {}", format_duration(limit))),
        }
    }

    pub(super) async fn pause(&self) {
        sleep(self.args.check_interval).await;
    }

    /// Repeats a check that has just passed until it fails, and returns the reason.
    pub(super) async fn until_failure(&self) -> String {
        loop {
            self.pause().await;
            if let Err(reason) = self.run().await {
                return reason;
            }
        }
    }
}

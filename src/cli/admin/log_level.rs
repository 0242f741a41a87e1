//! `quicraft log-level`: changes a node's log level temporarily.

use std::time::Duration;

use clap::Args;
use serde_json::json;

use super::member;
use crate::cli::console::{Output, Result};
use crate::client::{Client, LogLevel, ParseLogLevelError};
use crate::config::TIMEOUT;

/// Arguments of `quicraft log-level`.
#[derive(Clone, Debug, Args)]
pub(crate) struct LogLevelArgs {
    /// Name of the node
    node: String,
    /// Log level: error, warn, info, debug, trace or off. Add a TARGET to change only one module,
    /// as in server=debug
    #[arg(value_name = "[TARGET=]LEVEL", value_parser = read)]
    wanted: (Option<String>, LogLevel),
    /// How long until the node returns to its configured log level
    #[arg(long = "for", value_name = "TIME", default_value = "10m", value_parser = TIMEOUT)]
    time: Duration,
}

/// Parses `[TARGET=]LEVEL`.
fn read(text: &str) -> Result<(Option<String>, LogLevel), ParseLogLevelError> {
    match text.split_once('=') {
        Some((target, level)) => Ok((Some(target.to_owned()), level.parse()?)),
        None => Ok((None, text.parse()?)),
    }
}

pub(crate) async fn run(args: &LogLevelArgs, client: &Client, output: &Output) -> Result {
    let LogLevelArgs { node, wanted: (target, level), time } = args;
    let id = member::named(&client.members(), node, |_| true)?.id;
    client.set_log_level(id, target.as_deref(), *level, *time).await?;
    let time = humantime::format_duration(*time).to_string();
    let of = target.as_ref().map(|target| format!("{target}=")).unwrap_or_default();
    output.line(
        || format!("set the log level of {node} to {of}{level} for {time}"),
        || json!({"name": node, "target": target, "level": level.to_string(), "time": time}),
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_level_may_be_for_one_target() {
        let wanted = |target: Option<&str>, level| Ok((target.map(str::to_owned), level));
        assert_eq!(read("debug"), wanted(None, LogLevel::Debug));
        assert_eq!(read("server::driver=off"), wanted(Some("server::driver"), LogLevel::Off));
        for text in ["", "loud", "server", "server=", "debug=server", "DEBUG", "5"] {
            assert_eq!(read(text), Err(ParseLogLevelError), "{text}");
        }
    }
}

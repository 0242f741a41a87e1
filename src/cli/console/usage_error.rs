//! Prints clap's usage errors, with two corrections: clap's usage line shows only the flags that
//! were given, and its suggestions include hidden names.

use std::ffi::OsString;
use std::process::ExitCode;

use clap::Command;
use clap::error::{ContextKind, ContextValue, ErrorKind};

use super::failure::Failure;
use super::output::terminal_text;

/// Prints the help or the usage error for the arguments `words`, and returns the exit code.
pub(crate) fn explain(error: clap::Error, words: &[OsString], definition: &Command) -> ExitCode {
    let error = reject_implied_help(error, words);
    print(&correct(error, words, definition))
}

/// Prints clap's message unchanged, and returns the exit code.
pub(crate) fn print(error: &clap::Error) -> ExitCode {
    match error.print() {
        Err(failed) if !error.use_stderr() => Failure::from(failed).report(),
        _ => ExitCode::from(u8::try_from(error.exit_code()).unwrap_or(2)),
    }
}

/// Replaces the help with a usage error if no argument asks for it. clap takes any argument that
/// starts with `-h` for that flag, such as the value `-h db -p 5432`, and would exit with code 0.
pub(crate) fn reject_implied_help(error: clap::Error, words: &[OsString]) -> clap::Error {
    let flags = || words.iter().map(|word| word.to_string_lossy()).take_while(|word| word != "--");
    if error.kind() != ErrorKind::DisplayHelp || flags().any(|it| it == "-h" || it == "--help") {
        return error;
    }
    let Some(word) = flags().find(|word| word.starts_with("-h")) else { return error };
    let tip = "to pass it as a value, write `--` before it; for help, use `--help`";
    let mut error = clap::Error::new(ErrorKind::UnknownArgument);
    error.insert(ContextKind::InvalidArg, ContextValue::String(terminal_text(word.as_bytes())));
    error.insert(ContextKind::Suggested, ContextValue::StyledStrs(vec![tip.into()]));
    error
}

fn correct(mut error: clap::Error, words: &[OsString], definition: &Command) -> clap::Error {
    let mut command = definition;
    for word in words.iter().skip(1) {
        let Some(found) = command.find_subcommand(word) else { break };
        command = found;
    }
    if error.get(ContextKind::Usage).is_some() {
        let usage = command.clone().render_usage();
        error.insert(ContextKind::Usage, ContextValue::StyledStr(usage));
    }
    let hint = ContextKind::SuggestedSubcommand;
    let hints = match error.remove(hint) {
        Some(ContextValue::String(name)) => vec![name],
        Some(ContextValue::Strings(names)) => names,
        _ => Vec::new(),
    };
    let shown = |name: &String| command.find_subcommand(name).filter(|found| !found.is_hide_set());
    let mut names: Vec<_> =
        hints.iter().filter_map(shown).map(|found| found.get_name().to_owned()).collect();
    names.dedup();
    if !names.is_empty() {
        error.insert(hint, ContextValue::Strings(names));
    }
    // If the unknown flag is another tool's way to request JSON, suggest `--output json`.
    let is_other = |text: &str| ["--json", "-w", "--format", "--write-out"].contains(&text);
    if let Some(ContextValue::String(argument)) = error.get(ContextKind::InvalidArg)
        && is_other(argument)
        && command.get_arguments().any(|arg| arg.get_id() == "output")
    {
        let flag = ContextValue::String("--output json".to_owned());
        error.insert(ContextKind::SuggestedArg, flag);
        error.remove(ContextKind::Suggested);
    }
    if let Some(tip) = scan_tip(&error, command.get_name()) {
        error.remove(ContextKind::SuggestedArg);
        error.insert(ContextKind::Suggested, ContextValue::StyledStrs(vec![tip.into()]));
    }
    error
}

/// Points to `scan` if `get` was given a flag for a range, as `etcdctl get` accepts.
pub(crate) fn scan_tip(error: &clap::Error, command: &str) -> Option<&'static str> {
    let ContextValue::String(flag) = error.get(ContextKind::InvalidArg)? else { return None };
    let flags = ["--prefix", "--from", "--from-key", "--to", "--keys-only", "--limit"];
    (command == "get" && flags.contains(&flag.as_str()))
        .then_some("to read a range of keys, use `scan --prefix PREFIX`")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cli::definition;

    #[test]
    fn suggestions_omit_hidden_names_and_the_usage_is_complete() {
        for (line, part, unwanted) in [
            ("cert clients", "'client'", "'list'"),
            (
                "scan --perfix x",
                "Usage: quicraft scan [OPTIONS] [PREFIX]",
                "scan --prefix <PREFIX>",
            ),
            ("get", "Usage: quicraft get [OPTIONS] <KEY>...", "unexpected"),
            ("snapshot inspect --json f", "'--output json'", "as a value"),
        ] {
            let mut definition = definition();
            definition.build();
            let words: Vec<OsString> =
                std::iter::once("quicraft").chain(line.split(' ')).map(OsString::from).collect();
            let error = definition.clone().try_get_matches_from(&words).unwrap_err();
            let text = correct(error, &words, &definition).to_string();
            assert!(text.contains(part) && !text.contains(unwanted), "{line}: {text}");
        }
    }
}

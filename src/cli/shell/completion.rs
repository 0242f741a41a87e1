//! Tab completion of commands and flags in the interactive shell.

use rustyline::completion::Completer;
use rustyline::highlight::Highlighter;
use rustyline::hint::Hinter;
use rustyline::validate::Validator;
use rustyline::{Context, Helper};

/// Completes command names and their flags from the shell's clap definition.
pub(super) struct Commands(pub(super) clap::Command);

impl Commands {
    fn complete_line(&self, line: &str) -> (usize, Vec<String>) {
        let start = line.rfind(' ').map_or(0, |at| at + 1);
        let word = &line[start..];
        let choices: Vec<String> = match line[..start].split_whitespace().next() {
            None => self.0.get_subcommands().map(|it| it.get_name().to_owned()).collect(),
            // Offer no flags for an empty word, which may become a positional argument.
            Some(_) if word.is_empty() => Vec::new(),
            Some(command) => {
                let flags = self.0.find_subcommand(command).map(clap::Command::get_arguments);
                let flags = flags.into_iter().flatten().filter_map(clap::Arg::get_long);
                flags.map(|flag| format!("--{flag}")).collect()
            }
        };
        let matching = choices.iter().filter(|choice| choice.starts_with(word));
        (start, matching.map(|choice| format!("{choice} ")).collect())
    }
}

impl Helper for Commands {}
impl Highlighter for Commands {}
impl Validator for Commands {}

impl Hinter for Commands {
    type Hint = String;
}

impl Completer for Commands {
    type Candidate = String;

    fn complete(
        &self,
        line: &str,
        at: usize,
        _: &Context<'_>,
    ) -> rustyline::Result<(usize, Vec<String>)> {
        Ok(self.complete_line(&line[..at]))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn commands_and_their_flags_are_completed() {
        let commands = Commands(crate::cli::shell::definition());
        let all = commands.complete_line("").1;
        assert_eq!(all.iter().filter(|name| *name == "help ").count(), 1, "{all:?}");
        assert_eq!(commands.complete_line("s"), (0, vec!["scan ".into(), "status ".into()]));
        assert_eq!(commands.complete_line("scan --pre"), (5, vec!["--prefix ".into()]));
        assert_eq!(commands.complete_line("put k"), (4, vec![]));
    }
}

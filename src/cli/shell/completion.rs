//! Tab completion in the shell: commands and flags from the clap definition, and keys from the
//! cluster, one folder at a time.

use std::os::unix::ffi::OsStringExt;
use std::time::Duration;

use rustyline::completion::Completer;
use rustyline::highlight::Highlighter;
use rustyline::hint::Hinter;
use rustyline::validate::Validator;
use rustyline::{Context, Helper};
use tokio::runtime::Handle;
use tokio::time::timeout;

use crate::cli::console::shell_words;
use crate::client::{Client, Error, ListEntry, ListRequest, ScanMode};

const KEYS_MAX: u64 = 200;
/// How long a key press may block the terminal.
const TIMEOUT: Duration = Duration::from_secs(2);
/// The value names of the arguments that take a key or a prefix.
const KEY_NAMES: [&str; 2] = ["KEY", "PREFIX"];

/// The line editor's source of completions. It must be called outside the runtime.
pub(super) struct Completions {
    definition: clap::Command,
    client: Client,
    runtime: Handle,
}

/// What can follow the start of a word.
#[derive(Debug, PartialEq, Eq)]
enum Candidates {
    Words(Vec<String>),
    /// The keys with this prefix.
    Keys(Vec<u8>),
}

impl Completions {
    pub(super) fn new(definition: clap::Command, client: &Client) -> Completions {
        Completions { definition, client: client.clone(), runtime: Handle::current() }
    }

    async fn keys(&self, prefix: Vec<u8>) -> Result<Vec<String>, Error> {
        let mut request = ListRequest::new(prefix, 1);
        request.scan.mode = ScanMode::Keys;
        request.scan.limit = KEYS_MAX;
        let mut words = self.entries(request.clone()).await?;
        if words.len() as u64 == KEYS_MAX {
            // The editor inserts the common prefix, which must also hold for the omitted keys.
            request.scan.reverse = true;
            request.scan.limit = 1;
            words.extend(self.entries(request).await?);
            words.dedup();
        }
        Ok(words)
    }

    async fn entries(&self, request: ListRequest) -> Result<Vec<String>, Error> {
        let mut entries = self.client.list(request).await?;
        let mut words = Vec::new();
        while let Some(entry) = entries.next().await? {
            let end = if matches!(entry, ListEntry::Key(_)) { " " } else { "" };
            words.push(shell_words::escape(entry.name()) + end);
        }
        Ok(words)
    }
}

/// Returns where the last word of `line` starts, and what it can become.
fn candidates(definition: &clap::Command, line: &str) -> (usize, Candidates) {
    let mut spaces = line.rmatch_indices(' ').map(|(at, _)| at + 1);
    let is_word_start = |start: &usize| !line[..*start].ends_with("\\ ");
    let start = spaces.find(is_word_start).unwrap_or(0);
    let word = &line[start..];
    let matching = |choices: Vec<String>| {
        let matching = choices.iter().filter(|choice| choice.starts_with(word));
        Candidates::Words(matching.map(|choice| format!("{choice} ")).collect())
    };
    let nothing = (start, Candidates::Words(Vec::new()));

    let Ok(before) = shell_words::split(&line.as_bytes()[..start]) else { return nothing };
    let before = Vec::from_iter(before.iter().map(|word| word.to_string_lossy().into_owned()));
    let Some((name, arguments)) = before.split_first() else {
        let names = definition.get_subcommands().map(|it| it.get_name().to_owned());
        return (start, matching(names.collect()));
    };
    let Some(command) = definition.find_subcommand(name.to_lowercase()) else { return nothing };
    if word.starts_with('-') {
        let flags = command.get_arguments().filter_map(clap::Arg::get_long);
        return (start, matching(flags.map(|flag| format!("--{flag}")).collect()));
    }

    let value_name = next_argument(command, arguments).and_then(|it| it.get_value_names()?.first());
    match shell_words::split(word.as_bytes()) {
        Ok(mut words) if value_name.is_some_and(|name| KEY_NAMES.contains(&name.as_str())) => {
            (start, Candidates::Keys(words.pop().unwrap_or_default().into_vec()))
        }
        _ => nothing,
    }
}

/// The flag or positional argument that takes the word after `arguments`.
fn next_argument<'c>(command: &'c clap::Command, arguments: &[String]) -> Option<&'c clap::Arg> {
    let mut positionals = 0;
    let mut open_flag = None;
    for word in arguments {
        if open_flag.take().is_some() {
            continue;
        }
        let is_spelled = |flag: &&clap::Arg| {
            flag.get_long().is_some_and(|long| *word == format!("--{long}"))
                || flag.get_short().is_some_and(|short| *word == format!("-{short}"))
        };
        let flag = command.get_arguments().find(is_spelled);
        open_flag = flag.filter(|flag| flag.get_action().takes_values());
        positionals += usize::from(!word.starts_with('-'));
    }
    let is_repeated = |it: &&clap::Arg| matches!(it.get_action(), clap::ArgAction::Append);
    let last = || command.get_positionals().last().filter(is_repeated);
    open_flag.or_else(|| command.get_positionals().nth(positionals)).or_else(last)
}

impl Helper for Completions {}
impl Highlighter for Completions {}
impl Validator for Completions {}

impl Hinter for Completions {
    type Hint = String;
}

impl Completer for Completions {
    type Candidate = String;

    fn complete(
        &self,
        line: &str,
        at: usize,
        _: &Context<'_>,
    ) -> rustyline::Result<(usize, Vec<String>)> {
        Ok(match candidates(&self.definition, &line[..at]) {
            (start, Candidates::Words(words)) => (start, words),
            (start, Candidates::Keys(prefix)) => {
                let keys =
                    self.runtime.block_on(async { timeout(TIMEOUT, self.keys(prefix)).await });
                // An error would garble the line, and the command will report it.
                (start, keys.ok().and_then(Result::ok).unwrap_or_default())
            }
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn of(line: &str) -> (usize, Candidates) {
        candidates(&super::super::definition(), line)
    }

    fn words(words: &[&str]) -> Candidates {
        Candidates::Words(words.iter().map(|word| (*word).to_owned()).collect())
    }

    #[test]
    fn commands_and_their_flags_are_completed() {
        assert_eq!(of("hel"), (0, words(&["help "])));
        assert_eq!(of("s"), (0, words(&["scan ", "status "])));
        assert_eq!(of("scan --pre"), (5, words(&["--prefix "])));
    }

    #[test]
    fn only_the_arguments_that_take_keys_are_completed_with_keys() {
        for (line, start, prefix) in [
            ("put k", 4, "k"),
            ("put --ttl 5s ", 13, ""),
            ("GET a b/", 6, "b/"),
            ("ls -o json a\\ b", 11, "a b"),
            ("del --yes --prefix t", 19, "t"),
        ] {
            assert_eq!(of(line), (start, Candidates::Keys(prefix.into())), "{line}");
        }
        for line in ["put k v", "put k ", "put --ttl ", "compact ", "get 'a b", "pug "] {
            assert_eq!(of(line).1, words(&[]), "{line}");
        }
    }

    #[test]
    fn a_completed_key_is_read_back_unchanged() {
        for key in [&b"a/b"[..], b"a b#'\"\\", b"C:\\temp\n", b"\xff\x1b[2J", "é{}".as_bytes()] {
            let word = shell_words::escape(key);
            assert!(word.chars().all(|c| !c.is_control()), "{word:?}");
            assert_eq!(shell_words::split(word.as_bytes()).unwrap()[0].as_encoded_bytes(), key);
        }
    }
}

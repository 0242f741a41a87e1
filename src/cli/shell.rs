//! `quicraft shell`: runs data commands interactively or from a script.
//!
//! Lines use the grammar of the command line, with the quoting rules of `shell_words`. On a
//! terminal, the shell offers history and completion, and prints how long each command took. All
//! lines share one session.
//!
//! In a script, a failure is reported with its line number. The script stops at a failed write and
//! at an invalid line, because later lines may depend on it, and if the cluster is unreachable or
//! the output cannot be written. After a failed read or a missing key it continues, unless `--stop`
//! is given, and the exit code is the highest of all lines. If the reader closes the pipe, the
//! remaining lines run without output.

mod completion;
mod session;

use std::io::{self, BufRead, BufReader, IsTerminal, Stdin};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Instant;

use clap::error::ErrorKind;
use clap::{Args, CommandFactory, FromArgMatches, Parser};
use rustyline::error::ReadlineError;
use rustyline::history::FileHistory;
use rustyline::{CompletionType, Config, Editor};

use self::completion::Completions;
use self::session::Session;
use crate::cli::console::{
    ClientFlags, Failure, Format, Output, Result, eprint_line, one_line, print_line, shell_words,
    terminal_text, usage_error,
};
use crate::cli::data::DataCommand;
use crate::cli::keys::txn::Script;
use crate::client::{Client, Error, Txn};
use crate::lock::Mutex;
use crate::proto::limits::VALUE_BYTES_CEILING;
use crate::task::{self, LocalBoxed};
use crate::text;
use crate::text_input::{self, TextReader};

/// Maximum line length: the largest value size. Use `@FILE` for values that exceed it when escaped.
const LINE_BYTES_MAX: u64 = VALUE_BYTES_CEILING as u64;

/// A parsed input line of the shell.
#[derive(Debug, Parser)]
#[command(
    name = "",
    no_binary_name = true,
    help_template = "{subcommands}\n\nA value is text or @FILE. Quote as 'literal' or \
                     \"with \\n \\xff escapes\"; # starts a comment. \
                     Run COMMAND --help for details."
)]
struct Line {
    /// Output format for this command
    #[arg(short, long, global = true, value_enum, value_name = "FORMAT")]
    output: Option<Format>,
    #[command(subcommand)]
    command: LineCommand,
}

/// Arguments of `quicraft shell`.
#[derive(Clone, Copy, Debug, Args)]
pub(super) struct ShellArgs {
    /// Also stop a script at a failed read or a missing key
    #[arg(long)]
    stop: bool,
}

#[derive(Debug, clap::Subcommand)]
enum LineCommand {
    #[command(flatten)]
    Data(DataCommand),
    /// Exit the shell (or press Ctrl-D)
    #[command(alias = "quit")]
    Exit,
}

/// Runs commands until the end of the input, and returns the exit code. Fails on a terminal or
/// input error, or on a command failure that stops a script.
pub(super) fn run(args: ShellArgs, flags: &ClientFlags) -> Result<u8> {
    flags.with_client(false, async |client, output| {
        let output = Output { in_shell: true, ..*output };
        let session = Session::new(client, flags);
        let done = if io::stdin().is_terminal() {
            interactive(&session, &output).await.map(|()| 0)
        } else {
            run_script(args, &session, &output).await
        };
        session.close().await;
        done
    })
}

fn run_script<'a>(
    args: ShellArgs,
    session: &'a Session<'a>,
    output: &'a Output,
) -> LocalBoxed<'a, Result<u8>> {
    Box::pin(async move {
        let mut definition = definition();
        let mut code = 0;
        let mut input = ScriptInput::open();
        loop {
            let line = input.next_line().await?;
            let number = input.number;
            if line.is_empty() {
                break;
            }
            let mut is_read = false;
            let result = match parse(&line, &mut definition) {
                Ok(Some(Line { command: LineCommand::Exit, .. })) => break,
                Ok(Some(Line { command: LineCommand::Data(command), output: format })) => {
                    is_read = command.reads() && !matches!(command, DataCommand::Export(_));
                    let output = with_format(output, format);
                    run_command(command, &mut input, session, &output).await
                }
                Ok(None) => Ok(()),
                Err(failure) => Err(failure),
            };
            if let Err(failure) = result
                && !matches!(failure, Failure::OutputClosed)
            {
                let is_harmless = is_read || matches!(failure, Failure::NotFound);
                if args.stop || !is_harmless || stops_script(&failure) {
                    let location = format!("line {number}");
                    let cause = Box::new(failure);
                    let rest = "the remaining lines were not run".to_owned();
                    return Err(Failure::At { location, cause, rest });
                }
                eprint_line(format_args!("line {number}: {failure}"));
                code = code.max(failure.code());
            }
        }
        Ok(code)
    })
}

/// The lines of a script on standard input.
struct ScriptInput {
    reader: Arc<Mutex<BufReader<TextReader<Stdin>>>>,
    /// The number of the line that was read last.
    number: u64,
}

impl ScriptInput {
    fn open() -> ScriptInput {
        let reader = BufReader::new(text_input::decode(io::stdin()));
        ScriptInput { reader: Arc::new(Mutex::new(reader)), number: 0 }
    }

    /// Reads the next line, including its newline. The result is empty at the end of the input.
    async fn next_line(&mut self) -> Result<Vec<u8>> {
        self.number += 1;
        // Read on another thread, so that the connection stays alive while the input is idle.
        let reader = Arc::clone(&self.reader);
        let read = task::spawn_blocking(move || read_line(&mut *reader.lock())).await;
        let line = read.map_err(io::Error::other).flatten();
        line.map_err(|error| Failure::usage(format!("cannot read line {}: {error}", self.number)))
    }
}

/// Runs a command from a script. For `txn`, first reads the following lines up to `commit`.
async fn run_command(
    command: DataCommand,
    input: &mut ScriptInput,
    session: &Session<'_>,
    output: &Output,
) -> Result {
    let args = match command {
        DataCommand::Txn(args) if args.is_stdin() => args,
        other => return session.run(other, output).await,
    };
    let mut script = Script::new(args.syntax);
    let mut first_error = None;
    loop {
        let line = input.next_line().await?;
        match line.trim_ascii() {
            // End of input: the script may be truncated, so do not commit implicitly.
            _ if line.is_empty() => {
                return Err(Failure::usage("the transaction was not sent: `commit` is missing"));
            }
            b"commit" => break,
            b"abort" => return Ok(()),
            _ => {
                if let Err(reason) = script.push_line(&line) {
                    first_error.get_or_insert((input.number, reason));
                }
            }
        }
    }
    if let Some((line, reason)) = first_error {
        let text = format!("the transaction was not sent: error in line {line}: {reason}");
        return Err(Failure::usage(text));
    }
    session.run(DataCommand::Txn(args.with_txn(script.finish())), output).await
}

/// Applies the `-o` flag of a single line to the shell's output settings.
fn with_format(output: &Output, format: Option<Format>) -> Output {
    Output { format: format.unwrap_or(output.format), ..*output }
}

/// Reads a line, including its newline. The result is empty at end of input.
fn read_line(reader: impl BufRead) -> io::Result<Vec<u8>> {
    let mut line = Vec::new();
    reader.take(LINE_BYTES_MAX).read_until(b'\n', &mut line)?;
    if line.len() as u64 == LINE_BYTES_MAX {
        let text = format!("the line exceeds {LINE_BYTES_MAX} bytes: pass large values as @FILE");
        return Err(io::Error::new(io::ErrorKind::InvalidData, text));
    }
    Ok(line)
}

/// Whether a script should stop after this failure because the remaining lines would fail too.
fn stops_script(failure: &Failure) -> bool {
    match failure {
        Failure::Output(_) | Failure::OutputAfterChange(_) => true,
        Failure::Client(error) | Failure::Rows { error, .. } => matches!(
            error,
            Error::Timeout { .. } | Error::Unreachable { .. } | Error::Local(_) | Error::Closed
        ),
        _ => false,
    }
}

fn interactive<'a>(session: &'a Session<'a>, output: &'a Output) -> LocalBoxed<'a, Result> {
    Box::pin(async move {
        let Session { client, flags, .. } = *session;
        let config = Config::builder().completion_type(CompletionType::List).build();
        let mut editor = Editor::with_config(config).map_err(terminal_failure)?;
        let mut definition = definition();
        editor.set_helper(Some(Completions::new(definition.clone(), client)));
        let history = history_path();
        if let Some(path) = &history {
            // The history file does not exist on first use.
            let _ = editor.load_history(path);
        }
        let editor = Arc::new(Mutex::new(editor));
        eprint_line(concat!(
            "quicraft ",
            env!("QUICRAFT_VERSION"),
            ": type `help` for commands, Ctrl-D to exit"
        ));
        let prompt = prompt(client, flags).await;
        loop {
            let line = match prompt_line(&editor, &prompt).await {
                Ok(line) => line,
                Err(ReadlineError::Interrupted) => continue,
                Err(ReadlineError::Eof) => break,
                Err(ReadlineError::Io(error)) if error.kind() == io::ErrorKind::InvalidData => {
                    eprint_line("invalid UTF-8: type raw bytes as escapes, such as \"\\xff\"");
                    continue;
                }
                Err(error) => return Err(terminal_failure(error)),
            };
            // Adding to the history can fail on a full disk. Run the line anyway.
            let _ = editor.lock().add_history_entry(&line);
            match parse(line.as_bytes(), &mut definition) {
                Ok(Some(Line { command: LineCommand::Exit, .. })) => break,
                Ok(Some(Line { command: LineCommand::Data(command), output: format })) => {
                    let command = match command {
                        DataCommand::Txn(args) if args.is_stdin() => {
                            prompt_txn(&editor, Script::new(args.syntax))
                                .await
                                .map(|txn| DataCommand::Txn(args.with_txn(txn)))
                        }
                        other => Some(other),
                    };
                    if let Some(command) = command {
                        run_timed(command, session, &with_format(output, format)).await;
                    }
                }
                Ok(None) => {}
                Err(failure) => eprint_line(text::sanitize_line(&failure.to_string())),
            }
        }
        if let Some(path) = &history {
            let _ = editor.lock().save_history(path);
        }
        Ok(())
    })
}

/// The prompt, which has the name of the context or else of the cluster.
async fn prompt(client: &Client, flags: &ClientFlags) -> String {
    let name = match &flags.context {
        Some(context) => context.clone(),
        None => client.cluster_name().await.map_or_else(|| "quicraft".to_owned(), |(name, _)| name),
    };
    format!("{}> ", terminal_text(name.as_bytes()))
}

type Terminal = Arc<Mutex<Editor<Completions, FileHistory>>>;

/// Prompts for a line. The editor blocks, so it runs on another thread to keep the connection
/// alive.
async fn prompt_line(editor: &Terminal, prompt: &str) -> rustyline::Result<String> {
    let prompt = prompt.to_owned();
    let editor = Arc::clone(editor);
    let read = task::spawn_blocking(move || editor.lock().readline(&prompt)).await;
    read.unwrap_or_else(|error| Err(io::Error::other(error).into()))
}

/// Prompts for the lines of a transaction up to `commit`. Returns `None` if the user aborts.
async fn prompt_txn(editor: &Terminal, mut script: Script) -> Option<Txn> {
    eprint_line("type `commit` to send the transaction, or `abort` to discard it");
    loop {
        match prompt_line(editor, "txn> ").await.as_deref().map(str::trim) {
            Ok("commit") => return Some(script.finish()),
            Ok("abort") | Err(_) => return None,
            Ok(line) => {
                if let Err(reason) = script.push_line(line.as_bytes()) {
                    eprint_line(text::sanitize_line(&reason));
                }
            }
        }
    }
}

async fn run_timed(command: DataCommand, session: &Session<'_>, output: &Output) {
    let begin = Instant::now();
    let interrupted = if command.reads() { "interrupted" } else { "interrupted: outcome unknown" };
    // Ctrl-C cancels the command but does not exit the shell.
    let result = tokio::select! {
        // Poll the command first: if it handles Ctrl-C itself, its result takes precedence.
        biased;
        result = session.run(command, output) => result,
        _ = tokio::signal::ctrl_c() => Err(Failure::usage(interrupted)),
    };
    let took = begin.elapsed();
    match result {
        Ok(()) => eprint_line(format_args!("({took:.1?})")),
        Err(failure) => {
            eprint_line(format_args!("{} ({took:.1?})", text::sanitize_line(&failure.to_string())))
        }
    }
}

/// Builds the grammar of a shell line. Callers reuse it, because building is slower than parsing.
fn definition() -> clap::Command {
    let mut definition = Line::command();
    definition.build();
    definition
}

/// Parses a shell line. Returns `None` if the line is empty or only requests help, which is
/// printed.
fn parse(line: &[u8], definition: &mut clap::Command) -> Result<Option<Line>> {
    let mut words = shell_words::split(line).map_err(Failure::usage)?;
    if words.is_empty() {
        return Ok(None);
    }
    shell_words::lowercase_commands(&mut words, definition);
    let matches = definition.try_get_matches_from_mut(&words);
    let matches = matches.map_err(|error| usage_error::reject_implied_help(error, &words));
    match matches.and_then(|matches| Line::from_arg_matches(&matches)) {
        Ok(mut line) => {
            if let LineCommand::Data(command) = &mut line.command {
                command.note_words(&words);
            }
            Ok(Some(line))
        }
        Err(error) if !error.use_stderr() => {
            print_line(error.to_string().trim_end())?;
            Ok(None)
        }
        Err(error) if error.kind() == ErrorKind::DisplayHelpOnMissingArgumentOrSubcommand => {
            Err(Failure::usage("missing subcommand: use --help to list the subcommands"))
        }
        Err(error) => {
            let tip = usage_error::scan_tip(&error, &words[0].to_string_lossy());
            let tip = tip.or_else(|| super::tips::range_tip(&error, &words));
            let tip = tip.map(|tip| format!(": {tip}")).unwrap_or_default();
            Err(Failure::usage(one_line(&error) + &tip))
        }
    }
}

/// The history file: `quicraft/history` under `$XDG_STATE_HOME` or `~/.local/state`, if available.
fn history_path() -> Option<PathBuf> {
    let state = match std::env::var_os("XDG_STATE_HOME").filter(|dir| !dir.is_empty()) {
        Some(dir) => PathBuf::from(dir),
        None => PathBuf::from(std::env::var_os("HOME")?).join(".local/state"),
    };
    let dir = state.join("quicraft");
    std::fs::create_dir_all(&dir).ok()?;
    Some(dir.join("history"))
}

fn terminal_failure(error: ReadlineError) -> Failure {
    match error {
        ReadlineError::Io(error) => error.into(),
        other => Failure::Output(io::Error::other(other)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn command(line: &str) -> Result<Option<LineCommand>> {
        parse(line.as_bytes(), &mut definition()).map(|line| Some(line?.command))
    }

    #[test]
    fn lines_have_the_grammar_of_the_command_line() {
        for line in ["put 'a key' -5", "PUT 'a key' -5 # five", "set 'a key' -5 -o json"] {
            let Ok(Some(LineCommand::Data(DataCommand::Put(put)))) = command(line) else {
                panic!("not parsed as a put: {line}");
            };
            assert_eq!((put.key, put.value), ("a key".into(), "-5".into()));
        }
        let scan = command("scan --prefix g --limit 10").unwrap();
        assert!(matches!(scan, Some(LineCommand::Data(DataCommand::Scan(_)))));
        let list = command("MEMBER LIST").unwrap();
        assert!(matches!(list, Some(LineCommand::Data(DataCommand::Member(_)))));
        assert!(matches!(command("quit").unwrap(), Some(LineCommand::Exit)));
        for nothing in
            ["   ", "# put a b", "--help", "help", "HELP put", "put --help", "member add -h"]
        {
            assert!(command(nothing).unwrap().is_none(), "{nothing}");
        }
    }

    #[test]
    fn an_invalid_line_gives_a_one_line_error() {
        for (line, text) in [
            ("pug a b", "unrecognized subcommand 'pug'"),
            ("put k", "<VALUE|@FILE|->"),
            ("put 'a", "missing closing quote (')"),
            ("put k '-h db'", "unexpected argument '-h db'"),
            ("member", "--help"),
            ("get k --rev x", "expected a number from 0"),
        ] {
            let error = command(line).unwrap_err().to_string();
            assert!(error.contains(text) && error.lines().count() == 1, "{error}");
        }
    }
}

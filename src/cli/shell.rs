//! `quicraft shell`: the data commands, interactively or from a script.
//!
//! **In and out:** lines go in with the same grammar as the command line (quotes, escapes,
//! comments: `shell_words`). They come from a terminal with history and completion of commands, or
//! from a pipe. Results come out on standard output, messages on standard error. A terminal also
//! shows the time of each command. One connection and one session serve all lines.
//!
//! **Always:** a failed line does not end the shell. From a pipe, its number is named, and the exit
//! code is the highest of all lines. A script ends early if the cluster does not answer, if the
//! output cannot be written, and with `--stop` also at the first failed line. The lines of a
//! transaction belong to it, also after a mistake.

mod completion;

use std::io::{self, BufRead, IsTerminal, Read};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Instant;

use clap::error::ErrorKind;
use clap::{Args, CommandFactory, FromArgMatches, Parser};
use rustyline::Editor;
use rustyline::error::ReadlineError;
use rustyline::history::FileHistory;

use self::completion::Commands;
use super::data::DataCommand;
use super::keys::txn::Script;
use super::tools::{
    ClientFlags, Failure, Format, Output, Result, line_of, print_line, say, shell_words,
};
use crate::client::{Client, Error, Txn};
use crate::lock::Mutex;
use crate::proto::limits::VALUE_BYTES_CEILING;
use crate::task;
use crate::task::LocalBoxed;
use crate::text;

/// One line of the shell.
#[derive(Debug, Parser)]
#[command(
    name = "",
    no_binary_name = true,
    help_template = "{subcommands}\n\nValues: text, @FILE; quotes: 'as it is', \"with \\n \\xff\"; \
                     # begins a comment. \
                     COMMAND --help says more."
)]
struct Line {
    /// How the results of this line are written
    #[arg(short, long, global = true, value_enum, value_name = "FORMAT")]
    output: Option<Format>,
    #[command(subcommand)]
    command: LineCommand,
}

/// How to run the lines.
#[derive(Clone, Copy, Debug, Args)]
pub(super) struct ShellArgs {
    /// End at the first line that fails, with its exit code. The lines after it are not run
    #[arg(long)]
    stop: bool,
}

#[derive(Debug, clap::Subcommand)]
enum LineCommand {
    #[command(flatten)]
    Data(DataCommand),
    /// Leave the shell (or Ctrl-D)
    #[command(alias = "quit")]
    Exit,
}

/// Runs lines until the end of input, and returns the exit code.
///
/// # Errors
/// [`Failure`] of the terminal, of the input, or of a line after which all others would fail.
pub(super) fn run(args: ShellArgs, flags: &ClientFlags) -> Result<u8> {
    flags.with_client(false, async |client, output| {
        let output = Output { in_shell: true, ..*output };
        match io::stdin().is_terminal() {
            true => interactive(client, &output).await.map(|()| 0),
            false => piped(args, client, &output).await,
        }
    })
}

fn piped<'a>(
    args: ShellArgs,
    client: &'a Client,
    output: &'a Output,
) -> LocalBoxed<'a, Result<u8>> {
    Box::pin(async move {
        let mut definition = definition();
        let mut code = 0;
        let mut last = 0;
        loop {
            let line = next_line(&mut last).await?;
            let number = last;
            let line = match line.as_slice() {
                [] => break,
                [0xEF, 0xBB, 0xBF, line @ ..] if number == 1 => line,
                line => line,
            };
            let result = match parse(line, &mut definition) {
                Ok(Some(Line { command: LineCommand::Exit, .. })) => break,
                Ok(Some(Line { command: LineCommand::Data(command), output: format })) => {
                    run_command(command, &mut last, client, &of_line(output, format)).await
                }
                Ok(None) => Ok(()),
                Err(failure) => Err(failure),
            };
            if let Err(failure) = result {
                if matches!(failure, Failure::OutputClosed) {
                    return Err(failure);
                }
                if args.stop || ends_script(&failure) {
                    let (place, cause) = (format!("line {number}"), Box::new(failure));
                    let rest = "the lines after it were not run".to_owned();
                    return Err(Failure::At { place, cause, rest });
                }
                say(format_args!("line {number}: {failure}"));
                code = code.max(failure.code());
            }
        }
        Ok(code)
    })
}

/// The next line of a pipe with its end, or nothing at the end of the input. `last` is the number
/// of lines that were read.
async fn next_line(last: &mut u64) -> Result<Vec<u8>> {
    *last += 1;
    // Input may be slow, and the connection must be kept alive meanwhile.
    let read = task::spawn_blocking(read_line).await;
    let line = read.map_err(io::Error::other).flatten();
    line.map_err(|error| Failure::usage(format!("cannot read line {last}: {error}")))
}

/// Runs a command with the lines that belong to it: those of a transaction, up to `commit`.
async fn run_command(
    command: DataCommand,
    last: &mut u64,
    client: &Client,
    output: &Output,
) -> Result {
    let args = match command {
        DataCommand::Txn(args) if args.is_typed() => args,
        other => return other.run(client, output).await,
    };
    let (mut script, mut mistake) = (Script::new(), None);
    loop {
        let line = next_line(last).await?;
        match line.trim_ascii() {
            // The rest of the script may be lost.
            _ if line.is_empty() => {
                return Err(Failure::usage("nothing was done: the transaction has no `commit`"));
            }
            b"commit" => break,
            b"abort" => return Ok(()),
            line => {
                if let Err(reason) = script.take(line) {
                    mistake.get_or_insert((*last, reason));
                }
            }
        }
    }
    if let Some((line, reason)) = mistake {
        let text = format!("nothing was done, because of line {line}: {reason}");
        return Err(Failure::usage(text));
    }
    DataCommand::Txn(args.typed(script.finish())).run(client, output).await
}

/// The output of the shell, in the format of this line.
fn of_line(output: &Output, format: Option<Format>) -> Output {
    Output { format: format.unwrap_or(output.format), ..*output }
}

/// The next line with its end, or nothing at the end of the input.
fn read_line() -> io::Result<Vec<u8>> {
    let mut line = Vec::new();
    io::stdin().lock().take(LINE_BYTES_MAX).read_until(b'\n', &mut line)?;
    if line.len() as u64 == LINE_BYTES_MAX {
        let text = format!("it has more than {LINE_BYTES_MAX} bytes: long values come from @FILE");
        return Err(io::Error::new(io::ErrorKind::InvalidData, text));
    }
    Ok(line)
}

/// No value is longer. Values with escapes can be read with `@FILE`.
const LINE_BYTES_MAX: u64 = VALUE_BYTES_CEILING as u64;

/// Whether the lines after this failure would fail too.
fn ends_script(failure: &Failure) -> bool {
    match failure {
        Failure::Output(_) | Failure::Untold(_) => true,
        Failure::Client(error) | Failure::Rows { error, .. } => matches!(
            error,
            Error::Timeout { .. } | Error::Unreachable { .. } | Error::Local(_) | Error::Closed
        ),
        _ => false,
    }
}

fn interactive<'a>(client: &'a Client, output: &'a Output) -> LocalBoxed<'a, Result> {
    Box::pin(async move {
        let mut editor: Editor<Commands, FileHistory> = Editor::new().map_err(terminal_failure)?;
        let mut definition = definition();
        editor.set_helper(Some(Commands(definition.clone())));
        let history = history_path();
        if let Some(path) = &history {
            // At the first start there is no history.
            let _ = editor.load_history(path);
        }
        let editor = Arc::new(Mutex::new(editor));
        say(concat!(
            "quicraft ",
            env!("QUICRAFT_VERSION"),
            ": help lists the commands, Ctrl-D leaves"
        ));
        loop {
            let line = match ask(&editor, "quicraft> ").await {
                Ok(line) => line,
                Err(ReadlineError::Interrupted) => continue,
                Err(ReadlineError::Eof) => break,
                Err(ReadlineError::Io(error)) if error.kind() == io::ErrorKind::InvalidData => {
                    say("that is no UTF-8: bytes are typed like \"\\xff\"");
                    continue;
                }
                Err(error) => return Err(terminal_failure(error)),
            };
            // Fails on a full disk. The line still runs.
            let _ = editor.lock().add_history_entry(&line);
            match parse(line.as_bytes(), &mut definition) {
                Ok(Some(Line { command: LineCommand::Exit, .. })) => break,
                Ok(Some(Line { command: LineCommand::Data(command), output: format })) => {
                    let command = match command {
                        DataCommand::Txn(args) if args.is_typed() => {
                            typed(&editor).await.map(|txn| DataCommand::Txn(args.typed(txn)))
                        }
                        other => Some(other),
                    };
                    if let Some(command) = command {
                        timed(command, client, &of_line(output, format)).await;
                    }
                }
                Ok(None) => {}
                Err(failure) => say(text::line(&failure.to_string())),
            }
        }
        if let Some(path) = &history {
            let _ = editor.lock().save_history(path);
        }
        Ok(())
    })
}

type Terminal = Arc<Mutex<Editor<Commands, FileHistory>>>;

/// Asks for a line. The editor blocks its thread, and the connection must be kept alive meanwhile.
async fn ask(editor: &Terminal, prompt: &'static str) -> rustyline::Result<String> {
    let editor = Arc::clone(editor);
    let read = task::spawn_blocking(move || editor.lock().readline(prompt)).await;
    read.unwrap_or_else(|error| Err(io::Error::other(error).into()))
}

/// The lines of a transaction up to `commit`; none if it is given up.
async fn typed(editor: &Terminal) -> Option<Txn> {
    say("`commit` sends the transaction, and `abort` gives it up");
    let mut script = Script::new();
    loop {
        match ask(editor, "txn> ").await.as_deref().map(str::trim) {
            Ok("commit") => return Some(script.finish()),
            Ok("abort") | Err(_) => return None,
            Ok(line) => {
                if let Err(reason) = script.take(line.as_bytes()) {
                    say(text::line(&reason));
                }
            }
        }
    }
}

async fn timed(command: DataCommand, client: &Client, output: &Output) {
    let begin = Instant::now();
    // Ctrl-C ends the command, not the shell.
    let result = tokio::select! {
        // A command that ends by itself at Ctrl-C has its own result.
        biased;
        result = command.run(client, output) => result,
        _ = tokio::signal::ctrl_c() => Err(Failure::usage("interrupted: it may have happened")),
    };
    let took = begin.elapsed();
    match result {
        Ok(()) => say(format_args!("({took:.1?})")),
        Err(failure) => say(format_args!("{} ({took:.1?})", text::line(&failure.to_string()))),
    }
}

/// The grammar of a line. It is built once, because building takes longer than parsing a line.
fn definition() -> clap::Command {
    let mut definition = Line::command();
    definition.build();
    definition
}

/// The line's command; `None` for an empty line, and for help, which is printed.
fn parse(line: &[u8], definition: &mut clap::Command) -> Result<Option<Line>> {
    let mut words = shell_words::split(line).map_err(Failure::usage)?;
    if words.is_empty() {
        return Ok(None);
    }
    shell_words::name_commands(&mut words, definition);
    let matches = definition.try_get_matches_from_mut(words);
    match matches.and_then(|matches| Line::from_arg_matches(&matches)) {
        Ok(line) => Ok(Some(line)),
        Err(error) if !error.use_stderr() => {
            print_line(error.to_string().trim_end())?;
            Ok(None)
        }
        Err(error) if error.kind() == ErrorKind::DisplayHelpOnMissingArgumentOrSubcommand => {
            Err(Failure::usage("a subcommand is missing: --help lists them"))
        }
        Err(error) => Err(Failure::usage(line_of(&error))),
    }
}

/// `$XDG_STATE_HOME/quicraft/history` or `~/.local/state/…`; without a home there is no history.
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
                panic!("no put: {line}");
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
    fn a_wrong_line_says_all_that_is_wrong_on_one_line() {
        for (line, text) in [
            ("pug a b", "unrecognized subcommand 'pug'"),
            ("put k", "<VALUE|@FILE|->"),
            ("put 'a", "a ' is not closed"),
            ("member", "--help"),
            ("get k --rev x", "give a number from 0"),
        ] {
            let error = command(line).unwrap_err().to_string();
            assert!(error.contains(text) && error.lines().count() == 1, "{error}");
        }
    }
}

//! `quicraft watch`: prints changes to a key range as they happen, or runs a command for each
//! change or for each revision.
//!
//! Each change is one line (revision, `put` or `del`, key and value, escaped as in `scan`) or one
//! JSON object. The output is flushed whenever no further change is pending.
//!
//! The watch runs until a signal arrives, and survives cluster and command failures. If the
//! revisions it missed were compacted, it reports their net effect. A command that cannot be
//! started is retried, so its change is not lost.

use std::convert::Infallible;
use std::ffi::OsString;
use std::fs::File;
use std::future::{pending, ready};
use std::io::{self, BufWriter, Seek, Write};
use std::os::fd::AsFd;
use std::os::unix::ffi::OsStringExt;
use std::time::Duration;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use clap::Args;
use rustix::fs::{MemfdFlags, memfd_create};
use rustix::io::Errno;
use serde_json::{Value as Json, json};
use tokio::io::Interest;
use tokio::net::unix::pipe::Sender;
use tokio::time::{sleep, timeout};

use super::scan::{json_row, named_keys, push_value};
use crate::backup::format_time;
use crate::cli::console::{
    ChildCommand, ClientFlags, Failure, Forwarder, Output, Result, Signals, Writer, eprint_line,
    json_bytes, json_value, push_field,
};
use crate::client::{Change, Client, Error, Revision, Value, Watch, WatchStream};
use crate::config::REVISION;
use crate::proto::author::Author;

/// Arguments of `quicraft watch`.
#[derive(Clone, Debug, Args)]
pub(crate) struct WatchArgs {
    /// Key to watch
    #[arg(allow_negative_numbers = true, required_unless_present_any = ["prefix", "from", "to"])]
    key: Option<OsString>,
    /// Watch all keys that start with PREFIX
    #[arg(long, value_name = "PREFIX", conflicts_with_all = ["key", "from", "to"])]
    prefix: Option<OsString>,
    /// Start of the key range (inclusive)
    #[arg(long, value_name = "KEY", conflicts_with = "key")]
    from: Option<OsString>,
    /// End of the key range (exclusive)
    #[arg(long, value_name = "KEY", conflicts_with = "key")]
    to: Option<OsString>,
    /// Start at this revision instead of with the next change
    #[arg(long, value_name = "REVISION", value_parser = REVISION)]
    rev: Option<u64>,
    /// Report the current values first; a single key that does not exist is reported as deleted
    #[arg(long, conflicts_with = "rev")]
    present: bool,
    /// Also print the previous value of each changed key
    #[arg(long)]
    prev: bool,
    /// Run COMMAND once per revision, with all its changes on standard input, as `watch` prints
    /// them. The current values and the net effect of missed changes also take one run each
    #[arg(long, requires = "command")]
    per_revision: bool,
    /// Command to run for each change, one at a time
    #[arg(last = true)]
    command: Vec<OsString>,
}

/// Runs `quicraft watch` until a signal arrives. Fails if the cluster rejects the watch, or if the
/// output cannot be written.
pub(crate) async fn run(
    args: WatchArgs,
    client: &Client,
    flags: &ClientFlags,
    output: &Output,
) -> Result {
    let mut signals = Signals::for_command(&args.command)?;
    let keys = named_keys(args.key, args.prefix, args.from, args.to);
    let watch = client.watch(keys).fill_gaps();
    let watch = if args.present { watch.with_current() } else { watch };
    let watch = if args.prev { watch.previous() } else { watch };
    let has_stamps = output.is_json() && (args.command.is_empty() || args.per_revision);
    let watch = if has_stamps { watch.stamps() } else { watch };
    let watch = args.rev.into_iter().fold(watch, Watch::since);
    let mut changes = tokio::select! {
        started = flags.outage_wait.retry(async || Ok(watch.clone().start().await?)) => started?,
        () = signals.next() => return Ok(()),
    };
    if args.command.is_empty() {
        return print(&mut changes, &mut signals, args.prev, output).await;
    }

    let mut forwarder = Forwarder::new(signals);
    let cluster = flags.child_variables(client)?;
    let piped = Output { terminal: false, ..*output };
    let mut has_current_values = args.present;
    while !Forwarder::is_stopping() {
        let next = async {
            if args.per_revision {
                return Run::of_batch(&mut changes, has_current_values, args.prev, &piped).await;
            }
            Ok(warn_if_compacted(changes.next().await)?.map(Run::of_change))
        };
        let run = tokio::select! {
            run = next => run?,
            () = forwarder.signals.next() => break,
        };
        has_current_values = false;
        if let Some(mut run) = run {
            run.variables.extend(cluster.iter().cloned());
            run.execute(&args.command, &mut forwarder).await;
        }
    }
    Ok(())
}

/// Unwraps a watch event. If the history was compacted, prints a warning and returns `None`.
fn warn_if_compacted<T>(change: Result<T, Error>) -> Result<Option<T>> {
    match change {
        Ok(change) => Ok(Some(change)),
        Err(Error::Compacted { oldest }) => {
            eprint_line(format_args!(
                "revisions before {oldest} were compacted; resynchronizing from the current state"
            ));
            Ok(None)
        }
        Err(error) => Err(error.into()),
    }
}

async fn print(
    changes: &mut WatchStream,
    signals: &mut Signals,
    prev: bool,
    output: &Output,
) -> Result {
    let mut writer = Writer::start(|| Ok(io::stdout()))?;
    tokio::select! {
        biased;
        () = signals.next() => {}
        () = stdout_closed() => return Ok(()),
        Err(failure) = write_changes(changes, &mut writer, prev, output) => return Err(failure),
    }
    Ok(timeout(FLUSH_TIMEOUT, writer.finish()).await.unwrap_or(Ok(()))?)
}

async fn write_changes(
    changes: &mut WatchStream,
    writer: &mut Writer,
    prev: bool,
    output: &Output,
) -> Result<Infallible> {
    let mut line = Vec::new();
    loop {
        let change = tokio::select! {
            biased;
            change = changes.next() => change,
            // No change is pending, so flush the output before waiting.
            () = ready(()) => {
                writer.flush().await?;
                tokio::select! {
                    change = changes.next() => change,
                    ended = writer.closed() => {
                        return Err(ended.map_or_else(Failure::from, |()| Failure::OutputClosed));
                    }
                }
            }
        };
        if let Some(change) = warn_if_compacted(change)? {
            line.clear();
            write_change(&mut line, &change, prev, output);
            writer.write(&line).await?;
        }
    }
}

/// Completes when standard output is a pipe and its reading end is closed; otherwise never.
async fn stdout_closed() {
    // This only polls for readiness and never writes, so the pipe can stay in blocking mode.
    let stdout =
        io::stdout().as_fd().try_clone_to_owned().and_then(Sender::from_owned_fd_unchecked);
    match stdout {
        // Treat a failure to poll as a closed pipe too.
        Ok(stdout) => drop(stdout.ready(Interest::ERROR).await),
        Err(_) => pending().await,
    }
}

/// Formats a change and appends it to `line`, with a trailing newline.
fn write_change(line: &mut Vec<u8>, change: &Change, prev: bool, output: &Output) {
    if output.is_json() {
        line.extend_from_slice(output.json(&json_change(change, prev)).as_bytes());
    } else {
        line.extend_from_slice(format!("{}\t{}\t", change.revision, kind(change)).as_bytes());
        push_field(line, &change.key, output.terminal);
        for row in [&change.now, &change.before].into_iter().flatten() {
            line.push(b'\t');
            push_value(line, &row.value, output);
        }
    }
    line.push(b'\n');
}

/// A change as JSON. The fields for its author and time are null if they are unknown.
pub(super) fn json_change(change: &Change, prev: bool) -> Json {
    let mut json = match &change.now {
        Some(row) => json_row(row),
        None => json!({"key": json_bytes(&change.key)}),
    };
    // A value that a restore has brought back was written before the change that reports it.
    json["revision"] = change.revision.into();
    json["kind"] = kind(change).into();
    let stamp = change.stamp.as_deref();
    let author = stamp.map(|stamp| &stamp.author);
    json["time"] = stamp.and_then(|stamp| stamp.time_ms).map(format_time).into();
    json["author"] = author.map(ToString::to_string).into();
    json["client"] = author.and_then(Author::client).into();
    json["user"] = author.and_then(Author::user).into();
    if let Some(Author::LeaseExpiry(id)) = author {
        json["expired_lease"] = id.to_string().into();
    }
    if prev {
        let before = change.before.clone().map(Value::from);
        json["previous"] = before.as_ref().map(json_value).into();
    }
    json
}

pub(super) fn kind(change: &Change) -> &'static str {
    if change.now.is_some() { "put" } else { "del" }
}

/// One run of the user's command.
struct Run {
    revision: Revision,
    input: Input,
    /// `None` unsets a variable.
    variables: Vec<(&'static str, Option<OsString>)>,
}

/// The standard input of a run.
enum Input {
    Value(Bytes),
    /// The lines of a batch, which may be too large to hold a second time.
    Lines(File),
}

impl Input {
    fn open(&self) -> io::Result<File> {
        let mut file = match self {
            Input::Value(bytes) => {
                let mut file = create_memfd()?;
                file.write_all(bytes)?;
                file
            }
            Input::Lines(file) => file.try_clone()?,
        };
        file.rewind()?;
        Ok(file)
    }
}

impl Run {
    fn of_change(change: Change) -> Run {
        let variables = variables(&change).to_vec();
        let input = Input::Value(change.now.map(|row| row.value).unwrap_or_default());
        Run { revision: change.revision, input, variables }
    }

    /// Waits for the next batch. Returns `None` if it is empty, unless it has the current values.
    async fn of_batch(
        changes: &mut WatchStream,
        has_current_values: bool,
        prev: bool,
        output: &Output,
    ) -> Result<Option<Run>> {
        let mut lines = BufWriter::new(create_memfd()?);
        let mut line = Vec::new();
        let mut last_revision = None;
        let mut is_net_effect = has_current_values;
        loop {
            match warn_if_compacted(changes.next_in_batch().await)? {
                None => is_net_effect = true,
                Some(None) => break,
                Some(Some(change)) => {
                    line.clear();
                    write_change(&mut line, &change, prev, output);
                    lines.write_all(&line)?;
                    last_revision = Some(change.revision);
                }
            }
        }
        let revision = match last_revision {
            None if !has_current_values => return Ok(None),
            Some(revision) if !is_net_effect => revision,
            _ => changes.revision(),
        };

        // An outer watch may have set the variables of a single change.
        let mut variables = Vec::from(VARIABLES.map(|name| (name, None)));
        variables.push((REVISION_VARIABLE, Some(revision.to_string().into())));
        let input = Input::Lines(lines.into_inner().map_err(io::Error::from)?);
        Ok(Some(Run { revision, input, variables }))
    }

    /// Runs the command. If it fails, prints a warning.
    async fn execute(&self, command: &[OsString], forwarder: &mut Forwarder) {
        let running = tokio::select! {
            running = self.start(command) => running,
            () = forwarder.signals.next() => return,
        };
        forwarder.wait(&running).await;
        match running.exit_code() {
            Ok(0) => {}
            Ok(code) => self.report(&format!("the command exited with code {code}")),
            Err(error) => self.report(&error.to_string()),
        }
    }

    /// Starts the command, retrying with backoff until it succeeds. A start can fail temporarily
    /// while the executable is being replaced or memory is low.
    async fn start(&self, command: &[OsString]) -> ChildCommand {
        let mut pause = BACKOFF_MIN;
        let mut reported = String::new();
        loop {
            let started = self
                .input
                .open()
                .map_err(Failure::from)
                .and_then(|input| ChildCommand::start(command, &self.variables, input.into()));
            let reason = match started {
                Ok(running) => return running,
                Err(failure) => failure.to_string(),
            };
            if reason != reported {
                self.report(&format!("{reason}; retrying"));
                reported = reason;
            }
            sleep(pause).await;
            pause = (pause * 2).min(BACKOFF_MAX);
        }
    }

    fn report(&self, reason: &str) {
        eprint_line(format_args!("revision {}: {reason}", self.revision));
    }
}

fn create_memfd() -> io::Result<File> {
    let make = |flags| memfd_create("quicraft-watch", MemfdFlags::CLOEXEC | flags);
    // Some kernels require `MFD_NOEXEC_SEAL`; older ones reject it as unknown.
    let created = match make(MemfdFlags::NOEXEC_SEAL) {
        Err(Errno::INVAL) => make(MemfdFlags::empty()),
        created => created,
    };
    Ok(created?.into())
}

/// Returns the environment variables for the user's command. `None` unsets a variable.
fn variables(change: &Change) -> [(&'static str, Option<OsString>); 6] {
    let text = |bytes: &[u8]| {
        let fits = bytes.len() <= VARIABLE_BYTES_MAX && !bytes.contains(&0);
        fits.then(|| OsString::from_vec(bytes.to_vec()))
    };
    let value = |row: &Option<crate::client::Row>| row.as_ref().and_then(|row| text(&row.value));
    let [kind_name, revision, key, key_base64, now, before] = VARIABLES;
    [
        (kind_name, Some(kind(change).into())),
        (revision, Some(change.revision.to_string().into())),
        (key, text(&change.key)),
        (key_base64, text(STANDARD.encode(&change.key).as_bytes())),
        (now, value(&change.now)),
        (before, value(&change.before)),
    ]
}

const VARIABLES: [&str; 6] = [
    "WATCH_KIND",
    REVISION_VARIABLE,
    "WATCH_KEY",
    "WATCH_KEY_B64",
    "WATCH_VALUE",
    "WATCH_PREVIOUS",
];
const REVISION_VARIABLE: &str = "WATCH_REVISION";
/// How long the remaining output may take after a signal, because its pipe may be full.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(1);
/// Initial backoff after the command fails to start. It doubles on each retry.
const BACKOFF_MIN: Duration = Duration::from_millis(100);
const BACKOFF_MAX: Duration = Duration::from_secs(5);
/// Maximum size of an environment variable passed to the command: half of Linux's 128 KiB limit.
const VARIABLE_BYTES_MAX: usize = 64 << 10;

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cli::console::Format;
    use crate::client::{LeaseId, Row};

    fn change(now: Option<&'static [u8]>, before: Option<&'static [u8]>) -> Change {
        let row = |value: &'static [u8]| Row {
            key: "a\n".into(),
            value: value.into(),
            revision: 7,
            create_revision: 6,
            version: 2,
            lease: LeaseId::NONE,
        };
        Change {
            key: "a\n".into(),
            revision: 7,
            now: now.map(row),
            before: before.map(row),
            stamp: None,
        }
    }

    #[test]
    fn a_reverted_value_has_the_revision_of_its_change_in_json() {
        let reverted = Change { revision: 90, ..change(Some(b"old"), None) };
        assert_eq!(json_change(&reverted, false)["revision"], 90);
    }

    #[test]
    fn a_change_is_always_one_line() {
        let written = |change: &Change, format| {
            let mut line = Vec::new();
            write_change(
                &mut line,
                change,
                true,
                &Output { format, terminal: false, in_shell: false },
            );
            String::from_utf8(line).unwrap()
        };
        let put = change(Some(b"x\t"), Some(b"y"));
        assert_eq!(written(&put, Format::Text), "7\tput\ta\\n\tx\\t\ty\n");
        assert_eq!(written(&change(None, None), Format::Text), "7\tdel\ta\\n\n");
        let json: Json = serde_json::from_str(&written(&put, Format::Json)).unwrap();
        assert_eq!((&json["kind"], &json["value"]), (&"put".into(), &"x\t".into()));
        assert_eq!(json["previous"], json!({"value": "y", "revision": 7}));
        let json: Json = serde_json::from_str(&written(&change(None, None), Format::Json)).unwrap();
        let gone = json!({"key": "a\n", "kind": "del", "revision": 7, "previous": null,
            "time": null, "author": null, "client": null, "user": null});
        assert_eq!(json, gone);
    }

    #[test]
    fn nul_bytes_and_long_keys_are_omitted_from_the_environment() {
        let found = |change: &Change, name| {
            let variables = variables(change);
            variables.into_iter().find(|variable| variable.0 == name).unwrap().1
        };
        assert_eq!(found(&change(Some(b"\xff"), None), "WATCH_VALUE").unwrap().into_vec(), b"\xff");
        assert_eq!(found(&change(Some(b"a\0b"), None), "WATCH_VALUE"), None);
        assert_eq!(found(&change(None, Some(b"x")), "WATCH_PREVIOUS"), Some("x".into()));
        assert_eq!(found(&change(None, None), "WATCH_KEY_B64"), Some("YQo=".into()));
        let long = Change { key: vec![b'k'; 100_000].into(), ..change(None, None) };
        assert_eq!(found(&long, "WATCH_KEY_B64"), None);
    }
}

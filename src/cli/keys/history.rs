//! `quicraft history`: lists who changed a key or prefix and when, newest revision first.

use std::ffi::OsString;
use std::io;

use clap::Args;

use super::scan::{named_keys, push_value};
use super::watch::{json_change, kind};
use crate::backup::format_time;
use crate::cli::console::{Output, Result, Writer, counted, eprint_line, push_field};
use crate::client::{Change, Client, HistoryPage};
use crate::config::count;

/// Arguments of `quicraft history`.
#[derive(Clone, Debug, Args)]
pub(crate) struct HistoryArgs {
    /// Key whose changes to list
    #[arg(allow_negative_numbers = true, required_unless_present = "prefix")]
    key: Option<OsString>,
    /// List the changes of all keys that start with PREFIX
    #[arg(long, value_name = "PREFIX", conflicts_with = "key")]
    prefix: Option<OsString>,
    /// List only the newest N changes
    #[arg(long, value_name = "N", value_parser = count(1, u64::MAX))]
    limit: Option<u64>,
}

/// Runs `quicraft history`. Lines printed before a failure are valid.
pub(crate) async fn run(args: HistoryArgs, client: &Client, output: &Output) -> Result {
    let keys = named_keys(args.key, args.prefix, None, None);
    let mut history = client.history(&keys, args.limit.unwrap_or(u64::MAX)).await?;
    let mut writer = Writer::start(|| Ok(io::stdout()))?;
    let mut lines = Vec::new();
    let mut count = 0;
    let end = loop {
        match history.next().await {
            Ok(HistoryPage::Changes(changes)) => {
                lines.clear();
                changes.iter().for_each(|change| write_change(&mut lines, change, output));
                count += changes.len() as u64;
                writer.write(&lines).await?;
            }
            Ok(HistoryPage::End { oldest, more }) => break Ok((oldest, more)),
            Err(error) => break Err(error),
        }
    };
    writer.finish().await?;
    let (oldest, more) = end?;
    if let Some(note) = note(count, oldest, more) {
        eprint_line(format_args!("{note}"));
    }
    Ok(())
}

/// Explains why a listing of `count` changes is empty or may be incomplete.
fn note(count: u64, oldest: u64, more: bool) -> Option<String> {
    if more {
        return Some(format!(
            "older changes exist; --limit shows only {}",
            counted(count, "change")
        ));
    }
    match (count, oldest > 1) {
        (0, false) => Some("no changes found".to_owned()),
        (0, true) => Some(format!("no changes found; revisions before {oldest} were compacted")),
        (_, true) => Some(format!("revisions before {oldest} were compacted")),
        (_, false) => None,
    }
}

/// Formats a change and appends it to `line`, with a trailing newline.
fn write_change(line: &mut Vec<u8>, change: &Change, output: &Output) {
    if output.is_json() {
        line.extend_from_slice(output.json(&json_change(change, false)).as_bytes());
    } else {
        let stamp = change.stamp.as_deref();
        let time = stamp.and_then(|it| it.time_ms).map_or_else(|| UNKNOWN.to_owned(), format_time);
        let author = stamp.map_or_else(|| UNKNOWN.to_owned(), |it| it.author.to_string());
        line.extend_from_slice(format!("{}\t{time}\t", change.revision).as_bytes());
        // Unlike keys and values, a name is escaped even in a pipe, which may end in a pager.
        push_field(line, author.as_bytes(), true);
        line.extend_from_slice(format!("\t{}\t", kind(change)).as_bytes());
        push_field(line, &change.key, output.terminal);
        if let Some(row) = &change.now {
            line.push(b'\t');
            push_value(line, &row.value, output);
        }
    }
    line.push(b'\n');
}

/// The time or author of a revision for which none was recorded.
const UNKNOWN: &str = "(unknown)";

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;
    use crate::cli::console::Format;
    use crate::proto::author::{Author, Stamp};

    #[test]
    fn a_user_name_cannot_forge_a_line_or_control_the_terminal() {
        let author = Author::of_client("app", true, Some("a\tb\n\x1b[2J")).into_owned();
        let stamp = Some(Arc::new(Stamp { time_ms: Some(1500), author }));
        let change = Change { key: "k".into(), revision: 7, now: None, before: None, stamp };
        let mut line = Vec::new();
        let output = Output { format: Format::Text, terminal: false, in_shell: false };
        write_change(&mut line, &change, &output);
        write_change(&mut line, &Change { stamp: None, ..change }, &output);
        let expected = "7\t1970-01-01T00:00:01.500Z\tapp as a\\tb\\n\\x1b[2J\tdel\tk\n\
                        7\t(unknown)\t(unknown)\tdel\tk\n";
        assert_eq!(String::from_utf8(line).unwrap(), expected);
    }
}

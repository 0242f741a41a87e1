//! `quicraft del`: deletes the given keys, or all keys with a prefix.
//!
//! Prints the revision (one row per key if there are several), the number of keys deleted by
//! prefix, or, with `--prev`, the previous values. A prefix is deleted atomically, and only with
//! `--yes` or after confirmation. Individually listed keys are deleted one at a time.

use std::ffi::OsString;
use std::os::unix::ffi::OsStringExt;

use clap::Args;
use serde_json::json;

use super::scan::print_rows;
use super::undo::{self, EmptyPrefix};
use crate::cli::console::{
    ClientFlags, Failure, Output, Result, confirm, eprint_line, json_bytes, json_value, keys,
    print_bytes, print_line, push_field, terminal_text,
};
use crate::client::{Client, Deleted, Error, Removed, ScanMode, ScanRequest, Value, prefix};

/// Arguments of `quicraft del`.
#[derive(Clone, Debug, Args)]
pub(crate) struct DelArgs {
    /// Keys to delete
    #[arg(allow_negative_numbers = true, required_unless_present = "prefix", value_name = "KEY")]
    keys: Vec<OsString>,
    /// Delete all keys that start with PREFIX
    #[arg(long, value_name = "PREFIX", conflicts_with = "keys")]
    prefix: Option<OsString>,
    /// Delete by prefix without asking for confirmation
    #[arg(long, requires = "prefix")]
    yes: bool,
    /// Print the previous values instead of the revision
    #[arg(long)]
    prev: bool,
    #[command(flatten)]
    empty_prefix: EmptyPrefix,
}

pub(crate) async fn run(
    args: DelArgs,
    client: &Client,
    flags: &ClientFlags,
    output: &Output,
) -> Result {
    let Some(from) = args.prefix.map(OsString::into_vec) else {
        return named(args.keys, args.prev, client, output).await;
    };
    args.empty_prefix.check(&prefix(&*from))?;
    with_prefix(from, args.yes, args.prev, client, flags, output).await
}

async fn named(names: Vec<OsString>, prev: bool, client: &Client, output: &Output) -> Result {
    let is_one = names.len() == 1;
    let mut removed = 0;
    let mut missing = false;
    let mut printed = Ok(());
    for key in names.into_iter().map(OsString::into_vec) {
        let deleted = remove(&key, prev, client).await.map_err(|error| {
            let done =
                format!("{} removed, then del {} failed", keys(removed), terminal_text(&key));
            Failure::after(removed, done, error)
        })?;
        removed += deleted.count;
        if deleted.count == 0 {
            missing = true;
            // For a single key, the shell prints "not found" itself.
            if !(is_one && output.in_shell) {
                eprint_line(format_args!("not found: {}", terminal_text(&key)));
            }
        }
        // Continue after an output error, whose exit code says that the change succeeded.
        printed = printed.and_then(|()| print(&key, deleted, is_one, prev, output));
    }
    if missing { Err(Failure::NotFound.despite(printed)) } else { printed }
}

async fn remove(key: &[u8], prev: bool, client: &Client) -> Result<Removed, Error> {
    if prev {
        return client.write(key).previous().delete().await;
    }
    let Deleted { revision, existed } = client.delete(key).await?;
    Ok(Removed { revision, count: existed.into(), previous: Vec::new() })
}

fn print(key: &[u8], deleted: Removed, is_one: bool, prev: bool, output: &Output) -> Result {
    let Removed { revision, count, previous } = deleted;
    if output.is_json() {
        let mut json = json!({"key": json_bytes(key), "revision": revision, "existed": count > 0});
        if prev {
            let before = previous.into_iter().next().map(Value::from);
            json["previous"] = before.as_ref().map(json_value).into();
        }
        return print_line(output.json(&json));
    }
    match &previous[..] {
        _ if count == 0 => Ok(()),
        [row] if is_one => output.value(&Value::from(row.clone())),
        [_, ..] => print_rows(&previous, output),
        [] if is_one => print_line(revision),
        [] => {
            let mut row = Vec::new();
            push_field(&mut row, key, output.terminal);
            row.extend_from_slice(format!("\t{revision}\n").as_bytes());
            print_bytes(&row)
        }
    }
}

async fn with_prefix(
    from: Vec<u8>,
    yes: bool,
    prev: bool,
    client: &Client,
    flags: &ClientFlags,
    output: &Output,
) -> Result {
    let can_undo = undo::check(client).await?;
    if !yes {
        let count = ScanRequest { mode: ScanMode::Count, ..ScanRequest::prefix(from.clone()) };
        let count = client.scan(count).await?.finish().await?.rows;
        // With no matching keys, skip the delete too: it could remove a new key unconfirmed.
        let action = || format!("delete {} with prefix '{}'", keys(count), terminal_text(&from));
        if count == 0 || !confirm::prompt(&action(), client, flags).await? {
            let text = format!("{} removed{}", keys(0_u64), flags.in_cluster(client, output).await);
            return output.line(|| text, || json!({"keys": 0}));
        }
    }
    let range = prefix(from);
    if prev {
        let done = client.txn().then(range.delete().previous()).commit().await?;
        if can_undo && (done.results.is_none() || !done.rows(0).is_empty()) {
            undo::suggest(&range, done.revision, client, flags, output);
        }
        if done.results.is_none() {
            return Err(Error::ResultsLost { revision: done.revision }.into());
        }
        return print_rows(done.rows(0), output);
    }
    let removed = client.delete_keys(range.clone()).await?;
    let json = || json!({"keys": removed.count, "revision": removed.revision});
    let in_cluster = flags.in_cluster(client, output).await;
    let text = || match removed.count {
        0 => format!("{} removed{in_cluster}", keys(0_u64)),
        count => format!("{} removed at revision {}{in_cluster}", keys(count), removed.revision),
    };
    let printed = output.line(text, json);
    if can_undo && removed.count > 0 {
        undo::suggest(&range, removed.revision, client, flags, output);
    }
    printed
}

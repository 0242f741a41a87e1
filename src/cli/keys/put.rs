//! `quicraft put`: writes a value, optionally with a condition or a lease.
//!
//! Prints the revision, or the previous value with `--prev`. `--ttl` creates a dedicated lease that
//! is revoked when the key is deleted.

use std::ffi::OsString;
use std::os::unix::ffi::OsStringExt;
use std::time::Duration;

use clap::Args;
use serde_json::json;

use super::lease::parse_id;
use crate::cli::console::{Output, Result, ValueSyntax, json_value, print_line};
use crate::client::{Client, LeaseId, Write};
use crate::config::{LEASE_TTL, REVISION};

/// Arguments of `quicraft put`.
#[derive(Clone, Debug, Args)]
pub(crate) struct PutArgs {
    /// Key to write
    #[arg(allow_negative_numbers = true)]
    pub(crate) key: OsString,
    /// Value to write; @FILE reads a file, - reads standard input, and @@ escapes a leading @.
    /// A value after -- is literal
    #[arg(allow_negative_numbers = true, value_name = "VALUE|@FILE|-")]
    pub(crate) value: OsString,
    /// Write only if the key does not exist
    #[arg(long, group = "condition")]
    if_absent: bool,
    /// Write only if the key was last modified at this revision
    #[arg(long, group = "condition", value_name = "REVISION", value_parser = REVISION)]
    if_revision: Option<u64>,
    /// Write only if the key currently has this value (compare-and-swap)
    #[arg(long, group = "condition", value_name = "VALUE|@FILE", allow_hyphen_values = true)]
    if_value: Option<OsString>,
    /// Delete the key after this time, using a dedicated lease. To keep a key alive while a command
    /// runs, use `quicraft register`
    #[arg(long, value_name = "TIME", value_parser = LEASE_TTL, allow_hyphen_values = true)]
    #[arg(conflicts_with = "lease")]
    ttl: Option<Duration>,
    /// Attach the key to an existing lease; the key is deleted when the lease expires
    #[arg(long, value_name = "ID", value_parser = parse_id)]
    lease: Option<LeaseId>,
    /// Print the previous value instead of the revision
    #[arg(long)]
    prev: bool,
    #[command(flatten)]
    pub(crate) syntax: ValueSyntax,
}

pub(crate) async fn run(args: PutArgs, client: &Client, output: &Output) -> Result {
    let PutArgs { key, value, if_absent, if_revision, if_value, ttl, lease, prev, syntax } = args;
    let value = syntax.read_positional(&value, !output.in_shell)?;
    let key = key.into_vec();
    let has_condition = if_absent || if_revision.is_some() || if_value.is_some();
    if !has_condition && !prev && ttl.is_none() && lease.is_none() {
        return output.revision(client.put(key, value).await?);
    }
    let write = client.write(key);
    let write = if if_absent { write.if_absent() } else { write };
    let write = if_revision.into_iter().fold(write, Write::if_revision);
    let if_value = if_value.map(|value| syntax.read(&value, false)).transpose()?;
    let write = if_value.into_iter().fold(write, Write::if_value);
    let write = if prev { write.previous() } else { write };
    let write = ttl.into_iter().fold(write, Write::ttl);
    let write = lease.into_iter().fold(write, Write::lease);
    let written = write.put(value).await?;
    if output.is_json() {
        let lease = lease.or(Some(written.own_lease).filter(|lease| lease.is_some()));
        let mut json = json!({"revision": written.revision});
        if let Some(lease) = lease {
            json["lease"] = lease.to_string().into();
        }
        if prev {
            json["previous"] = written.previous.as_ref().map(json_value).into();
        }
        return print_line(output.json(&json));
    }
    match written.previous {
        Some(previous) => output.value(&previous),
        None if prev => Ok(()),
        None => output.revision(written.revision),
    }
}

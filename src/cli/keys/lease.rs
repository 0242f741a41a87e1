//! `quicraft lease`: grants, renews, lists and revokes leases.
//!
//! Lease IDs are hexadecimal, as in lock keys. `grant` prints only the ID, so that a script can
//! capture it.

use std::time::Duration;

use clap::Subcommand;
use serde_json::{Value as Json, json};
use tokio::task::JoinSet;

use crate::cli::console::{
    ClientFlags, Column, Failure, Output, Result, confirm, counted, eprint_line, json_bytes, keys,
    next_result, print_bytes, push_field, table, terminal_width,
};
use crate::client::{Client, Error, LeaseId, LeaseInfo};
use crate::config::{LEASE_TTL, TIMEOUT_OR_ZERO};

/// Subcommands of `quicraft lease`.
#[derive(Clone, Debug, Subcommand)]
pub(crate) enum LeaseCommand {
    /// Create a lease and print its ID
    Grant {
        /// Time to live (TTL): the lease expires if it gets no keep-alive for this long
        #[arg(value_name = "TIME", value_parser = LEASE_TTL, allow_hyphen_values = true)]
        time: Duration,
    },
    /// Keep a lease alive until Ctrl-C
    Keep {
        /// Lease ID
        #[arg(value_name = "ID", value_parser = parse_id)]
        id: LeaseId,
        /// Send a single keep-alive and exit
        #[arg(long)]
        once: bool,
    },
    /// Show a lease's remaining TTL and its number of keys
    Show {
        /// Lease ID
        #[arg(value_name = "ID", value_parser = parse_id)]
        id: LeaseId,
        /// List the keys attached to the lease
        #[arg(long)]
        keys: bool,
    },
    /// List all leases
    List,
    /// Revoke a lease and delete its keys, or revoke all unused leases
    Revoke {
        /// Lease ID
        #[arg(value_name = "ID", value_parser = parse_id, required_unless_present = "unused")]
        id: Option<LeaseId>,
        /// Revoke all leases that have no keys and have had no keep-alive for this long
        #[arg(long, value_name = "TIME", value_parser = TIMEOUT_OR_ZERO, conflicts_with = "id")]
        unused: Option<Duration>,
        /// Revoke unused leases without asking for confirmation
        #[arg(long, requires = "unused")]
        yes: bool,
    },
}

impl LeaseCommand {
    pub(crate) fn reads(&self) -> bool {
        matches!(self, LeaseCommand::Show { .. } | LeaseCommand::List)
    }
}

/// Parses a hexadecimal lease ID.
pub(crate) fn parse_id(text: &str) -> Result<LeaseId, String> {
    let id = u64::from_str_radix(text, 16).ok().map(LeaseId).filter(|id| id.is_some());
    id.ok_or_else(|| "expected a lease ID as shown by `quicraft lease list`".to_owned())
}

pub(crate) async fn run(
    command: LeaseCommand,
    client: &Client,
    flags: &ClientFlags,
    output: &Output,
) -> Result {
    let leases = client.leases();
    match command {
        LeaseCommand::Grant { time } => {
            let (id, ttl) = leases.grant(time).await?;
            let json = || json!({"lease": id.to_string(), "ttl_s": ttl.as_secs()});
            output.line(|| id.to_string(), json)?;
        }
        LeaseCommand::Keep { id, once } => {
            let mut ttl = leases.keep_alive(id).await?;
            let json = || json!({"lease": id.to_string(), "ttl_s": ttl.as_secs()});
            output.line(|| format!("{id} renewed with TTL {}", time_text(ttl)), json)?;
            if !once {
                loop {
                    tokio::time::sleep(ttl / 3).await;
                    ttl = renew(client, id, ttl).await?;
                }
            }
        }
        LeaseCommand::Show { id, keys: false } => {
            let info = leases.show(id).await?;
            output.line(|| show(&info), || json_of(&info))?;
        }
        LeaseCommand::Show { id, keys: true } => {
            let mut lines = Vec::new();
            for key in leases.keys(id).await? {
                if output.is_json() {
                    lines.extend_from_slice(output.json(&json_bytes(&key)).as_bytes());
                } else {
                    push_field(&mut lines, &key, output.terminal);
                }
                lines.push(b'\n');
            }
            print_bytes(&lines)?;
        }
        LeaseCommand::List => list(&leases.list().await?, output)?,
        LeaseCommand::Revoke { unused: Some(time), yes, .. } => {
            revoke_unused(time, yes, client, flags, output).await?;
        }
        LeaseCommand::Revoke { id, .. } => {
            let id = id.unwrap_or_default();
            let revision = leases.revoke(id).await?;
            let json = || json!({"lease": id.to_string(), "revision": revision});
            output.line(|| revision.to_string(), json)?;
        }
    }
    Ok(())
}

/// Renews a lease, retrying while the cluster is unavailable: the lease may survive the outage.
async fn renew(client: &Client, id: LeaseId, ttl: Duration) -> Result<Duration> {
    loop {
        match client.leases().keep_alive(id).await {
            Ok(ttl) => return Ok(ttl),
            Err(error) if error.is_retryable() => {
                eprint_line(format_args!("{error}; retrying"));
                tokio::time::sleep(ttl / 10).await;
            }
            Err(error) => return Err(error.into()),
        }
    }
}

/// Revokes the leases that have no keys and have had no keep-alive for `time`.
async fn revoke_unused(
    time: Duration,
    yes: bool,
    client: &Client,
    flags: &ClientFlags,
    output: &Output,
) -> Result {
    let is_unused = |lease: &LeaseInfo| {
        let idle_ms = (lease.ttl_s * 1000).saturating_sub(lease.left_ms);
        lease.keys == 0 && u128::from(idle_ms) >= time.as_millis()
    };
    let mut found = client.leases().list().await?;
    found.retain(is_unused);
    let action = format!("revoke {} without keys", counted(found.len() as u64, "lease"));
    if !(yes || found.is_empty() || confirm::prompt(&action, client, flags).await?) {
        found.clear();
    }
    let mut revocations = JoinSet::new();
    let mut revoked = 0;
    loop {
        while revocations.len() < REVOCATIONS_MAX
            && let Some(LeaseInfo { id, .. }) = found.pop()
        {
            let client = client.clone();
            revocations.spawn(async move { client.leases().revoke_unused(id).await });
        }
        match next_result(&mut revocations).await {
            None => break,
            Some(Ok(is_revoked)) => revoked += u64::from(is_revoked),
            // The lease expired in the meantime.
            Some(Err(Error::LeaseUnknown)) => {}
            Some(Err(error)) => {
                let done = format!("{} revoked before an error", counted(revoked, "lease"));
                return Err(Failure::after(revoked, done, error));
            }
        }
    }
    output.line(|| format!("{} revoked", counted(revoked, "lease")), || json!({"leases": revoked}))
}

/// Formats a lease's remaining time and its TTL.
fn times(info: &LeaseInfo) -> [String; 2] {
    [info.left_ms.div_ceil(1000), info.ttl_s].map(|it| time_text(Duration::from_secs(it)))
}

fn show(info: &LeaseInfo) -> String {
    let [left, ttl] = times(info);
    format!("{}: {left} left of {ttl}, {}", info.id, keys(info.keys))
}

fn json_of(info: &LeaseInfo) -> Json {
    json!({
        "lease": info.id.to_string(), "ttl_s": info.ttl_s, "left_ms": info.left_ms,
        "keys": info.keys,
    })
}

/// Columns of `lease list`, each with a rank: a narrow terminal hides the highest first, never 0.
const COLUMNS: [Column; 4] = [("LEASE", 0), ("LEFT", 0), ("TTL", 2), ("KEYS", 1)];

fn list(leases: &[LeaseInfo], output: &Output) -> Result {
    let text = || {
        let row = |info: &LeaseInfo| {
            let [left, ttl] = times(info);
            vec![info.id.to_string(), left, ttl, info.keys.to_string()]
        };
        let rows: Vec<_> = leases.iter().map(row).collect();
        table(&COLUMNS, 1, &rows, terminal_width())
    };
    let json = || json!({"leases": leases.iter().map(json_of).collect::<Vec<_>>()});
    output.line(text, json)
}

const REVOCATIONS_MAX: usize = 256;

/// Formats a duration with only its two largest units.
fn time_text(time: Duration) -> String {
    let text = humantime::format_duration(time).to_string();
    text.split(' ').take(2).collect::<Vec<_>>().join(" ")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn times_have_two_units_at_most() {
        for (seconds, text) in [(30, "30s"), (3599, "59m 59s"), (3_155_759_999, "99years 11months")]
        {
            assert_eq!(time_text(Duration::from_secs(seconds)), text);
        }
    }

    #[test]
    fn lease_ids_are_hexadecimal() {
        assert_eq!(parse_id("694d7ebf2f1c0e05"), Ok(LeaseId(0x694d_7ebf_2f1c_0e05)));
        assert_eq!(parse_id("a").unwrap().to_string(), "a");
        for text in ["", "0", "-1", "g", "10000000000000000"] {
            assert!(parse_id(text).is_err(), "{text}");
        }
    }
}

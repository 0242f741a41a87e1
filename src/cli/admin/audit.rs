//! `quicraft audit`: lists administrative actions and denied requests.

use std::time::{SystemTime, UNIX_EPOCH};

use clap::Args;
use serde_json::Value as Json;

use crate::cli::console::{
    Column, HistoryPoint, Output, Result, print_line, table, terminal_width,
};
use crate::client::Client;
use crate::proto::audit::{AuditPage, AuditQuery};
use crate::server::record_json;
use crate::text::sanitize_line;
use crate::unix_time::unix_ms;

/// Arguments of `quicraft audit`.
#[derive(Clone, Debug, Args)]
pub(crate) struct AuditArgs {
    /// Show only records since an age such as 1h, or a timestamp such as 2026-01-31T12:00:00Z
    #[arg(long, value_name = "AGE|TIME", value_parser = parse_since)]
    since: Option<SystemTime>,
    /// Show only requests by this certificate name or etcd user
    #[arg(long, value_name = "NAME")]
    client: Option<String>,
}

fn parse_since(text: &str) -> std::result::Result<SystemTime, String> {
    const FORMS: &str = "expected an age such as 1h, or a timestamp such as 2026-01-31T12:00:00Z";
    match HistoryPoint::parse_or(text, FORMS)? {
        HistoryPoint::Time(time) => Ok(time),
        HistoryPoint::Ago(ago) => Ok(SystemTime::now().checked_sub(ago).unwrap_or(UNIX_EPOCH)),
        HistoryPoint::Revision(_) => Err(FORMS.to_owned()),
    }
}

const COLUMNS: [Column; 8] = [
    ("TIME", 0),
    ("CLIENT", 0),
    ("FROM", 1),
    ("PORT", 3),
    ("NODE", 2),
    ("ACTION", 0),
    ("TARGET", 0),
    ("RESULT", 0),
];

pub(crate) async fn run(args: AuditArgs, client: &Client, output: &Output) -> Result {
    let since_ms = args.since.map_or(0, unix_ms);
    let mut query = AuditQuery { from: 0, since_ms, client: args.client };
    let mut all = Vec::new();
    loop {
        let AuditPage { records, next } = client.audit(query.clone()).await?;
        all.extend(records);
        let Some(next) = next else { break };
        query.from = next;
    }
    // Nodes replicate their records with different delays.
    all.sort_by_key(|record| record.time_ms);
    let mut records = all.iter().map(record_json);
    if output.is_json() {
        return records.try_for_each(|record| print_line(output.json(&record)));
    }
    let rows: Vec<Vec<String>> = records.map(|record| row(&record)).collect();
    print_line(table(&COLUMNS, COLUMNS.len(), &rows, terminal_width()).trim_end())
}

fn row(record: &Json) -> Vec<String> {
    let field = |name: &str| record[name].as_str().unwrap_or("-").to_owned();
    let client = match record["user"].as_str() {
        Some(user) if record["client"] != user => format!("{} as {user}", field("client")),
        _ => field("client"),
    };
    let result = match record["error"].as_str() {
        Some(error) => format!("{}: {error}", field("result")),
        None => field("result"),
    };
    let [time, address, port, node, action, target] =
        ["time", "address", "port", "node", "action", "target"].map(field);
    let cells = [time, client, address, port, node, action, target, result];
    cells.iter().map(|cell| sanitize_line(cell)).collect()
}

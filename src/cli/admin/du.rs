//! `quicraft du`: prints the keys, bytes and history by prefix, ranked by their share of the limit.

use std::time::Duration;

use clap::Args;
use serde_json::{Value as Json, json};

use super::grouping::{self, GroupingArgs, prefix_label};
use crate::cli::console::{
    Column, Output, Result, eprint_line, human_bytes, json_bytes, table, terminal_text,
    terminal_width,
};
use crate::client::Client;
use crate::proto::usage::{Du, Size};

/// Arguments of `quicraft du`.
#[derive(Clone, Debug, Args)]
pub(crate) struct DuArgs {
    #[command(flatten)]
    grouping: GroupingArgs,
}

pub(crate) async fn run(args: DuArgs, client: &Client, output: &Output) -> Result {
    // A large store takes longer than --timeout, which is meant for unavailable nodes.
    let keys = client.local_status().await?.keys;
    let client = client.with_timeout(client.timeout() + Duration::from_millis(keys / KEYS_PER_MS));
    let du = client.du(args.grouping.into_grouping()).await?;
    if du.may_be_stale {
        let node = terminal_text(du.node.as_bytes());
        eprint_line(format_args!("warning: {node} has no quorum or lags, so this may be stale"));
    }
    output.line(|| text(&du), || as_json(&du))
}

fn text(du: &Du) -> String {
    let total = du.prefixes.total().rank().max(1);
    let cells = |size: &Size| {
        vec![
            size.keys.to_string(),
            human_bytes(size.bytes),
            size.history_versions.to_string(),
            human_bytes(size.history_bytes),
            human_bytes(size.rank()),
            format!("{:.1}%", size.rank() as f64 * 100.0 / total as f64),
        ]
    };
    let rows = grouping::rows(&du.prefixes, |prefix| prefix_label(prefix), cells);
    table(&COLUMNS, 1, &rows, terminal_width())
}

fn as_json(du: &Du) -> Json {
    let rows = du.prefixes.rows.iter().map(|(prefix, size)| {
        let mut row = json!(size);
        row["prefix"] = json_bytes(prefix);
        row
    });
    json!({
        "node": du.node,
        "revision": du.revision,
        "may_be_stale": du.may_be_stale,
        "prefixes": rows.collect::<Vec<_>>(),
        "other": du.prefixes.other,
        "total": du.prefixes.total(),
    })
}

const COLUMNS: [Column; 7] = [
    ("PREFIX", 0),
    ("KEYS", 0),
    ("SIZE", 0),
    ("VERSIONS", 4),
    ("HISTORY", 2),
    ("COUNTED", 3),
    ("SHARE", 1),
];
/// The keys that even a slow, busy node measures in a millisecond.
const KEYS_PER_MS: u64 = 100;

//! `quicraft top`: prints the load by client and by prefix, once or continuously.

use std::io;
use std::time::Duration;

use clap::Args;
use serde_json::{Value as Json, json};
use tokio::time::sleep;

use super::grouping::{self, GroupingArgs, prefix_label};
use crate::cli::console::{
    Column, Output, Result, Signals, human_bytes, json_bytes, print_bytes, print_line, table,
    terminal_text, terminal_width, wrap,
};
use crate::client::{Client, Error};
use crate::config::TOP_INTERVAL;
use crate::proto::usage::{ClientName, Load, Top, TopRequest};
use crate::text::counted;

/// Arguments of `quicraft top`.
#[derive(Clone, Debug, Args)]
pub(crate) struct TopArgs {
    #[command(flatten)]
    grouping: GroupingArgs,
    /// Print one measurement and exit, even on a terminal
    #[arg(long)]
    once: bool,
    /// Length of a measurement
    #[arg(long, value_name = "TIME", default_value = "1s", value_parser = TOP_INTERVAL)]
    interval: Duration,
}

pub(crate) async fn run(args: TopArgs, client: &Client, output: &Output) -> Result {
    let has_limit = args.grouping.limit.is_some();
    let interval_ms = args.interval.as_millis() as u32;
    let mut request = TopRequest { grouping: args.grouping.into_grouping(), interval_ms };
    if args.once || !output.terminal || output.is_json() {
        let top = client.top(request).await?;
        return output.line(|| text(&top, terminal_width()), || as_json(&top));
    }
    let mut signals = Signals::new()?;
    // The number of nodes that the last measurement lacked.
    let mut missing = None;
    loop {
        if let Some(rows) = rows_that_fit(missing.unwrap_or(0)).filter(|_| !has_limit) {
            request.grouping.limit = rows;
        }
        let measured = tokio::select! {
            () = signals.next() => return Ok(()),
            measured = client.top(request.clone()) => measured,
        };
        let screen = match &measured {
            Ok(top) => {
                missing = Some(top.nodes.iter().filter(|(_, error)| error.is_some()).count());
                text(top, terminal_width())
            }
            // Keep running through an outage, which is when the command is needed.
            Err(error @ (Error::Timeout { .. } | Error::Unreachable { .. }))
                if missing.is_some() =>
            {
                terminal_text(format!("no node responds: {error}").as_bytes())
            }
            Err(error) => return Err(error.clone().into()),
        };
        // Move the cursor home and clear the screen, to redraw the tables in place.
        print_bytes(b"\x1b[H\x1b[2J")?;
        print_line(screen)?;
        if measured.is_err() {
            sleep(RETRY_DELAY).await;
        }
    }
}

/// The rows per table with which both tables fit in the terminal, below a line per missing node.
fn rows_that_fit(missing_nodes: usize) -> Option<u16> {
    let height = rustix::termios::tcgetwinsize(io::stdout()).ok()?.ws_row;
    let free = usize::from(height).saturating_sub(FIXED_LINES + missing_nodes);
    (height > 0).then_some((free / 2).clamp(3, 50) as u16)
}

fn text(top: &Top, width: Option<u16>) -> String {
    let missing = top.nodes.iter().filter_map(|(name, error)| {
        let line = format!("{name} is not included: {}", error.as_ref()?);
        Some(wrap(&terminal_text(line.as_bytes()), width))
    });
    let missing: Vec<String> = missing.collect();
    let interval = humantime::format_duration(Duration::from_millis(top.interval_ms));
    let all = top.nodes.len();
    let note = if top.is_estimated { "; prefixes are estimated" } else { "" };
    let total = counted(all as u64, "node");
    let title = format!("Load on {} of {total} over {interval}{note}", all - missing.len());
    let cells = |load: &Load| {
        let rate = |count: u64| count as f64 * 1000.0 / top.interval_ms.max(1) as f64;
        let count = |count| match rate(count) {
            rate if rate < 10.0 && rate.fract() > 0.0 => format!("{rate:.1}"),
            rate => format!("{rate:.0}"),
        };
        let bytes = |bytes| human_bytes(rate(bytes).round() as u64);
        let Load { requests, writes, received_bytes, sent_bytes, watches } = *load;
        vec![
            count(requests),
            count(writes),
            bytes(received_bytes),
            bytes(sent_bytes),
            watches.to_string(),
        ]
    };
    let clients = grouping::rows(&top.clients, client_label, cells);
    let prefixes = grouping::rows(&top.prefixes, |prefix| prefix_label(prefix), cells);
    let tables = [("CLIENT", clients), ("PREFIX", prefixes)]
        .map(|(header, rows)| format!("\n{}", table(&columns(header), 1, &rows, width)));
    [title].into_iter().chain(missing).chain(tables).collect::<Vec<_>>().join("\n")
}

fn client_label(ClientName { client, user }: &ClientName) -> String {
    match user {
        Some(user) => terminal_text(format!("{client} (user {user})").as_bytes()),
        None => terminal_text(client.as_bytes()),
    }
}

fn columns(first: &'static str) -> [Column; 6] {
    [(first, 0), ("REQUESTS/S", 0), ("WRITES/S", 4), ("IN/S", 2), ("OUT/S", 1), ("WATCHES", 3)]
}

fn as_json(top: &Top) -> Json {
    let clients = top.clients.rows.iter().map(|(name, load)| {
        let mut row = json!(load);
        row["client"] = json!(name.client);
        row["user"] = json!(name.user);
        row
    });
    let prefixes = top.prefixes.rows.iter().map(|(prefix, load)| {
        let mut row = json!(load);
        row["prefix"] = json_bytes(prefix);
        row
    });
    let nodes = top.nodes.iter().map(|(name, error)| json!({"name": name, "error": error}));
    json!({
        "seconds": top.interval_ms as f64 / 1000.0,
        "nodes": nodes.collect::<Vec<_>>(),
        "clients": clients.collect::<Vec<_>>(),
        "other_clients": top.clients.other,
        "prefixes": prefixes.collect::<Vec<_>>(),
        "other_prefixes": top.prefixes.other,
        "estimated": top.is_estimated,
        "total": top.clients.total(),
    })
}

/// The lines of the title and the cursor, and four lines per table besides its rows.
const FIXED_LINES: usize = 10;
const RETRY_DELAY: Duration = Duration::from_millis(200);

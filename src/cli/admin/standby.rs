//! `quicraft status` for members that are in standby for etcd, and so accept no native client.

pub(crate) mod supervisor;

use std::time::Duration;

use futures_util::future::join_all;
use serde_json::{Value as Json, json};

use super::status::{self, StatusArgs};
use crate::cli::console::{
    ClientFlags, Exit, Failure, Output, Result, Signals, runtime, table, terminal_text,
    terminal_width, wrap,
};
use crate::client::{Cause, DetailedError, DialError};
use crate::proto::standby::{STATUS_PATH, StandbyStatus};

/// Shows the status of the cluster or, if no endpoint is a running node, of the first standby.
pub(crate) fn status(args: &StatusArgs, flags: &ClientFlags) -> Result {
    loop {
        let shown = flags.with_client(false, async |client, output| {
            status::run(args, client, flags, output).await
        });
        let Err(Failure::Connect(DetailedError { dials, .. })) = &shown else { return shown };
        let runtime = runtime()?;
        let Some(first) = runtime.block_on(query(dials, flags)) else {
            return waiting_supervisor(dials, flags).map_or(shown, Err);
        };
        let Some(last) = runtime.block_on(show(first, args, dials, flags))? else { continue };
        let code = if last.is_forwarding { Exit::REFUSED } else { Exit::UNAVAILABLE };
        return if args.check { Err(Failure::new(code, problem(&last))) } else { Ok(()) };
    }
}

/// Explains why an endpoint on this machine still runs etcd.
fn waiting_supervisor(dials: &[DialError], flags: &ClientFlags) -> Option<Failure> {
    dials.iter().filter(|dial| matches!(dial.cause, Cause::Http(_))).find_map(|dial| {
        let why = supervisor::query(&dial.address, flags.timeout)?;
        let text = format!("{} runs etcd, and the takeover is waiting: {why}", dial.address);
        Some(Failure::new(Exit::UNAVAILABLE, text))
    })
}

/// Prints the status, repeatedly for `--watch`. Returns the last one, unless the standby has ended.
async fn show(
    mut status: StandbyStatus,
    args: &StatusArgs,
    dials: &[DialError],
    flags: &ClientFlags,
) -> Result<Option<StandbyStatus>> {
    let output = Output::stdout(flags.output);
    let mut signals = if args.watch { Some(Signals::new()?) } else { None };
    loop {
        args.show(&output.render(|| text(&status), || json(&status)), &output)?;
        let Some(signals) = &mut signals else { return Ok(Some(status)) };
        tokio::select! {
            () = signals.next() => return Ok(Some(status)),
            () = tokio::time::sleep(Duration::from_secs(1)) => {}
        }
        let Some(next) = query(dials, flags).await else { return Ok(None) };
        status = next;
    }
}

async fn query(dials: &[DialError], flags: &ClientFlags) -> Option<StandbyStatus> {
    let credentials = &flags.etcd_tls()?;
    // An endpoint that has timed out would delay the output a second time.
    let responsive = dials.iter().filter(|dial| dial.cause == Cause::Http(503));
    let queries = responsive.map(async |DialError { address: url, .. }| {
        let body = tokio::time::timeout(flags.timeout, credentials.get(url, STATUS_PATH)).await;
        serde_json::from_slice(&body.ok()??).ok()
    });
    join_all(queries).await.into_iter().flatten().next()
}

fn problem(status: &StandbyStatus) -> &'static str {
    if status.is_forwarding {
        "the member is in standby, and forwards its clients to etcd"
    } else {
        "the member is in standby, and reaches no etcd member that serves clients"
    }
}

fn text(status: &StandbyStatus) -> String {
    let printable = |text: &str| terminal_text(text.as_bytes());
    let standbys = status.standbys.iter().map(|name| (name, "standby"));
    let all = standbys.chain(status.others.iter().map(|(name, why)| (name, &**why)));
    let mut rows: Vec<_> =
        all.map(|(name, state)| vec![printable(name), printable(state)]).collect();
    rows.sort();
    let width = terminal_width();
    let table = (!rows.is_empty()).then(|| table(&[("NODE", 0), ("STATE", 0)], 2, &rows, width));
    let notes = [problem(status)].into_iter().chain(status.notes.iter().map(String::as_str));
    let lines = table.into_iter().chain(notes.map(|note| wrap(&printable(note), width)));
    lines.collect::<Vec<_>>().join("\n")
}

fn json(status: &StandbyStatus) -> Json {
    let standby = |name| json!({"name": name, "reachable": true, "role": "standby"});
    let other = |(name, why): &(_, _)| json!({"name": name, "reachable": false, "error": why});
    let nodes = status.standbys.iter().map(standby).chain(status.others.iter().map(other));
    json!({
        "takes_writes": status.is_forwarding,
        "problem": format!("{}. {}", problem(status), status.notes.join(". ")),
        "findings": [],
        "nodes": nodes.collect::<Vec<_>>(),
    })
}

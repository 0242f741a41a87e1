//! `quicraft log dump`: prints the records of a WAL.

use std::borrow::Cow;
use std::path::Path;

use serde_json::{Value as Json, json};

use super::{damage_json, read_only_disk};
use crate::cli::console::{Failure, Output, Result, json_bytes, print_update, terminal_text};
use crate::disk::ReadDisk;
use crate::proto::command::{Command, Op, decode_entry};
use crate::proto::migration::MigrationOp;
use crate::proto::range::{End, KeyRange};
use crate::proto::txn::{NewValue, Step};
use crate::raft::{EntryKind, Index, Term};
use crate::store::Dictionaries;
use crate::wal::{self, Item, RecordContent};
use crate::{datadir, node};

/// The dictionaries with which to show values, or `None` to show only their sizes.
type Bodies<'a> = Option<&'a Dictionaries>;

pub(super) fn run(dir: &Path, has_bodies: bool, output: &Output) -> Result {
    let dictionaries = has_bodies.then(|| dictionaries(dir));
    let bodies = dictionaries.as_ref();
    let mut written = Ok(());
    wal::dump(&ReadDisk::default(), &datadir::wal_dir(dir), &mut |item| {
        if written.is_ok() {
            let line = output.render(|| text_of(&item, bodies), || json_of(&item, bodies));
            written = print_update(format!("{line}\n").as_bytes());
        }
    })
    .map_err(Failure::refused)?;
    written
}

/// The dictionaries in the newest readable snapshot, and in the entries that were not overwritten.
fn dictionaries(dir: &Path) -> Dictionaries {
    let disk = read_only_disk();
    let snapshots = node::snapshots_dir(&disk, dir);
    let paths = snapshots.list().unwrap_or_default();
    let all = paths.iter().find_map(|(_, path)| snapshots.dictionaries(path).ok());
    let all = all.unwrap_or_default();
    // The dump itself reports corruption.
    let _ = wal::read(&disk, &datadir::wal_dir(dir), None, |_, meta, body| {
        if meta.kind == EntryKind::Command
            && let Ok((_, Command::WriteOnce { op, .. })) = decode_entry(body)
            && let Op::AddDictionary { number, content } = op
        {
            all.add(number, content);
        }
        Ok::<_, wal::Error>(())
    });
    all
}

/// Formats an item of `log dump` as one line of text.
fn text_of(item: &Item, bodies: Bodies<'_>) -> String {
    match item {
        Item::Segment { path, incarnation, first_ordinal, .. } => {
            format!("{}: incarnation {incarnation}, first record {first_ordinal}", path.display())
        }
        Item::Record { offset, ordinal, durable, content: what } => {
            let what = match what {
                RecordContent::Entry { index, term, kind: EntryKind::Command, body } => {
                    let body = command_text(body, bodies);
                    format!("entry {index} of term {term}: {body}")
                }
                RecordContent::Entry { index, term, kind, body } => {
                    format!("entry {index} of term {term}: {kind:?}, {} bytes", body.len())
                }
                RecordContent::Hard(hard) => format!(
                    "term {}, vote for {}, commit {}",
                    hard.term,
                    hard.voted_for.map_or_else(|| "nobody".to_owned(), |node| node.to_string()),
                    hard.commit_index
                ),
                RecordContent::Other(name, index, term) => format!("{name} {index} of term {term}"),
            };
            format!("  {offset:>9} record {ordinal} (durable {durable}): {what}")
        }
        Item::Corruption(damage) => format!("  {damage}"),
    }
}

fn json_of(item: &Item, bodies: Bodies<'_>) -> Json {
    match item {
        Item::Segment { path, seq, incarnation, first_ordinal } => json!({
            "segment": path.display().to_string(), "seq": seq, "incarnation": incarnation,
            "first_ordinal": first_ordinal,
        }),
        Item::Corruption(damage) => json!({"damage": damage_json(damage)}),
        Item::Record { offset, ordinal, durable, content: what } => {
            let mut json = json!({"offset": offset, "ordinal": ordinal, "durable": durable});
            match what {
                RecordContent::Entry { index, term, kind, body } => {
                    let kind_name = format!("{kind:?}").to_lowercase();
                    json["entry"] = json!({
                        "index": index.0, "term": term.0, "kind": kind_name, "bytes": body.len(),
                    });
                    if *kind == EntryKind::Command {
                        add_command_json(&mut json["entry"], body, bodies);
                    }
                }
                RecordContent::Hard(hard) => {
                    let vote = hard.voted_for.map(|node| node.0);
                    json["hard_state"] = json!({
                        "term": hard.term.0, "voted_for": vote, "commit_index": hard.commit_index.0,
                    });
                }
                RecordContent::Other(name, Index(index), Term(term)) => {
                    json[name.replace(' ', "_")] = json!({"index": index, "term": term});
                }
            }
            json
        }
    }
}

/// Formats a command as one line.
fn command_text(body: &[u8], bodies: Bodies<'_>) -> String {
    let Ok((owner, command)) = decode_entry(body) else {
        return format!(
            "unknown command of {} bytes (requires a newer version of Quicraft)",
            body.len()
        );
    };
    match command {
        Command::Clock { now_ms } => format!("clock {now_ms} ms"),
        Command::Compact { below } => format!("compact below {below}"),
        Command::RaiseLevel { to } => format!("raise the feature level to {to}"),
        Command::ExpireLeases { ids } => {
            let ids: Vec<_> = ids.iter().map(ToString::to_string).collect();
            format!("expire leases {}", ids.join(", "))
        }
        Command::CheckpointLeases { left_ms } => {
            let left = left_ms.iter().map(|(id, left_ms)| format!("{id} has {left_ms} ms left"));
            format!("leases: {}", left.collect::<Vec<_>>().join(", "))
        }
        Command::RenewLease { id } => format!("renew lease {id}"),
        Command::OpenSession => format!("open a session of {:016x}", owner.0),
        Command::CloseSession(session) => {
            format!("close session {} of {:016x}", session.0, owner.0)
        }
        Command::Write { session, seq, op, .. } => {
            let of = format!("session {} of {:016x} number {seq}", session.0, owner.0);
            format!("{} ({of})", op_text(&op, bodies))
        }
        Command::WriteOnce { id, op, .. } => {
            format!("{} (of {:016x}, once, number {id:016x})", op_text(&op, bodies), owner.0)
        }
    }
}

/// Adds the client operation in the entry, if there is one, to the entry's JSON.
fn add_command_json(entry: &mut Json, body: &[u8], bodies: Bodies<'_>) {
    let Ok((_, Command::Write { op, .. } | Command::WriteOnce { op, .. })) = decode_entry(body)
    else {
        return;
    };
    let (name, key, value) = match &op {
        Op::Put { key, value } => ("put", key, NewValue::Set(value)),
        Op::PutCompressed { key, value } => ("put", key, NewValue::Compressed(*value)),
        Op::Append { key, value } => ("append", key, NewValue::Append(value)),
        Op::Delete { key } => ("del", key, NewValue::Set(&[])),
        other => {
            entry["op"] = json!(op_text(other, bodies));
            return;
        }
    };
    entry["op"] = name.into();
    entry["key"] = json_bytes(key);
    if let Some(plain) = plain(value, bodies) {
        entry["value"] = json_bytes(&plain);
    }
}

fn op_text(op: &Op<'_>, bodies: Bodies<'_>) -> String {
    let write = |name: &str, key, value| {
        format!("{name} {} {}", terminal_text(key), value_text(value, bodies))
    };
    match op {
        Op::Put { key, value } => write("put", key, NewValue::Set(value)),
        Op::PutCompressed { key, value } => write("put", key, NewValue::Compressed(*value)),
        Op::AddDictionary { number, .. } => format!("add compression dictionary {number}"),
        Op::Append { key, value } => write("append", key, NewValue::Append(value)),
        Op::Delete { key } => format!("del {}", terminal_text(key)),
        Op::GrantLease { id, ttl_s } => format!("grant lease {id} for {ttl_s} s"),
        Op::RevokeLease { id } => format!("revoke lease {id}"),
        Op::RevokeUnused { id } => format!("revoke lease {id} if it has no keys"),
        Op::Migrate { op, .. } => match op {
            MigrationOp::Begin { source } => format!("migrate from etcd cluster {source:x}"),
            MigrationOp::Stage { part, .. } => format!("stage {} migrated bytes", part.len()),
            MigrationOp::Apply { after, records, .. } => {
                format!("apply {records} migrated records after revision {after}")
            }
            MigrationOp::Finish { revision } => format!("end the migration at revision {revision}"),
        },
        Op::Users(op) => format!("change users and roles: {op:?}"),
        Op::Compact { revision } => format!("compact below revision {revision}"),
        Op::Transact(txn) => {
            let steps: Vec<_> = txn.steps.iter().map(|step| step_text(step, bodies)).collect();
            format!("transaction: {}", steps.join("; "))
        }
    }
}

fn step_text(step: &Step<'_>, bodies: Bodies<'_>) -> String {
    match step {
        Step::If { compares, then, otherwise } => {
            format!("if {} comparisons hold, {then} steps, else {otherwise}", compares.len())
        }
        Step::Put { key, value, .. } => {
            let (name, value) = match value {
                NewValue::Set(_) | NewValue::Compressed(_) => ("put", value_text(*value, bodies)),
                NewValue::Append(_) => ("append", value_text(*value, bodies)),
                NewValue::Keep => ("touch", String::new()),
            };
            format!("{name} {} {value}", terminal_text(key)).trim_end().to_owned()
        }
        Step::Delete { keys, .. } => format!("del {}", range_text(keys)),
        Step::Select(select) => format!("read {}", range_text(&select.keys)),
    }
}

fn range_text(keys: &KeyRange<'_>) -> String {
    let from = terminal_text(keys.from);
    match keys.to {
        End::One => from,
        End::Before(end) => format!("from {from} to {}", terminal_text(end)),
        End::Open => format!("from {from} on"),
    }
}

fn value_text(value: NewValue<'_>, bodies: Bodies<'_>) -> String {
    let size = || format!("{} bytes", value.plain_bytes());
    plain(value, bodies).map_or_else(size, |plain| terminal_text(&plain))
}

/// The value, unless it is not to be shown, or its dictionary is lost.
fn plain<'a>(value: NewValue<'a>, bodies: Bodies<'_>) -> Option<Cow<'a, [u8]>> {
    match (value, bodies?) {
        (NewValue::Set(value) | NewValue::Append(value), _) => Some(value.into()),
        (NewValue::Compressed(value), all) => all.decompress(value).map(Cow::from),
        (NewValue::Keep, _) => None,
    }
}

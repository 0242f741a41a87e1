//! Formats the command in a Raft log entry as text or JSON, for `quicraft log dump`.

use serde_json::{Value as Json, json};

use crate::cli::console::{json_bytes, terminal_text};
use crate::proto::command::{Command, Op, decode_entry};
use crate::proto::range::{End, KeyRange};
use crate::proto::txn::{NewValue, Step};

/// Formats a command as one line. Shows values if `bodies` is set, and only their sizes otherwise.
pub(super) fn text(body: &[u8], bodies: bool) -> String {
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
pub(super) fn add_json(entry: &mut Json, body: &[u8], bodies: bool) {
    let Ok((_, Command::Write { op, .. } | Command::WriteOnce { op, .. })) = decode_entry(body)
    else {
        return;
    };
    let (name, key, value) = match &op {
        Op::Put { key, value } => ("put", key, *value),
        Op::Append { key, value } => ("append", key, *value),
        Op::Delete { key } => ("del", key, &[][..]),
        other => {
            entry["op"] = json!(op_text(other, bodies));
            return;
        }
    };
    entry["op"] = name.into();
    entry["key"] = json_bytes(key);
    if bodies {
        entry["value"] = json_bytes(value);
    }
}

fn op_text(op: &Op<'_>, bodies: bool) -> String {
    let write = |name: &str, key, value| {
        format!("{name} {} {}", terminal_text(key), value_text(value, bodies))
    };
    match op {
        Op::Put { key, value } => write("put", key, value),
        Op::Append { key, value } => write("append", key, value),
        Op::Delete { key } => format!("del {}", terminal_text(key)),
        Op::GrantLease { id, ttl_s } => format!("grant lease {id} for {ttl_s} s"),
        Op::RevokeLease { id } => format!("revoke lease {id}"),
        Op::RevokeUnused { id } => format!("revoke lease {id} if it has no keys"),
        Op::Users(op) => format!("change users and roles: {op:?}"),
        Op::Compact { revision } => format!("compact below revision {revision}"),
        Op::Transact(txn) => {
            let steps: Vec<_> = txn.steps.iter().map(|step| step_text(step, bodies)).collect();
            format!("transaction: {}", steps.join("; "))
        }
    }
}

fn step_text(step: &Step<'_>, bodies: bool) -> String {
    match step {
        Step::If { compares, then, otherwise } => {
            format!("if {} comparisons hold, {then} steps, else {otherwise}", compares.len())
        }
        Step::Put { key, value, .. } => {
            let (name, value) = match value {
                NewValue::Set(value) => ("put", value_text(value, bodies)),
                NewValue::Append(value) => ("append", value_text(value, bodies)),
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

fn value_text(value: &[u8], bodies: bool) -> String {
    if bodies { terminal_text(value) } else { format!("{} bytes", value.len()) }
}

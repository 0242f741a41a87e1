//! `quicraft txn --dry-run`: reports what a transaction would do, without changing anything.
//!
//! The cluster evaluates all conditions at a single revision. Another client may change the outcome
//! before the real transaction is sent.

use serde_json::{Value as Json, json};

use super::branch_of;
use crate::cli::console::{Failure, Output, Result, keys, print_line, terminal_text};
use crate::client::{Action, Client, Error, Keys, LeaseId, Row, ScanMode, StepResult, Txn};

/// Prints the branch that would be taken and one line per operation. Fails if the cluster would
/// reject the transaction.
pub(super) async fn run(txn: &Txn, client: &Client, output: &Output) -> Result {
    txn.check()?;
    let found = client.transact(&read_only(txn)).await?;
    let revision = found.revision;
    let succeeded = found.succeeded;
    let (case, steps) = branch_of(txn, succeeded);
    let title = format!("{case}, at revision {revision}");
    let mut preview = Preview::default();
    preview.describe(steps, &found.results.unwrap_or_default(), 1);
    if preview.is_key_missing {
        return Err(Error::KeyMissing.into());
    }
    for lease in preview.leases {
        client.leases().show(lease).await?;
    }
    let steps = preview.lines;
    match output.is_json() {
        true => {
            let steps: Json = steps.iter().map(|line| line.trim_start()).collect();
            let json = json!({"revision": revision, "succeeded": succeeded, "would": steps});
            print_line(output.json(&json))?;
        }
        false => print_line([vec![title], steps].concat().join("\n"))?,
    }
    if succeeded { Ok(()) } else { Err(Failure::ConditionFailed) }
}

/// Returns a copy of the transaction with each operation replaced by a read of the same keys.
fn read_only(txn: &Txn) -> Txn {
    let read = |action: &Action| match action {
        Action::Put(put) => crate::client::key(&*put.key).get().mode(ScanMode::Keys).into(),
        Action::Delete(delete) => count(&delete.keys),
        Action::Read(read) => count(&read.keys),
        Action::Txn(txn) => read_only(txn).into(),
    };
    Txn {
        conditions: txn.conditions.clone(),
        then: txn.then.iter().map(read).collect(),
        otherwise: txn.otherwise.iter().map(read).collect(),
    }
}

fn count(keys: &Keys) -> Action {
    keys.get().mode(ScanMode::Count).into()
}

/// A description of the operations that a transaction would perform.
#[derive(Default)]
struct Preview {
    lines: Vec<String>,
    /// Whether an operation requires a key that does not exist.
    is_key_missing: bool,
    /// The leases that the operations require.
    leases: Vec<LeaseId>,
}

impl Preview {
    fn describe(&mut self, steps: &[Action], found: &[StepResult], depth: usize) {
        let indent = "  ".repeat(depth);
        for (step, found) in steps.iter().zip(found) {
            let count = if let StepResult::Rows { count, .. } = found { *count } else { 0 };
            let line = match (step, found) {
                (Action::Txn(txn), StepResult::Txn { succeeded, results }) => {
                    let (case, steps) = branch_of(txn, *succeeded);
                    self.lines.push(format!("{indent}{case}"));
                    self.describe(steps, results, depth + 1);
                    continue;
                }
                (Action::Txn(_), _) => continue,
                (Action::Put(put), _) => {
                    self.leases.extend(put.needs_lease());
                    let old = match found.rows() {
                        [] => "new key".to_owned(),
                        [Row { revision, .. }, ..] => {
                            format!("last modified at revision {revision}")
                        }
                    };
                    self.is_key_missing |= put.needs_key() && found.rows().is_empty();
                    format!("{indent}write {} ({old})", terminal_text(&put.key))
                }
                (Action::Delete(delete), _) => {
                    format!("{indent}remove {}: {}", name(&delete.keys), keys(count))
                }
                (Action::Read(read), _) => {
                    format!("{indent}read {}: {}", name(&read.keys), keys(count))
                }
            };
            self.lines.push(line);
        }
    }
}

fn name(keys: &Keys) -> String {
    let (from, to) = keys.bounds();
    match to {
        _ if keys.one().is_some() => terminal_text(from),
        Some(to) => format!("{} up to {}", terminal_text(from), terminal_text(to)),
        None => format!("{} and all later keys", terminal_text(from)),
    }
}

//! `quicraft txn`: runs an atomic transaction and prints its revision and results.
//!
//! The transaction is read from a file, standard input or the shell, in the line syntax (`script`)
//! or as JSON (`json`). Nothing is sent until the entire input has been parsed successfully.
//!
//! With `--dry-run`, the cluster evaluates all conditions at a single revision and changes nothing.
//! Another client may change the outcome before the real transaction is sent.

mod json;
mod script;

use std::io::{self, IsTerminal};
use std::path::{Path, PathBuf};

use clap::Args;
use serde_json::{Value as Json, json};

use super::scan::{json_row, write_row};
use super::undo::{self, EmptyPrefix};
use crate::cli::console::{
    ClientFlags, Failure, Output, Result, ValueSyntax, eprint_line, keys, print_bytes, print_line,
    source, terminal_text,
};
use crate::client::{Action, Client, Error, Keys, LeaseId, Row, ScanMode, StepResult, Txn};
use crate::proto::limits::VALUE_BYTES_CEILING;
use crate::text_input;

pub(crate) use self::script::Script;

/// Maximum size of a transaction's text. Large values should be passed as `@FILE`.
const TEXT_BYTES_MAX: u64 = 2 * VALUE_BYTES_CEILING as u64;

/// Arguments of `quicraft txn`.
#[derive(Clone, Debug, Args)]
pub(crate) struct TxnArgs {
    /// Input file, or - for standard input (in the shell: the following lines, up to `commit`)
    #[arg(value_name = "FILE|-", default_value = "-")]
    file: PathBuf,
    /// Show what the transaction would do, without changing anything
    #[arg(long)]
    pub(crate) dry_run: bool,
    #[command(flatten)]
    pub(crate) syntax: ValueSyntax,
    #[command(flatten)]
    empty_prefix: EmptyPrefix,
    /// The transaction entered in the shell, if any.
    #[arg(skip)]
    typed: Option<Txn>,
}

impl TxnArgs {
    /// Checks that the input file can be read, before connecting to the cluster.
    pub(crate) fn check(&self) -> Result {
        if self.is_stdin() {
            Ok(())
        } else {
            source::open(&self.file).map(drop).map_err(Failure::io("read", &self.file))
        }
    }

    /// Whether the transaction comes from standard input or the shell rather than from a file.
    pub(crate) fn is_stdin(&self) -> bool {
        source::is_stdin(&self.file)
    }

    /// Attaches a transaction that was entered in the shell.
    pub(crate) fn with_txn(self, txn: Txn) -> TxnArgs {
        TxnArgs { typed: Some(txn), ..self }
    }
}

pub(crate) async fn run(
    args: TxnArgs,
    client: &Client,
    flags: &ClientFlags,
    output: &Output,
) -> Result {
    let txn = match args.typed {
        Some(txn) => txn,
        None => read(&args.file, args.syntax)?,
    };
    let ranges = [ranges_to_delete(&txn.then), ranges_to_delete(&txn.otherwise)].concat();
    ranges.iter().try_for_each(|range| args.empty_prefix.check(range))?;
    let can_undo = !ranges.is_empty() && undo::check(client).await?;
    if args.dry_run {
        return dry_run(&txn, client, output).await;
    }

    let done = client.transact(&txn).await?;
    let results = done.results.as_deref();
    let printed = if output.is_json() {
        let results = results.map(results_json);
        let json = json!({
            "revision": done.revision, "succeeded": done.succeeded, "results": results,
        });
        print_line(output.json(&json))
    } else {
        let (case, steps) = branch_of(&txn, done.succeeded);
        let mut lines = format!("{case}\t{}\n", done.revision).into_bytes();
        let in_cluster = if ranges_to_delete(steps).is_empty() {
            String::new()
        } else {
            flags.in_cluster(client, output).await
        };
        write_results(&mut lines, steps, results, &in_cluster, output);
        print_bytes(&lines)
    };
    if can_undo {
        let steps = branch_of(&txn, done.succeeded).1;
        for range in deleted_ranges(steps, results.unwrap_or_default()) {
            undo::suggest(range, done.revision, client, flags, output);
        }
    }
    if results.is_none() {
        eprint_line(
            "the transaction was applied, but its results are too large or no longer available",
        );
    }
    if done.succeeded { printed } else { Err(Failure::ConditionFailed.despite(printed)) }
}

/// The ranges that the operations may delete, in any nested branch.
fn ranges_to_delete(steps: &[Action]) -> Vec<&Keys> {
    let each = steps.iter().flat_map(|step| match step {
        Action::Txn(txn) => {
            [ranges_to_delete(&txn.then), ranges_to_delete(&txn.otherwise)].concat()
        }
        Action::Delete(delete) if delete.keys.one().is_none() => vec![&delete.keys],
        Action::Delete(_) | Action::Put(_) | Action::Read(_) => Vec::new(),
    });
    each.collect()
}

/// The ranges in which the operations have deleted keys.
fn deleted_ranges<'a>(steps: &'a [Action], results: &[StepResult]) -> Vec<&'a Keys> {
    let each = steps.iter().zip(results).flat_map(|pair| match pair {
        (Action::Txn(txn), StepResult::Txn { succeeded, results }) => {
            deleted_ranges(branch_of(txn, *succeeded).1, results)
        }
        (Action::Delete(delete), StepResult::Deleted { count: 1.., .. }) => vec![&delete.keys],
        _ => Vec::new(),
    });
    each.filter(|keys| keys.one().is_none()).collect()
}

fn read(path: &Path, syntax: ValueSyntax) -> Result<Txn> {
    let is_stdin = source::is_stdin(path);
    if is_stdin && io::stdin().is_terminal() {
        eprint_line(
            "enter lines such as `if missing a`, `then`, `put a 1`, and press Ctrl-D to send",
        );
    }
    let read = if is_stdin {
        text_input::read_all(io::stdin(), TEXT_BYTES_MAX)
    } else {
        source::open(path).and_then(|file| text_input::read_all(file, TEXT_BYTES_MAX))
    };
    let Some(text) = read.map_err(Failure::io("read", path))? else {
        let reason =
            format!("the transaction exceeds {TEXT_BYTES_MAX} bytes: pass large values as @FILE");
        return Err(Failure::io("read", path)(io::Error::other(reason)));
    };
    let parsed = match text.trim_ascii_start().first() {
        Some(b'{') => json::parse(&text),
        _ => Script::new(syntax).parse(&text),
    };
    let name = if is_stdin { "standard input".to_owned() } else { path.display().to_string() };
    parsed.map_err(|reason| Failure::usage(format!("{name}, {reason}")))
}

/// Returns the name and the operations of the branch that was taken.
fn branch_of(txn: &Txn, succeeded: bool) -> (&'static str, &[Action]) {
    if !succeeded {
        ("else", &txn.otherwise)
    } else if txn.is_conditional() {
        ("then", &txn.then)
    } else {
        ("done", &txn.then)
    }
}

/// Formats the results of the operations: one line per returned row or key count.
fn write_results(
    lines: &mut Vec<u8>,
    steps: &[Action],
    results: Option<&[StepResult]>,
    in_cluster: &str,
    output: &Output,
) {
    for (step, result) in steps.iter().zip(results.unwrap_or_default()) {
        let mut rows = |rows: &[Row], mode| {
            rows.iter().for_each(|row| write_row(lines, row, mode, output));
        };
        match (step, result) {
            (Action::Txn(txn), StepResult::Txn { succeeded, results }) => {
                let (case, steps) = branch_of(txn, *succeeded);
                lines.extend_from_slice(format!("{case}\n").as_bytes());
                write_results(lines, steps, Some(results), in_cluster, output);
            }
            (Action::Read(read), StepResult::Rows { count, .. })
                if read.select.mode == ScanMode::Count =>
            {
                lines.extend_from_slice(format!("{count}\n").as_bytes());
            }
            (Action::Read(read), result) => rows(result.rows(), read.select.mode),
            (Action::Delete(delete), StepResult::Deleted { count, .. }) if !delete.previous => {
                let line = format!("{} removed{in_cluster}\n", keys(*count));
                lines.extend_from_slice(line.as_bytes());
            }
            (_, result) => rows(result.rows(), ScanMode::Rows),
        }
    }
}

fn results_json(results: &[StepResult]) -> Json {
    results.iter().map(result_json).collect()
}

fn result_json(result: &StepResult) -> Json {
    let rows = |rows: &[Row]| rows.iter().map(json_row).collect::<Vec<_>>();
    match result {
        StepResult::Put { previous } => json!({"previous": previous.as_ref().map(json_row)}),
        StepResult::Deleted { count, previous } => {
            json!({"removed": count, "previous": rows(previous)})
        }
        StepResult::Rows { rows: found, count, more } => {
            json!({"rows": rows(found), "count": count, "more": more})
        }
        StepResult::Txn { succeeded, results } => {
            json!({"succeeded": succeeded, "results": results_json(results)})
        }
    }
}

/// Prints the branch that would be taken and one line per operation. Fails if the cluster would
/// reject the transaction.
async fn dry_run(txn: &Txn, client: &Client, output: &Output) -> Result {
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
    if output.is_json() {
        let steps: Json = steps.iter().map(|line| line.trim_start()).collect();
        let json = json!({"revision": revision, "succeeded": succeeded, "would": steps});
        print_line(output.json(&json))?;
    } else {
        print_line([vec![title], steps].concat().join("\n"))?;
        eprint_line("dry run: nothing was changed");
    }
    if succeeded { Ok(()) } else { Err(Failure::ConditionFailed) }
}

/// Returns a copy of the transaction with each operation replaced by a read of the same keys.
fn read_only(txn: &Txn) -> Txn {
    let read = |action: &Action| match action {
        Action::Put(put) => crate::client::key(&*put.key).get().mode(ScanMode::Keys).into(),
        Action::Delete(delete) => count_step(&delete.keys),
        Action::Read(read) => count_step(&read.keys),
        Action::Txn(txn) => read_only(txn).into(),
    };
    Txn {
        conditions: txn.conditions.clone(),
        then: txn.then.iter().map(read).collect(),
        otherwise: txn.otherwise.iter().map(read).collect(),
    }
}

fn count_step(keys: &Keys) -> Action {
    keys.get().mode(ScanMode::Count).into()
}

/// A description of the operations that a transaction would perform.
#[derive(Default)]
struct Preview {
    lines: Vec<String>,
    /// Whether a previewed operation needs a key that is missing, so the transaction would fail.
    is_key_missing: bool,
    /// The leases that must exist for the previewed operations to succeed.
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
                    format!("{indent}remove {}: {}", describe_keys(&delete.keys), keys(count))
                }
                (Action::Read(read), _) => {
                    format!("{indent}read {}: {}", describe_keys(&read.keys), keys(count))
                }
            };
            self.lines.push(line);
        }
    }
}

fn describe_keys(keys: &Keys) -> String {
    let (from, to) = keys.bounds();
    match to {
        _ if keys.one().is_some() => terminal_text(from),
        Some(to) => format!("{} up to {}", terminal_text(from), terminal_text(to)),
        None => format!("{} and all later keys", terminal_text(from)),
    }
}

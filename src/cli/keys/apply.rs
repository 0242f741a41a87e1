//! `quicraft apply`: makes the keys under a prefix equal to a source, in one revision.
//!
//! `source` reads the wanted keys, `plan` compares them with the cluster, `diff` shows the result,
//! and `commit` writes it unless the keys have changed in the meantime.

mod commit;
mod diff;
mod plan;
mod source;

use std::ffi::OsString;
use std::os::unix::ffi::OsStrExt;
use std::path::PathBuf;

use clap::Args;
use serde_json::json;

use self::plan::{Kind, Plan};
use self::source::Source;
use super::{tree, undo};
use crate::cli::console::{
    ClientFlags, Exit, Failure, HistoryPoint, Output, Result, confirm, counted, eprint_line,
    json_bytes, keys, print_bytes,
};
use crate::client::{Client, Revision};

/// Arguments of `quicraft apply`.
#[derive(Clone, Debug, Args)]
pub(crate) struct ApplyArgs {
    /// Directory with one file per key, export file, or - for an export on standard input
    #[arg(required_unless_present = "at")]
    source: Option<PathBuf>,
    /// Prefix of the keys to change; must end in /
    #[arg(long, value_parser = tree::prefix_parser())]
    prefix: OsString,
    /// Instead of a SOURCE, apply the keys as they were at a revision, a timestamp
    /// (2026-01-31T12:00:00Z) or an age (10m)
    #[arg(long, value_name = "TIME|REVISION", value_parser = HistoryPoint::parse)]
    #[arg(conflicts_with = "source")]
    at: Option<HistoryPoint>,
    /// Prefix of the keys in the export file or at --at, which --prefix replaces; must end in /
    #[arg(long, value_name = "PREFIX", value_parser = tree::prefix_parser())]
    from_prefix: Option<OsString>,
    /// Also delete the keys that the source lacks, unless they have a lease
    #[arg(long)]
    prune: bool,
    /// Write without asking for confirmation
    #[arg(long)]
    yes: bool,
    /// Only show the changes, and exit with code 1 if there are any
    #[arg(long)]
    pub(crate) dry_run: bool,
}

pub(crate) async fn run(
    args: ApplyArgs,
    client: &Client,
    flags: &ClientFlags,
    output: &Output,
) -> Result {
    let prefix = args.prefix.as_bytes();
    let source = Source::read(&args, client, output).await?;
    let plan = Plan::read(client, prefix, &source, args.prune).await?;
    let report =
        |revision, is_applied| Report { plan: &plan, source: &source, revision, is_applied };
    source.leased.report_without_flag();
    if plan.kept > 0 {
        let kept = keys(plan.kept);
        eprint_line(format_args!("keeping {kept} that the source lacks (use --prune to delete)"));
    }
    if plan.changes.is_empty() {
        return report(plan.revision, false).print(output, "no changes");
    }

    let summary = plan.summary();
    let asks = !args.yes && !args.dry_run;
    if !output.is_json() {
        // Nothing is written if the diff cannot be shown.
        let shown = print_bytes(diff::render(&plan.changes, output.terminal).as_bytes());
        shown.map_err(Failure::usage)?;
    } else if asks {
        diff::render(&plan.changes, true).lines().for_each(eprint_line);
    }
    if args.dry_run {
        report(plan.revision, false).print(output, &summary)?;
        return Err(Failure::Differs);
    }
    if plan.count(Kind::Delete) > 0 {
        undo::check(client).await?;
    }
    let action = format!("apply {} ({summary})", counted(plan.changes.len() as u64, "change"));
    if asks && !confirm::prompt(&action, client, flags).await? {
        return Err(Failure::new(Exit::CONDITION_FAILED, "nothing was written"));
    }

    let revision = commit::run(client, prefix, &source, &plan).await?;
    let in_cluster = flags.in_cluster(client, output).await;
    let text = format!("{summary}: applied at revision {revision}{in_cluster}");
    report(revision, true).print(output, &text)
}

/// The last line of the output.
struct Report<'a> {
    plan: &'a Plan,
    source: &'a Source,
    revision: Revision,
    is_applied: bool,
}

impl Report<'_> {
    fn print(&self, output: &Output, text: &str) -> Result {
        let keys_of = |kind| {
            let changes = self.plan.changes.iter().filter(|change| change.kind() == kind);
            Vec::from_iter(changes.map(|change| json_bytes(&change.key)))
        };
        let json = || {
            json!({
                "added": keys_of(Kind::Add),
                "changed": keys_of(Kind::Change),
                "deleted": keys_of(Kind::Delete),
                "unchanged": self.plan.unchanged,
                "kept": self.plan.kept,
                "left_out": self.source.leased.skipped,
                "applied": self.is_applied,
                "revision": self.revision,
            })
        };
        let printed = output.line(|| text.to_owned(), json);
        if self.is_applied { printed } else { printed.map_err(Failure::usage) }
    }
}

//! `quicraft status`: prints one row per node, followed by the findings of [`crate::health`].
//! On a terminal, it opens with the cluster, its leader and the most urgent finding.
//!
//! A node's lag is the number of entries by which its applied index trails the highest commit index
//! that any node reported.
//!
//! The exit code reflects the last state shown: 3 if no node responded. With `--check`, it is also
//! 3 if writes are blocked, and 4 for any other problem or if findings are withheld. `--check`
//! waits for an election in progress before it reports that writes are blocked.

use std::iter;
use std::time::{Duration, Instant};

use clap::Args;
use serde_json::{Value as Json, json};

use super::health;
use super::snapshot::time_text;
use crate::cli::console::{
    ClientFlags, Column, Failure, Format, Output, Result, Signals, eprint_line, human_bytes,
    print_line, print_update, table, terminal_text, terminal_width, wrap,
};
use crate::client::{Client, MemberKind, RoleName};
use crate::health::{
    ClusterState, Evaluation, Finding, MemberView, Name, Severity, WriteAvailability, evaluate,
};
use crate::proto::report::Report;
use crate::text;

/// Arguments of `quicraft status`.
#[derive(Clone, Debug, Args)]
pub(crate) struct StatusArgs {
    /// Refresh every second until Ctrl-C
    #[arg(long)]
    pub(crate) watch: bool,
    /// Exit with code 0 only if the cluster is healthy: 3 if writes are blocked, and 4 for any
    /// other problem, such as a member that is down or catching up, a full disk or an expiring
    /// certificate. Waits up to --timeout for an election, or for a voter to catch up
    #[arg(long)]
    pub(crate) check: bool,
}

impl StatusArgs {
    /// Prints a status. `--watch` redraws it in place on a terminal, and stops at a closed pipe.
    pub(super) fn show(&self, status: &str, output: &Output) -> Result {
        if !self.watch {
            return print_line(status);
        }
        let redraws = output.terminal && output.format == Format::Text;
        let clear_screen = if redraws { "\x1b[H\x1b[2J" } else { "" };
        print_update(format!("{clear_screen}{status}\n").as_bytes())
    }
}

/// Runs `quicraft status`. Fails if no node responded or, with `--check`, if the cluster is
/// unhealthy.
pub(crate) async fn run(
    args: &StatusArgs,
    client: &Client,
    flags: &ClientFlags,
    output: &Output,
) -> Result {
    let mut signals = if args.watch { Some(Signals::new()?) } else { None };
    let mut before = ClusterState::default();
    loop {
        let waits = args.check && !args.watch;
        let (facts, evaluation) = query(client, waits, &before).await;
        let fails = args.check || facts.members.iter().all(|seen| seen.report.is_err());
        let text = || {
            if output.terminal {
                return overview(&facts, &evaluation, flags.context.as_deref(), terminal_width());
            }
            // If the command is about to fail, its error reports the problem.
            let ends = fails && signals.is_none();
            piped_text(&facts, &evaluation, evaluation.problem().filter(|_| ends))
        };
        args.show(&output.render(text, || json_nodes(&facts, &evaluation)), output)?;
        if facts.is_withheld() && !output.is_json() {
            eprint_line(WITHHELD);
        }
        before = facts;
        let over = match &mut signals {
            Some(signals) => tokio::select! {
                () = signals.next() => true,
                () = tokio::time::sleep(Duration::from_secs(1)) => false,
            },
            None => true,
        };
        if over {
            if args.check && evaluation.code() == 0 && before.is_withheld() {
                return Err(Failure::refused(UNKNOWN_HEALTH));
            }
            return if fails { health::check(&evaluation) } else { Ok(()) };
        }
    }
}

/// Queries and evaluates all nodes. If `waits` is set, polls during an election or a catch-up.
async fn query(client: &Client, waits: bool, before: &ClusterState) -> (ClusterState, Evaluation) {
    let deadline = Instant::now() + client.timeout();
    let mut first_commit_index = None;
    loop {
        let mut facts = health::collect(client).await;
        facts.remember(before);
        if waits {
            facts.require_entries(&mut first_commit_index);
        }
        let evaluation = evaluate(&facts);
        let is_pending = if evaluation.accepts_writes {
            evaluation.problem().is_some_and(|it| it.name == Name::CatchingUp.as_str())
        } else {
            evaluation.can_elect
        };
        if !waits || !is_pending || Instant::now() >= deadline {
            return (facts, evaluation);
        }
        tokio::time::sleep(ELECTION_POLL).await;
    }
}

const WITHHELD: &str = "statistics, and the findings about the store and the backups, are withheld \
    from a confined client and from an etcd user without the root role";
const UNKNOWN_HEALTH: &str = "the cluster has a quorum, but this client may not check its store \
    and its backups: use an unconfined client or an etcd user with the root role. See \
    `quicraft manual monitor.md`";
const ELECTION_POLL: Duration = Duration::from_millis(50);

/// The columns on a terminal, each with a rank: a narrow one hides the highest first, never 0.
const COLUMNS: [Column; 15] = [
    ("NODE", 0),
    ("ROLE", 0),
    ("ADDRESS", 3),
    ("KEYS", 2),
    ("SIZE", 4),
    ("LOG", 7),
    ("LAG", 1),
    ("REVISION", 5),
    ("LEASES", 8),
    ("WATCHES", 9),
    ("TERM", 6),
    ("COMMIT", 10),
    ("APPLIED", 11),
    ("SNAPSHOT", 12),
    ("LEVEL", 13),
];
/// The columns that scripts read.
const PIPED_COLUMNS: [&str; 13] = [
    "NODE", "ROLE", "TERM", "COMMIT", "APPLIED", "LAG", "SNAPSHOT", "LOG", "KEYS", "REVISION",
    "LEVEL", "LEASES", "WATCHES",
];

/// Returns the detail lines of a finding (a diagnosed cluster condition): reasons and next step.
fn details(finding: &Finding) -> impl Iterator<Item = String> {
    let page = &finding.page;
    let next = match (&finding.command, &finding.place) {
        (Some(command), Some(location)) if command.ends_with(page.as_str()) => {
            Some(format!("next: {command} ({location})"))
        }
        (Some(command), Some(location)) => {
            Some(format!("next: {command} ({location}; quicraft manual {page})"))
        }
        _ if finding.severity == Severity::Good => None,
        _ => Some(format!("more: quicraft manual {page}")),
    };
    finding.reasons.iter().cloned().chain(next)
}

/// The status for a person: the cluster and its leader, the findings, and the nodes.
fn overview(
    facts: &ClusterState,
    evaluation: &Evaluation,
    context: Option<&str>,
    width: Option<u16>,
) -> String {
    let statuses = || facts.members.iter().filter_map(|node| Some((node, node.status()?)));
    let name = statuses().next().map_or("unknown", |(_, status)| &status.cluster);
    let context = context.map(|name| format!(" (context {name})")).unwrap_or_default();
    // A deposed leader keeps its role until it receives a message with a higher term.
    let term = statuses().map(|(_, status)| status.term).max();
    let leader = statuses().find(|(_, it)| it.role == RoleName::Leader && Some(it.term) == term);
    let leader = match leader {
        Some((node, _)) => format!("leader {}", node.member.name),
        None => "no leader reachable".to_owned(),
    };

    let findings = evaluation.findings.iter();
    let findings = findings.flat_map(|it| iter::once(it.text.clone()).chain(details(it)));
    let lines = iter::once(format!("Cluster {name}{context}, {leader}")).chain(findings);
    let lines = Vec::from_iter(lines.map(|line| wrap(&terminal_text(line.as_bytes()), width)));
    let rows = Vec::from_iter(facts.members.iter().map(|node| cells(facts, node)));
    format!("{}\n\n{}", lines.join("\n"), table(&COLUMNS, 3, &rows, width))
}

/// The status for a script: the nodes, and then the findings without the text of `omitted`.
fn piped_text(facts: &ClusterState, evaluation: &Evaluation, omitted: Option<&Finding>) -> String {
    let positions = PIPED_COLUMNS.map(|name| COLUMNS.iter().position(|column| column.0 == name));
    let row = |node| {
        let cells = cells(facts, node);
        Vec::from_iter(positions.iter().map_while(|at| cells.get((*at)?).cloned()))
    };
    let rows = Vec::from_iter(facts.members.iter().map(row));
    let mut lines = vec![table(&PIPED_COLUMNS.map(|name| (name, 0)), 2, &rows, None)];

    // Scripts treat any finding as a problem.
    for finding in evaluation.findings.iter().filter(|it| it.name != Name::Healthy.as_str()) {
        if omitted != Some(finding) {
            lines.push(terminal_text(finding.text.as_bytes()));
        }
        lines.extend(details(finding).map(|line| terminal_text(line.as_bytes())));
    }
    lines.join("\n")
}

/// A node's values for [`COLUMNS`]. An unreachable node has only the first three.
fn cells(facts: &ClusterState, node: &MemberView) -> Vec<String> {
    let name = terminal_text(node.member.name.as_bytes());
    let address = terminal_text(node.member.client_address.as_bytes());
    let Some(status) = node.status() else {
        let absence = if facts.replacement(node).is_some() { "replaced" } else { "unreachable" };
        return vec![name, absence.to_owned(), address];
    };
    let statistic = |text: String| if facts.is_withheld() { "-".to_owned() } else { text };
    vec![
        name,
        role_label(node.member.kind, status.role).to_owned(),
        address,
        statistic(status.keys.to_string()),
        statistic(human_bytes(status.store_bytes)),
        statistic(human_bytes(status.log_bytes)),
        facts.lag(node).map_or_else(|| "-".to_owned(), |lag| lag.to_string()),
        status.revision.to_string(),
        statistic(status.leases.to_string()),
        statistic(status.watches.to_string()),
        status.term.to_string(),
        status.commit_index.to_string(),
        status.applied_index.to_string(),
        status.snapshot_index.to_string(),
        status.level.to_string(),
    ]
}

/// Returns the status of all nodes as JSON.
pub(crate) async fn json(client: &Client) -> Json {
    let facts = health::collect(client).await;
    json_nodes(&facts, &evaluate(&facts))
}

fn json_nodes(facts: &ClusterState, evaluation: &Evaluation) -> Json {
    let nodes = facts.members.iter().map(|node| {
        let mut json = match &node.report {
            Ok(report) => json_status(facts, report),
            Err(silence) => json!({"error": silence.why}),
        };
        if node.report.is_ok() {
            json["lag"] = facts.lag(node).into();
        }
        if node.report.as_ref().is_ok_and(|report| report.is_withheld) {
            for field in ["keys", "store_bytes", "log_bytes", "leases", "watches", "state_hash"] {
                json[field] = Json::Null;
            }
        }
        json["id"] = node.member.id.into();
        json["name"] = node.member.name.as_str().into();
        json["client_address"] = node.member.client_address.as_str().into();
        json["kind"] = node.member.kind.name().into();
        json["reachable"] = node.report.is_ok().into();
        json
    });
    let is_known = !facts.is_withheld() || evaluation.writes != WriteAvailability::Succeed;
    json!({
        "takes_writes": evaluation.accepts_writes,
        // Null while writes are blocked, because the disk state is then unknown.
        "disks_have_room": evaluation.accepts_writes.then_some(evaluation.has_disk_space),
        "problem": evaluation.problem().map(|problem| &problem.text),
        "writes": is_known.then_some(evaluation.writes),
        "findings": evaluation.findings,
        "backup": evaluation.backup,
        "withheld": facts.is_withheld(),
        "nodes": nodes.collect::<Vec<_>>(),
    })
}

/// Converts a node's status to JSON, renaming and reformatting some fields for the documented
/// output.
fn json_status(facts: &ClusterState, report: &Report) -> Json {
    let status = &report.status;
    let mut json = json!(status);
    if let Some(fields) = json.as_object_mut() {
        fields.remove("node_id");
        fields.remove("is_disk_full");
    }
    json["disk_full"] = status.is_disk_full.into();
    let (version, commit) = text::split_version(&status.version);
    json["version"] = version.into();
    json["commit"] = commit.into();
    json["role"] = role(status.role).into();
    // A string, because most JSON parsers cannot represent every 64-bit integer.
    json["state_hash"] = format!("{:016x}", status.state_hash).into();
    let certificates = facts.certificates(report).into_iter().map(|certificate| {
        json!({
            "name": certificate.name,
            "valid_until": time_text(certificate.not_after_s.saturating_mul(1000)),
            "days_left": certificate.days_left,
        })
    });
    json["certificates"] = certificates.collect();
    json
}

/// The ROLE column of a node. A learner is shown as such instead of by its Raft role.
fn role_label(kind: MemberKind, name: RoleName) -> &'static str {
    match (kind, name) {
        (_, RoleName::Repairing) => role(name),
        (MemberKind::Learner, _) => kind.name(),
        (MemberKind::Voter | MemberKind::Leaving, name) => role(name),
    }
}

fn role(role: RoleName) -> &'static str {
    match role {
        RoleName::Follower => "follower",
        RoleName::PreCandidate => "pre-candidate",
        RoleName::Candidate => "candidate",
        RoleName::Leader => "leader",
        RoleName::Repairing => "repairing",
    }
}

#[cfg(test)]
mod tests;

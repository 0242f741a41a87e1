//! Collects the status of all members, for [`crate::health`] to evaluate.

use std::time::Duration;

use tokio::time::sleep;

use crate::cli::console::{Exit, Failure, Result};
use crate::client::{Client, Error, NodeReport, NodeStatus};
use crate::health::{ClusterState, Evaluation, MemberView, Name, Unreachable, evaluate};
use crate::proto::report::Report;

/// Fetches each member's status report, and does so once more after a delay if they disagree.
pub(crate) async fn collect(client: &Client) -> ClusterState {
    let facts = collect_once(client).await;
    if !facts.has_contradiction() {
        return facts;
    }
    sleep(RECHECK_DELAY).await;
    let mut facts = collect_once(client).await;
    facts.trust_members();
    facts
}

async fn collect_once(client: &Client) -> ClusterState {
    let mut probes = client.inspect_all().await;
    // The first node may have listed the members of a cluster that the client has left since.
    if probes.iter().map(|probe| &probe.status.member).ne(&client.members()) {
        probes = client.inspect_all().await;
    }
    let statuses = probes.iter().map(|probe| &probe.status);
    let foreign = statuses.filter(|it| matches!(it.status, Err(Error::OtherCluster { .. })));
    ClusterState {
        observer: None,
        foreign_members: foreign.map(|it| it.member.name.clone()).collect(),
        members: probes.into_iter().map(member_facts).collect(),
        non_members: client.inspect_non_members().await.into_iter().map(member_facts).collect(),
    }
}

fn member_facts(probe: NodeReport) -> MemberView {
    let NodeReport { status: NodeStatus { member, status }, facts, is_closed, is_withheld } = probe;
    let reported = facts.as_deref().map(serde_json::from_slice::<Report>);
    // A node whose disk hangs may report only its status.
    let reported = reported.and_then(Result::ok).unwrap_or_default();
    let report = status.map(|status| Report { status, is_withheld, ..reported });
    let report = report.map_err(|error| Unreachable { is_closed, why: error.to_string() });
    MemberView { member, report, round_trip: None }
}

/// Converts a health evaluation to a command result: exit code 3 if writes are blocked, and 4 for
/// any other problem.
pub(crate) fn check(evaluation: &Evaluation) -> Result {
    // There is no finding if the node that responded knows no members.
    let joining = || "the node is still joining, and does not know the members yet".to_owned();
    let problem = evaluation.problem().map_or_else(joining, |finding| finding.text.clone());
    match evaluation.code() {
        0 => Ok(()),
        code => Err(Failure::new(code, problem)),
    }
}

/// What a failed command does, which determines the advice.
#[derive(Clone, Copy)]
pub(crate) enum CommandKind {
    Read,
    ReadWithLocalFlag,
    Write,
}

/// Adds a cluster-wide diagnosis to a failure if the cause is that the cluster cannot accept
/// writes.
pub(crate) async fn explain(failure: Failure, client: &Client, kind: CommandKind) -> Failure {
    use Failure::{At, Partial, Rows};
    if failure.is_out_of_space() {
        return explain_no_space(failure, client).await;
    }
    let code = failure.exit();
    if !matches!(failure, Failure::Client(_) | Rows { .. } | At { .. } | Partial(_))
        || !matches!(code, Exit::UNAVAILABLE | Exit::UNKNOWN_OUTCOME | Exit::PARTIAL)
    {
        return failure;
    }
    let evaluation = evaluate(&collect(client).await);
    match evaluation.problem() {
        Some(problem) if !evaluation.accepts_writes => {
            let then = match (kind, code) {
                (CommandKind::Read, _) => "; reads are also blocked",
                (CommandKind::ReadWithLocalFlag, _) => {
                    "; reads are also blocked unless they use --local"
                }
                (CommandKind::Write, Exit::UNAVAILABLE) => "; nothing was changed",
                _ => "",
            };
            failure.with_diagnosis(&format!("{}{then} (see `quicraft status`)", problem.text))
        }
        _ => failure,
    }
}

/// Adds the member that is out of space to a failure. The rejection itself does not include it.
async fn explain_no_space(failure: Failure, client: &Client) -> Failure {
    let names = [Name::StoreFull, Name::DiskFull, Name::DiskNearlyFull].map(Name::as_str);
    let findings = evaluate(&collect(client).await).findings;
    match findings.iter().find(|finding| names.contains(&finding.name.as_str())) {
        Some(cause) => failure.with_diagnosis(&format!("{} (see `quicraft status`)", cause.text)),
        None => failure,
    }
}

/// Delay before members with conflicting reports are queried again, so they can notice a failure.
const RECHECK_DELAY: Duration = Duration::from_secs(1);

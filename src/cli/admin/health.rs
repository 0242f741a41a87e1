//! Collects the status of all members, for [`crate::health`] to evaluate.

use std::time::Duration;

use tokio::time::sleep;

use crate::cli::tools::{Failure, Result};
use crate::client::{Client, Look, NodeStatus};
use crate::health::{Evaluation, Facts, MemberView, Unreachable, evaluate};
use crate::proto::report::Report;

/// Queries all members. If their reports contradict each other, waits and queries them again.
pub(crate) async fn look(client: &Client) -> Facts {
    let facts = look_once(client).await;
    if !facts.has_contradiction() {
        return facts;
    }
    sleep(CONTRADICTION_LASTS).await;
    let mut facts = look_once(client).await;
    facts.trust_members();
    facts
}

async fn look_once(client: &Client) -> Facts {
    let looks = client.look_at_all().await;
    Facts { own: None, members: looks.into_iter().map(seen).collect() }
}

fn seen(look: Look) -> MemberView {
    let Look { status: NodeStatus { member, status }, facts, is_closed, .. } = look;
    let told = facts.as_deref().map(serde_json::from_slice::<Report>);
    // An older node version reports only its status.
    let told = told.and_then(Result::ok).unwrap_or_default();
    let report = status.map(|status| Report { status, ..told });
    let report = report.map_err(|error| Unreachable { is_closed, why: error.to_string() });
    MemberView { member, report, round_trip: None }
}

/// Converts a health evaluation to a command result: exit code 3 if writes are blocked, and 4 for
/// any other problem.
pub(crate) fn check(judgement: &Evaluation) -> Result {
    let problem = judgement.problem().map(|finding| finding.text.clone()).unwrap_or_default();
    match judgement.code() {
        0 => Ok(()),
        code => Err(Failure::new(code, problem)),
    }
}

/// Adds a cluster-wide diagnosis to a failure if the cause is that the cluster cannot accept
/// writes. `reads` says whether the failed command was read-only.
pub(crate) async fn explain(failure: Failure, client: &Client, reads: bool) -> Failure {
    use Failure::{At, Client as Asked, Partial, Rows};
    let code = failure.code();
    if !matches!(failure, Asked(_) | Rows { .. } | At { .. } | Partial(_))
        || !matches!(code, 3 | 5 | 7)
    {
        return failure;
    }
    let judgement = evaluate(&look(client).await);
    match judgement.problem() {
        Some(problem) if !judgement.takes_writes => {
            let then = match (reads, code) {
                (true, _) => "; reads are also blocked unless they use --local",
                (false, 3) => "; nothing was changed",
                _ => "",
            };
            failure.because(&format!("{}{then} (see `quicraft status`)", problem.text))
        }
        _ => failure,
    }
}

/// How long the other members need to notice that a member has failed.
const CONTRADICTION_LASTS: Duration = Duration::from_secs(1);

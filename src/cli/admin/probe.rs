//! `quicraft health`: checks whether the nodes at the given endpoints are ready to serve clients.
//!
//! The exit code reflects the worst node: 3 if any is unreachable, otherwise 4 if any is not ready.

use serde_json::{Map, Value as Json, json};

use crate::cli::console::{Failure, Output, Result, terminal_text};
use crate::client::{CheckResult, Client, EndpointHealth};
use crate::proto::report::Report;

/// Checks each node and prints one line for it. If `is_local` is set, a node without a quorum is
/// still considered ready.
pub(crate) async fn run(is_local: bool, client: &Client, output: &Output) -> Result {
    let nodes = client.health().await;
    let nodes: Vec<_> = nodes.iter().map(|node| (node, problem(node, is_local))).collect();
    for (node, problem) in &nodes {
        let problem = problem.as_deref();
        let report = if output.is_json() && node.checks.is_ok() {
            client.facts(&node.address).await.ok()
        } else {
            None
        };
        // If the only node checked is not ready, skip its line: the final error says the same.
        if problem.is_none() || output.is_json() || nodes.len() > 1 {
            output.line(|| line(node, problem), || as_json(node, problem, report.as_deref()))?;
        }
    }
    let bad = nodes.iter().filter(|(_, problem)| problem.is_some());
    let Some((node, problem)) = bad.max_by_key(|(node, _)| node.checks.is_err()) else {
        return Ok(());
    };
    let text = line(node, problem.as_deref());
    Err(if node.checks.is_err() { Failure::unavailable(text) } else { Failure::refused(text) })
}

/// Returns why a node is unreachable or not ready, or `None` if it is ready.
fn problem(node: &EndpointHealth, is_local: bool) -> Option<String> {
    let checks = match &node.checks {
        Ok(checks) => checks,
        Err(error) => return Some(error.to_string()),
    };
    let is_relevant = |it: &&CheckResult| !(is_local && it.check == QUORUM_CHECK);
    let problems = checks.iter().filter(is_relevant).filter_map(|it| it.problem.as_deref());
    let problems = problems.collect::<Vec<_>>().join(", ");
    (!problems.is_empty()).then_some(problems)
}

fn line(node: &EndpointHealth, problem: Option<&str>) -> String {
    let address = &node.address;
    let text = match problem {
        None => format!("{address} is ready"),
        Some(why) if node.checks.is_err() => {
            let why = why.strip_prefix(&format!("{address}: ")).unwrap_or(why);
            format!("{address} is unreachable: {why}")
        }
        Some(why) => format!("{address} is not ready: {why}"),
    };
    terminal_text(text.as_bytes())
}

/// Formats a node's readiness as JSON. `report` is its serialized health report, if it sent one.
fn as_json(node: &EndpointHealth, problem: Option<&str>, report: Option<&[u8]>) -> Json {
    let report = report.and_then(|report| serde_json::from_slice::<Report>(report).ok());
    let checks = node.checks.iter().flatten();
    let checks: Map<_, _> =
        checks.map(|it| (it.check.clone(), json!(it.problem.as_deref().unwrap_or("ok")))).collect();
    json!({
        "endpoint": node.address,
        "ready": problem.is_none(),
        "problem": problem,
        "checks": checks,
        // Null if the node has sent no report.
        "findings": report.map(|report| report.findings),
    })
}

/// The readiness check that requires a quorum, which `--local` ignores.
const QUORUM_CHECK: &str = "linearizable_read";

#[cfg(test)]
mod tests {
    use super::*;
    use crate::client::Error;

    #[test]
    fn a_node_without_a_quorum_passes_the_local_check() {
        let finding = |check: &str, problem: Option<&str>| CheckResult {
            check: check.to_owned(),
            problem: problem.map(str::to_owned),
        };
        let node = |checks| EndpointHealth { address: "n1:7001".to_owned(), checks };
        let alone = node(Ok(vec![
            finding("started", None),
            finding("linearizable_read", Some("no majority")),
        ]));
        assert_eq!(problem(&alone, true), None);
        let describe = |node| line(node, problem(node, false).as_deref());
        assert_eq!(describe(&alone), "n1:7001 is not ready: no majority");
        let tried = vec![("n1:7001".to_owned(), "nothing is listening".to_owned())];
        let silent = node(Err(Error::Unreachable { tried }));
        assert_eq!(describe(&silent), "n1:7001 is unreachable: nothing is listening");
        let gone = node(Err(Error::Closed));
        let expected = json!({
            "endpoint": "n1:7001",
            "ready": false,
            "problem": Error::Closed.to_string(),
            "checks": {},
            "findings": null,
        });
        assert_eq!(as_json(&gone, problem(&gone, true).as_deref(), None), expected);
        assert_eq!(as_json(&alone, None, None)["problem"], Json::Null);
    }
}

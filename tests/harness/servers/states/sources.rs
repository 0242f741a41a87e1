//! Queries each source of health information: the CLI, status page, `/readyz`, metrics and logs.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{BufRead, BufReader};
use std::net::SocketAddr;
use std::process::Output;

use serde::Deserialize;
use serde_json::Value as Json;

use super::deployment::Deployment;
use crate::programs::ChildGuard;
use crate::web::{get, send_head};

/// A health finding, as it appears in JSON output.
#[derive(Clone, Debug, Default, Deserialize)]
pub struct Finding {
    pub name: String,
    pub severity: String,
    pub text: String,
    pub command: Option<String>,
    pub place: Option<String>,
    #[serde(default)]
    pub reasons: Vec<String>,
}

/// The health report of one source. Some sources omit some of the information.
#[derive(Debug, Default)]
pub struct Report {
    /// The predicted outcome of a write, if the source reports one.
    pub writes: Option<String>,
    pub findings: Vec<Finding>,
}

impl Report {
    fn from_json(json: &Json) -> Report {
        let findings = serde_json::from_value(json["findings"].clone()).unwrap_or_default();
        Report { writes: json["writes"].as_str().map(str::to_owned), findings }
    }

    /// Formats each finding as `name: text`, in order.
    pub fn lines(&self) -> Vec<String> {
        self.findings.iter().map(|it| format!("{}: {}", it.name, it.text)).collect()
    }
}

/// Runs `quicraft status -o json` against the given endpoints.
pub fn status(deployment: &Deployment, endpoints: &str) -> (Report, Json) {
    let line = format!("quicraft status -o json --endpoints {endpoints}");
    let json = parse(&deployment.exec(&deployment.cluster.path(""), &line));
    (Report::from_json(&json), json)
}

/// Fetches the report behind a node's status page, with a new UI token in case the node restarted.
pub fn status_page(deployment: &Deployment, i: usize) -> Report {
    let line = format!("quicraft ui -o json --endpoints {}", deployment.cluster.endpoint(i));
    // Through the etcd port, the command itself serves the page.
    let mut ui = ChildGuard::start(&mut deployment.command(&deployment.cluster.path(""), &line));
    let printed = BufReader::new(ui.0.stdout.as_mut().unwrap()).lines().next();
    let Some(Ok(printed)) = printed else { return Report::default() };
    let login: Json = printed.parse().unwrap();
    let url = login["url"].as_str().unwrap();
    let address: SocketAddr = url.strip_prefix("http://").unwrap().parse().unwrap();
    let token = login["token"].as_str().unwrap_or_default();
    let request = format!(
        "GET /api/v1/status HTTP/1.0\r\nhost: {address}\r\nauthorization: Bearer {token}\r\n"
    );
    let response = send_head(address, &request).map(|response| response.body).unwrap_or_default();
    Report::from_json(&serde_json::from_str(&response).unwrap_or_default())
}

/// Runs `quicraft health` against node `i`.
pub fn health(deployment: &Deployment, i: usize) -> Report {
    let line = format!("quicraft health -o json --endpoints {}", deployment.cluster.endpoint(i));
    Report::from_json(&parse(&deployment.exec(&deployment.cluster.path(""), &line)))
}

/// Whether `/readyz` succeeds. The learner check is excluded, because a learner is never ready.
pub fn is_ready(address: SocketAddr) -> bool {
    get(address, "/readyz?exclude=non_learner").is_some_and(|response| response.code == 200)
}

/// Returns the names of the findings that are active in a node's metrics.
pub fn metrics(address: SocketAddr) -> BTreeSet<String> {
    let text = get(address, "/metrics/quicraft").map(|response| response.body).unwrap_or_default();
    let name = |line: &str| {
        let rest = line.strip_prefix("quicraft_finding{name=\"")?;
        Some(rest.strip_suffix("\"} 1")?.to_owned())
    };
    text.lines().filter_map(name).collect()
}

/// Returns the names of the findings that a process has logged as raised but not as resolved.
/// Findings about different members may share a name.
pub fn logs(text: &str) -> BTreeSet<String> {
    let mut open = BTreeMap::new();
    for line in text.lines() {
        // With etcd's flags, the lines are JSON.
        let field = line.split_once("finding=").or(line.split_once(r#""finding":""#));
        let is_warning = line.contains(" WARN ") || line.contains(r#""level":"warn""#);
        let Some((_, rest)) = field else { continue };
        let name = rest.split([' ', '"']).next().unwrap_or_default();
        *open.entry(name).or_insert(0) += if is_warning { 1 } else { -1 };
    }
    // A voter that went down before the quorum was lost is not logged as resolved.
    if open.get("majority_down").is_some_and(|&count| count > 0) {
        open.remove("voter_down");
    }
    open.into_iter().filter(|(_, count)| *count > 0).map(|(name, _)| name.to_owned()).collect()
}

/// Whether any finding has the severity `bad` or `warning`.
pub fn is_broken(findings: &[Finding]) -> bool {
    findings.iter().any(|finding| ["bad", "warning"].contains(&&*finding.severity))
}

fn parse(output: &Output) -> Json {
    serde_json::from_slice(&output.stdout).unwrap_or_default()
}

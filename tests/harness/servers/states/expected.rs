//! Compares the reports of all health sources with the expected state.

use std::collections::BTreeSet;
use std::thread;
use std::time::{Duration, Instant};

use super::deployment::Deployment;
use super::sources::{self, Finding, Report};
use crate::documents::without_numbers;

/// The expected health of a cluster in one state.
#[derive(Clone, Copy)]
pub struct State<'a> {
    pub name: &'a str,
    /// The expected outcome of a real put: `succeed`, `refused` or `wait`.
    pub put: &'a str,
    /// The expected findings, as `name: text`. `…` matches any text, and a leading `?` marks a
    /// finding that is optional because it depends on timing.
    pub findings: &'a [&'a str],
    /// Overrides for nodes with a partial view: the node index, write outcome and findings.
    pub overrides: &'a [(usize, &'a str, &'a [&'a str])],
}

/// A healthy three-node cluster.
pub const HEALTHY: State = State {
    name: "healthy",
    put: "succeed",
    findings: &["healthy: Healthy: 3 of 3 nodes up, leader n1. Tolerates 1 failure"],
    overrides: &[],
};
pub const NO_TOLERANCE: &str =
    "no_reserve: no fault tolerance: one more voter failure blocks writes";

impl Deployment {
    /// Waits until all sources consistently report `state`, then tries a put. Returns the findings
    /// of `quicraft status`.
    pub async fn expect_state(&mut self, state: State<'_>) -> Vec<Finding> {
        let all: Vec<usize> = (0..self.cluster.len()).collect();
        self.expect_state_via(&all, state).await
    }

    /// Like `expect_state`, but the client is given only the addresses of the `known` nodes.
    pub async fn expect_state_via(&mut self, known: &[usize], state: State<'_>) -> Vec<Finding> {
        let known: Vec<String> = known.iter().map(|i| self.cluster.endpoint(*i)).collect();
        let endpoints = known.join(",");
        let start = Instant::now();
        let mut agreed = None;
        let (mut rounds, mut failed_rounds) = (0, 0);
        let findings = loop {
            let reachable = self.reachable();
            let (findings, mismatches) = self.compare(&endpoints, &reachable, &state);
            if mismatches.is_empty() {
                rounds += 1;
                let since = *agreed.get_or_insert_with(Instant::now);
                if rounds >= ROUNDS && since.elapsed() >= STABLE {
                    break findings;
                }
            } else {
                (agreed, rounds) = (None, 0);
                failed_rounds += 1;
                self.restore_leader(&state, &findings).await;
                if start.elapsed() > AGREEMENT_TIMEOUT && failed_rounds >= FAILED_ROUNDS_MIN {
                    self.record_mismatch(&state, &mismatches.join("\n  "));
                    break findings;
                }
            }
            tokio::time::sleep(POLL).await;
        };
        let settled = start.elapsed();
        for finding in &findings {
            self.check_suggestion(finding);
        }
        if let Err(mismatches) = self.try_put(&endpoints, state.put) {
            self.record_mismatch(&state, &mismatches);
        }
        println!("{:50} {:5.1} s", state.name, settled.as_secs_f64());
        findings
    }

    /// Moves leadership back to the expected node, because a busy machine can cause an election.
    async fn restore_leader(&mut self, state: &State<'_>, findings: &[Finding]) {
        fn leader_in(text: &str) -> Option<&str> {
            text.split_once(", leader ")?.1.split('.').next()
        }
        if let Some(expected) = state.findings.iter().find_map(|it| leader_in(it))
            && findings.iter().filter_map(|it| leader_in(&it.text)).any(|it| it != expected)
        {
            self.count_repair(format!("{}: {expected} is not the leader", state.name));
            self.make_leader(expected).await;
        }
    }

    fn record_mismatch(&mut self, state: &State<'_>, mismatch: &str) {
        println!("{}: MISMATCH\n  {mismatch}", state.name);
        self.mismatches.push(format!("{}:\n  {mismatch}", state.name));
    }

    /// Queries all sources once. Returns the findings of `quicraft status`, and all mismatches.
    fn compare(
        &self,
        endpoints: &str,
        reachable: &[usize],
        state: &State<'_>,
    ) -> (Vec<Finding>, Vec<String>) {
        thread::scope(|scope| {
            let client = scope.spawn(|| self.compare_client(endpoints, state));
            let nodes: Vec<_> = reachable
                .iter()
                .map(|&i| scope.spawn(move || self.compare_node(i, state)))
                .collect();
            let (findings, mut mismatches) = client.join().unwrap();
            let mut logged = BTreeSet::new();
            for node in nodes {
                let (log, node_mismatches) = node.join().unwrap();
                logged.extend(log);
                mismatches.extend(node_mismatches);
            }
            let all: Vec<&str> =
                reachable.iter().flat_map(|&i| state.seen_by(i).1).copied().collect();
            mismatches
                .extend(diff_names("the logs", &logged, &all, |name| !is_informational(name)));
            (findings, mismatches)
        })
    }

    /// Checks `quicraft status` as JSON, on a terminal, and with `--check`.
    fn compare_client(&self, endpoints: &str, state: &State<'_>) -> (Vec<Finding>, Vec<String>) {
        let mut mismatches = Vec::new();
        let (report, json) = sources::status(self, endpoints);
        mismatches.extend(diff_report("quicraft status", &report, state.put, state.findings));
        let dir = self.cluster.path("");
        let shown = self.exec_on_terminal(&format!("quicraft status --endpoints {endpoints}"));
        let is_shown = |finding: &&Finding| match &*finding.name {
            // The lag grows between two commands, because the status pages' tokens are audited.
            "behind" | "catching_up" => {
                without_numbers(&shown).contains(&without_numbers(&finding.text))
            }
            name => DEPENDS_ON_MACHINE.contains(&name) || shown.contains(&finding.text),
        };
        for finding in report.findings.iter().filter(|finding| !is_shown(finding)) {
            mismatches
                .push(format!("quicraft status on a terminal omits {:?}: {shown}", finding.text));
        }
        let is_broken = sources::is_broken(&report.findings) || json["problem"].is_string();
        let code = match (&json["takes_writes"], is_broken) {
            (takes_writes, _) if takes_writes != true => 3,
            (_, true) => 4,
            (_, false) => 0,
        };
        // Only an unavailable cluster is expected to exhaust the timeout.
        let timeout = if code == 3 { "1s" } else { "5s" };
        let line = format!("quicraft status --check --timeout {timeout} --endpoints {endpoints}");
        let check = self.exec(&dir, &line);
        if check.status.code() != Some(code) {
            let error = String::from_utf8_lossy(&check.stderr).into_owned();
            mismatches.push(format!(
                "status --check exited with {:?}, expected {code}: {error}",
                check.status.code()
            ));
        }
        (report.findings, mismatches)
    }

    /// Checks one node's sources. Returns the unresolved findings in its logs, and all mismatches.
    fn compare_node(&self, i: usize, state: &State<'_>) -> (BTreeSet<String>, Vec<String>) {
        let (writes, findings) = state.seen_by(i);
        let node = format!("n{}", i + 1);
        let mut mismatches = Vec::new();
        let page = sources::status_page(self, i);
        mismatches.extend(diff_report(
            &format!("the status page of {node}"),
            &page,
            writes,
            findings,
        ));
        let health = sources::health(self, i);
        mismatches.extend(diff_report(
            &format!("quicraft health of {node}"),
            &health,
            writes,
            findings,
        ));
        let is_ready = sources::is_ready(self.http[i]);
        let expected = expected_readiness(findings);
        if expected.is_some_and(|expected| expected != is_ready) {
            mismatches.push(format!("/readyz of {node} reports ready={is_ready}"));
        }
        let names = sources::metrics(self.http[i]);
        mismatches
            .extend(diff_names(&format!("the metrics of {node}"), &names, findings, |_| true));
        (sources::logs(&self.cluster.log(i)[self.log_offsets[i]..]), mismatches)
    }

    /// Sends a real put and checks its outcome.
    fn try_put(&self, endpoints: &str, expected: &str) -> Result<(), String> {
        // A successful put may be slow on a busy machine.
        let limit = if expected == "wait" { "2s" } else { "20s" };
        let line = format!("quicraft put probe 1 --timeout {limit} --endpoints {endpoints}");
        let put = self.exec(&self.cluster.path(""), &line);
        let outcome = match put.status.code() {
            Some(0) => "succeed",
            Some(3 | 5) => "wait",
            _ => "refused",
        };
        let error = String::from_utf8_lossy(&put.stderr).into_owned();
        self.check_advice(&error);
        if outcome == expected {
            Ok(())
        } else {
            Err(format!("put outcome: {outcome}, expected {expected}: {error}"))
        }
    }

    /// Fails the test if any state had a mismatch.
    pub fn finish(self) {
        for i in 0..self.cluster.len() {
            self.cluster.log(i).lines().for_each(|line| self.check_advice(line));
        }
        assert!(self.mismatches.is_empty(), "{}", self.mismatches.join("\n"));
    }
}

impl State<'_> {
    /// The write outcome and the findings that node `i` is expected to report.
    fn seen_by(&self, i: usize) -> (&str, &[&str]) {
        let own = self.overrides.iter().find(|(node, ..)| *node == i);
        own.map_or((self.put, self.findings), |(_, writes, findings)| (writes, findings))
    }
}

/// Describes the mismatch between a source's report and the expected one, if there is any.
fn diff_report(source: &str, report: &Report, writes: &str, findings: &[&str]) -> Option<String> {
    let lines = report.lines();
    let is_same = all_expected(&lines, findings, matches_pattern)
        && report.writes.as_deref().is_none_or(|it| it == writes);
    (!is_same).then(|| {
        let writes = report.writes.as_deref().unwrap_or("");
        format!("{source}: {writes} {lines:#?}")
    })
}

/// Like `diff_report`, for a source that reports only the finding names accepted by `is_reported`.
fn diff_names(
    source: &str,
    names: &BTreeSet<String>,
    findings: &[&str],
    is_reported: fn(&str) -> bool,
) -> Option<String> {
    let name = |line: &str| line.split(':').next().unwrap_or_default().to_owned();
    let expected: Vec<String> = findings.iter().map(|line| name(line)).collect();
    let expected: Vec<&str> =
        expected.iter().map(|name| &**name).filter(|name| is_reported(name)).collect();
    let names: Vec<String> = names.iter().cloned().collect();
    let is_same = all_expected(&names, &expected, |name, expected| name == expected);
    (!is_same).then(|| format!("{source}: {names:?}, expected {expected:?}"))
}

/// Whether every required finding is present and no unexpected finding is.
fn all_expected(actual: &[String], expected: &[&str], matches: fn(&str, &str) -> bool) -> bool {
    let is_present = |expected: &&str| {
        expected.starts_with('?') || actual.iter().any(|actual| matches(actual, expected))
    };
    let is_expected = |actual: &String| {
        DEPENDS_ON_MACHINE.iter().any(|name| actual.starts_with(name))
            || expected.iter().any(|expected| matches(actual, expected.trim_start_matches('?')))
    };
    expected.iter().all(is_present) && actual.iter().all(is_expected)
}

/// Whether a line matches the expected pattern, in which `…` matches any text.
pub fn matches_pattern(line: &str, expected: &str) -> bool {
    match expected.split_once('…') {
        None => line == expected,
        Some((prefix, suffix)) => {
            let rest = line.strip_prefix(prefix);
            rest.is_some_and(|rest| {
                (0..=rest.len())
                    .any(|at| rest.is_char_boundary(at) && matches_pattern(&rest[at..], suffix))
            })
        }
    }
}

/// Whether a node with these findings should be ready; `None` if that depends on how far it lags.
fn expected_readiness(findings: &[&str]) -> Option<bool> {
    let has = |names: &[&str]| {
        findings.iter().any(|line| names.iter().any(|name| line.starts_with(name)))
    };
    match has(&["majority_down", "no_leader", "cut_off"]) {
        true => Some(false),
        false if has(&["behind", "catching_up", "disk_full"]) => None,
        false => Some(true),
    }
}

/// Whether a finding is informational: it needs no action and is not logged.
fn is_informational(name: &str) -> bool {
    ["healthy", "catching_up", "turned_away"].contains(&name.trim_start_matches('?'))
}

/// Findings that the load or the file systems of the machine may add to any state.
const DEPENDS_ON_MACHINE: [&str; 4] = ["slow_disk", "slow_cpu", "slow_network", "volatile_data"];
/// The time within which all sources must report a state, even on a busy machine.
const AGREEMENT_TIMEOUT: Duration = Duration::from_secs(40);
/// On a busy machine a round takes many seconds, so the timeout alone would allow too few rounds.
const FAILED_ROUNDS_MIN: usize = 15;
/// How long the reports must then stay unchanged. A flapping finding changes every 1 to 2 s.
const STABLE: Duration = Duration::from_millis(2500);
const ROUNDS: usize = 3;
const POLL: Duration = Duration::from_millis(200);

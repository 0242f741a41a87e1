//! Compares the reports of all health sources with the expected state.

use std::collections::BTreeSet;
use std::thread;
use std::time::{Duration, Instant};

use crate::places::{self, Finding, Said};
use crate::site::Site;
use crate::typed::starts;

/// The expected health of a cluster in one state.
#[derive(Clone, Copy)]
pub(crate) struct State<'a> {
    pub(crate) name: &'a str,
    /// The expected outcome of a real put: `succeed`, `refused` or `wait`.
    pub(crate) put: &'a str,
    /// The expected findings, as `name: text`. `…` matches any text, and a leading `?` marks a
    /// finding that is optional because it depends on timing.
    pub(crate) findings: &'a [&'a str],
    /// Overrides for nodes with a partial view: the node index, write outcome and findings.
    pub(crate) except: &'a [(usize, &'a str, &'a [&'a str])],
}

/// A healthy three-node cluster.
pub(crate) const WELL: State = State {
    name: "healthy",
    put: "succeed",
    findings: &["healthy: All 3 nodes answer, and n1 leads. Writes go on if one fails"],
    except: &[],
};
pub(crate) const NO_RESERVE: &str = "no_reserve: writes stop if one more voter fails";

impl Site {
    /// Waits until all sources consistently report `state`, then tries a put. Returns the findings
    /// of `quicraft status`.
    pub(crate) async fn is(&mut self, state: State<'_>) -> Vec<Finding> {
        let all: Vec<usize> = (0..self.cluster.len()).collect();
        self.is_for(&all, state).await
    }

    /// Like `expect_state`, but the client is given only the addresses of the `known` nodes.
    pub(crate) async fn is_for(&mut self, known: &[usize], state: State<'_>) -> Vec<Finding> {
        let known: Vec<String> = known.iter().map(|i| self.cluster.endpoint(*i)).collect();
        let endpoints = known.join(",");
        let begin = Instant::now();
        let (mut agreed, mut rounds) = (None, 0);
        let findings = loop {
            let answering = self.answering();
            let (findings, wrong) = self.compare(&endpoints, &answering, &state);
            if wrong.is_empty() {
                rounds += 1;
                let since = *agreed.get_or_insert_with(Instant::now);
                if rounds >= ROUNDS && since.elapsed() >= STABLE {
                    break findings;
                }
            } else {
                (agreed, rounds) = (None, 0);
                if begin.elapsed() > PATIENCE {
                    self.note(&state, &wrong.join("\n  "));
                    break findings;
                }
            }
            tokio::time::sleep(POLL).await;
        };
        let settled = begin.elapsed();
        for finding in &findings {
            if finding.command.as_deref().is_some_and(|command| !starts(command)) {
                self.type_next(finding);
            }
        }
        if let Err(wrong) = self.try_put(&endpoints, state.put) {
            self.note(&state, &wrong);
        }
        println!("{:50} {:5.1} s", state.name, settled.as_secs_f64());
        findings
    }

    fn note(&mut self, state: &State<'_>, wrong: &str) {
        println!("{}: MISMATCH\n  {wrong}", state.name);
        self.wrong.push(format!("{}:\n  {wrong}", state.name));
    }

    /// Queries all sources once. Returns the findings of `quicraft status`, and all mismatches.
    fn compare(
        &self,
        endpoints: &str,
        answering: &[usize],
        state: &State<'_>,
    ) -> (Vec<Finding>, Vec<String>) {
        thread::scope(|scope| {
            let client = scope.spawn(|| self.compare_client(endpoints, state));
            let nodes: Vec<_> = answering
                .iter()
                .map(|&i| scope.spawn(move || self.compare_node(i, state)))
                .collect();
            let (findings, mut wrong) = client.join().unwrap();
            let mut logged = BTreeSet::new();
            for node in nodes {
                let (log, differs) = node.join().unwrap();
                logged.extend(log);
                wrong.extend(differs);
            }
            let all: Vec<&str> =
                answering.iter().flat_map(|&i| state.seen_by(i).1).copied().collect();
            wrong.extend(differ_names("the logs", &logged, &all, |name| !is_good(name)));
            (findings, wrong)
        })
    }

    /// Checks `quicraft status` as JSON, on a terminal, and with `--check`.
    fn compare_client(&self, endpoints: &str, state: &State<'_>) -> (Vec<Finding>, Vec<String>) {
        let mut wrong = Vec::new();
        let (said, json) = places::status(self, endpoints);
        wrong.extend(differs("quicraft status", &said, state.put, state.findings));
        let dir = self.cluster.path("");
        let shown = self.show_at_terminal(&format!("quicraft status --endpoints {endpoints}"));
        for finding in said.findings.iter().filter(|finding| !shown.contains(&finding.text)) {
            wrong.push(format!("quicraft status on a terminal omits {:?}: {shown}", finding.text));
        }
        let check = self.type_in(
            &dir,
            &format!("quicraft status --check --timeout 1s --endpoints {endpoints}"),
        );
        let code = match (&json["takes_writes"], places::is_broken(&said.findings)) {
            (takes_writes, _) if takes_writes != true => 3,
            (_, true) => 4,
            (_, false) => 0,
        };
        if check.status.code() != Some(code) {
            let error = String::from_utf8_lossy(&check.stderr).into_owned();
            wrong.push(format!(
                "status --check exited with {:?}, expected {code}: {error}",
                check.status.code()
            ));
        }
        (said.findings, wrong)
    }

    /// Checks one node's sources. Returns the unresolved findings in its logs, and all mismatches.
    fn compare_node(&self, i: usize, state: &State<'_>) -> (BTreeSet<String>, Vec<String>) {
        let (writes, findings) = state.seen_by(i);
        let node = format!("n{}", i + 1);
        let mut wrong = Vec::new();
        let page = places::page(self, i);
        wrong.extend(differs(&format!("the status page of {node}"), &page, writes, findings));
        let health = places::health(self, i);
        wrong.extend(differs(&format!("quicraft health of {node}"), &health, writes, findings));
        let (is_ready, due) = (places::is_ready(self.web[i]), may_be_ready(findings));
        if due.is_some_and(|due| due != is_ready) {
            wrong.push(format!("/readyz of {node} reports ready={is_ready}"));
        }
        let names = places::metrics(self.web[i]);
        wrong.extend(differ_names(&format!("the metrics of {node}"), &names, findings, |_| true));
        (places::log(&self.cluster.log(i)[self.log_begins[i]..]), wrong)
    }

    /// Sends a real put and checks its outcome.
    fn try_put(&self, endpoints: &str, expected: &str) -> Result<(), String> {
        // A successful put may be slow on a busy machine.
        let limit = if expected == "wait" { "2s" } else { "20s" };
        let line = format!("quicraft put probe 1 --timeout {limit} --endpoints {endpoints}");
        let put = self.type_in(&self.cluster.path(""), &line);
        let became = match put.status.code() {
            Some(0) => "succeed",
            Some(3 | 5) => "wait",
            _ => "refused",
        };
        let error = String::from_utf8_lossy(&put.stderr).into_owned();
        if became == expected {
            Ok(())
        } else {
            Err(format!("put outcome: {became}, expected {expected}: {error}"))
        }
    }

    /// Fails the test if any state had a mismatch.
    pub(crate) fn end(self) {
        assert!(self.wrong.is_empty(), "{}", self.wrong.join("\n"));
    }
}

impl State<'_> {
    /// The write outcome and the findings that node `i` is expected to report.
    fn seen_by(&self, i: usize) -> (&str, &[&str]) {
        let own = self.except.iter().find(|(node, ..)| *node == i);
        own.map_or((self.put, self.findings), |(_, writes, findings)| (writes, findings))
    }
}

/// Describes the mismatch between a source's report and the expected one, if there is any.
fn differs(place: &str, said: &Said, writes: &str, findings: &[&str]) -> Option<String> {
    let lines = said.lines();
    let is_same = all_expected(&lines, findings, fits)
        && said.writes.as_deref().is_none_or(|it| it == writes);
    (!is_same).then(|| {
        let writes = said.writes.as_deref().unwrap_or("");
        format!("{place}: {writes} {lines:#?}")
    })
}

/// Like `diff_report`, for a source that reports only the finding names accepted by `is_reported`.
fn differ_names(
    place: &str,
    names: &BTreeSet<String>,
    findings: &[&str],
    tells: fn(&str) -> bool,
) -> Option<String> {
    let name = |line: &str| line.split(':').next().unwrap_or_default().to_owned();
    let due: Vec<String> = findings.iter().map(|line| name(line)).collect();
    let due: Vec<&str> = due.iter().map(|name| &**name).filter(|name| tells(name)).collect();
    let names: Vec<String> = names.iter().cloned().collect();
    let is_same = all_expected(&names, &due, |name, due| name == due);
    (!is_same).then(|| format!("{place}: {names:?}, expected {due:?}"))
}

/// Whether every required finding is present and no unexpected finding is.
fn all_expected(found: &[String], expected: &[&str], fits: fn(&str, &str) -> bool) -> bool {
    let is_there = |expected: &&str| {
        expected.starts_with('?') || found.iter().any(|found| fits(found, expected))
    };
    let is_expected = |found: &String| {
        expected.iter().any(|expected| fits(found, expected.trim_start_matches('?')))
    };
    expected.iter().all(is_there) && found.iter().all(is_expected)
}

/// Whether a line matches the expected pattern, in which `…` matches any text.
fn fits(line: &str, expected: &str) -> bool {
    match expected.split_once('…') {
        None => line == expected,
        Some((begin, end)) => {
            let rest = line.strip_prefix(begin);
            rest.is_some_and(|rest| {
                (0..=rest.len()).any(|at| rest.is_char_boundary(at) && fits(&rest[at..], end))
            })
        }
    }
}

/// Whether a node with these findings should be ready; `None` if that depends on how far it lags.
fn may_be_ready(findings: &[&str]) -> Option<bool> {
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
fn is_good(name: &str) -> bool {
    ["healthy", "catching_up", "turned_away"].contains(&name.trim_start_matches('?'))
}

/// The time within which all sources must report a state, even on a busy machine.
const PATIENCE: Duration = Duration::from_secs(40);
/// How long the reports must then stay unchanged. A flapping finding changes every 1 to 2 s.
const STABLE: Duration = Duration::from_millis(2500);
const ROUNDS: usize = 3;
const POLL: Duration = Duration::from_millis(200);

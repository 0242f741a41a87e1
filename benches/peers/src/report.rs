//! Reports the results: a table of medians over all rounds, and a CSV file with every round.

use std::collections::BTreeMap;
use std::fmt::Write as _;

use crate::footprint::Footprint;
use crate::load::{RunResult, Scenario};
use crate::peer::Peer;

/// The results of all runs.
#[derive(Default)]
pub struct Results {
    runs: BTreeMap<Scenario, BTreeMap<Peer, Vec<RunResult>>>,
    pub footprint: BTreeMap<Peer, Footprint>,
}

impl Results {
    pub fn add(&mut self, scenario: Scenario, peer: Peer, measured: RunResult) {
        self.runs.entry(scenario).or_default().entry(peer).or_default().push(measured);
    }

    /// Formats a Markdown table with one row per scenario and one column per system.
    pub fn table(&self, peers: &[Peer]) -> String {
        let mut text = String::new();
        let mut line = |first: &str, cell: &dyn Fn(Peer) -> Option<String>| {
            let cells = peers.iter().map(|&peer| cell(peer).unwrap_or_else(|| "-".to_owned()));
            let _ = writeln!(text, "| {first} | {} |", cells.collect::<Vec<_>>().join(" | "));
        };
        line("workload", &|peer| Some(peer.name().to_owned()));
        line("---", &|_| Some("---".to_owned()));
        for (scenario, runs) in &self.runs {
            line(&scenario_name(scenario), &|peer| {
                let of = median(runs.get(&peer)?);
                let errors =
                    if of.errors > 0 { format!(", {} errors", of.errors) } else { String::new() };
                let rate = thousands(of.operations_per_second);
                let RunResult { p99_ms, busy_us, servers_us, .. } = of;
                Some(format!("{rate}/s, {p99_ms:.1} ms, {busy_us:.1} us ({servers_us:.1}){errors}"))
            });
        }
        if let Some(Footprint { keys, .. }) = self.footprint.values().next() {
            let keys = thousands(*keys as f64);
            let footprint = |peer| self.footprint.get(&peer);
            line(&format!("restart with {keys} keys"), &|peer| {
                Some(format!("{:.2} s", footprint(peer)?.restart))
            });
            line(&format!("memory with {keys} keys"), &|peer| {
                Some(format!("{:.0} MB", footprint(peer)?.resident_mb))
            });
            line("idle CPU per node", &|peer| {
                Some(format!("{:.2} % of a core", footprint(peer)?.idle_percent))
            });
        }
        text
    }

    /// Formats every run as one CSV row.
    pub fn csv(&self) -> String {
        let mut text = String::from(
            "work,clients,connections,peer,round,operations_per_second,p50_ms,p99_ms,busy_us,\
             servers_us,idle_percent,steal_percent,errors\n",
        );
        for (scenario, peers) in &self.runs {
            for (peer, runs) in peers {
                for (round, m) in runs.iter().enumerate() {
                    let _ = writeln!(
                        text,
                        "{},{},{},{},{},{:.1},{:.3},{:.3},{:.2},{:.2},{:.1},{:.1},{}",
                        scenario.workload.name(),
                        scenario.clients,
                        scenario.connections,
                        peer.name(),
                        round + 1,
                        m.operations_per_second,
                        m.p50_ms,
                        m.p99_ms,
                        m.busy_us,
                        m.servers_us,
                        m.idle_percent,
                        m.steal_percent,
                        m.errors
                    );
                }
            }
        }
        text
    }
}

fn scenario_name(scenario: &Scenario) -> String {
    format!("{} {}/{}", scenario.workload.name(), scenario.clients, scenario.connections)
}

/// Formats a number with thousands separators.
fn thousands(number: f64) -> String {
    let digits = format!("{number:.0}");
    let mut text = String::new();
    for (index, digit) in digits.chars().enumerate() {
        if index > 0 && (digits.len() - index) % 3 == 0 {
            text.push(',');
        }
        text.push(digit);
    }
    text
}

/// Returns the median of each field, computed independently, and the sum of the errors.
fn median(runs: &[RunResult]) -> RunResult {
    let of = |figure: fn(&RunResult) -> f64| {
        let mut figures: Vec<f64> = runs.iter().map(figure).collect();
        figures.sort_by(f64::total_cmp);
        let middle = figures.len() / 2;
        match figures.len() {
            0 => f64::NAN,
            len if len % 2 == 1 => figures[middle],
            _ => (figures[middle - 1] + figures[middle]) / 2.0,
        }
    };
    RunResult {
        operations_per_second: of(|m| m.operations_per_second),
        p50_ms: of(|m| m.p50_ms),
        p99_ms: of(|m| m.p99_ms),
        busy_us: of(|m| m.busy_us),
        servers_us: of(|m| m.servers_us),
        idle_percent: of(|m| m.idle_percent),
        steal_percent: of(|m| m.steal_percent),
        errors: runs.iter().map(|m| m.errors).sum(),
    }
}

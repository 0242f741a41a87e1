//! Formats the results of a benchmark run as text or JSON.

use std::collections::BTreeMap;

use clap::ValueEnum;
use serde_json::{Value as Json, json};

use super::cpu::{CpuUsage, Machine};
use super::tally::Tally;
use super::{BenchArgs, Workload};
use crate::cli::console::counted;

/// The arguments and measurements of a benchmark run.
pub(super) struct Report<'a> {
    pub(super) args: &'a BenchArgs,
    pub(super) tally: &'a Tally,
    pub(super) seconds: f64,
    pub(super) usage: &'a CpuUsage,
}

/// The reported latency percentiles, with their labels.
const PERCENTILES: [(&str, f64); 5] =
    [("p50", 50.0), ("p90", 90.0), ("p99", 99.0), ("p99.9", 99.9), ("max", 100.0)];

impl Report<'_> {
    /// Formats the report as text, one figure per line so that it fits a narrow terminal.
    pub(super) fn text(&self) -> String {
        let mut lines = self.title();
        let operations = self.tally.operations();
        let errors: u64 = self.tally.errors.values().sum();
        let watches = self.args.work.watches();
        let unit = if watches { "changes delivered" } else { "operations" };
        lines.push(format!(
            "{:.0} {unit} per second ({operations} in {:.1} s, {errors} errors)",
            self.rate(),
            self.seconds
        ));
        if watches {
            lines.push(format!("{:.0} writes per second", self.write_rate()));
        }
        if operations > 0 {
            let latency = if watches { "delay after write acknowledgement" } else { "latency" };
            lines.push(format!("{latency} in ms"));
            let row = |name: &str, ms: f64| format!("  {name:<14}{ms:>10.3}");
            lines.push(row("mean", self.tally.mean_ms()));
            let rows = PERCENTILES.map(|(name, at)| row(name, self.tally.percentile_ms(at)));
            lines.extend(rows);
        }
        lines.extend(self.cpu_text());
        for (error, count) in &self.tally.errors {
            lines.push(format!("{}: {error}", counted(*count, "time")));
        }
        lines.join("\n")
    }

    fn title(&self) -> Vec<String> {
        let args = self.args;
        let pace = match args.rate {
            Some(rate) => format!("{rate} per second"),
            None => "closed loop".to_owned(),
        };
        let rows = match args.work {
            Workload::Scan => format!(", {} each", counted(args.rows, "row")),
            _ => String::new(),
        };
        let keys = args.keys;
        let key_size = args.key_size;
        let value_size = args.value_size;
        let of = match args.work {
            Workload::Lease => "one lease per client".to_owned(),
            Workload::Lock => counted(keys, "lock"),
            _ => format!("{} of {key_size} B, values of {value_size} B", counted(keys, "key")),
        };
        let work = self.work();
        let clients = counted(args.clients.into(), "client");
        let conns = counted(args.conns.into(), "connection");
        vec![format!("{work}: {clients} over {conns}, {pace}{rows}"), of]
    }

    fn cpu_text(&self) -> Vec<String> {
        let row = |name: &str, used| {
            let us = self.per_operation(used)?;
            let share = self.core_percent(used);
            Some(format!("  {name:<14}{us:>10.1}{share:>10.1}"))
        };
        let mut lines = Vec::new();
        lines.extend(self.usage.client.and_then(|used| row("bench client", used)));
        lines.extend(self.usage.nodes.iter().filter_map(|(name, used)| row(name, *used)));
        if let Some(machine) = self.usage.machine {
            let [_, idle, steal] = shares(machine);
            if let Some(row) = row("whole machine", machine[0]) {
                lines.push(row);
                lines.push(format!("  (idle {idle:.0}%, steal {steal:.0}%)"));
            }
        }
        if !lines.is_empty() {
            lines.insert(0, "CPU in us per operation, and in % of a core".to_owned());
        }
        lines
    }

    pub(super) fn json(&self) -> Json {
        let args = self.args;
        let latencies = PERCENTILES.map(|(name, at)| (name, self.tally.percentile_ms(at)));
        let latencies = latencies.into_iter().chain([("mean", self.tally.mean_ms())]);
        let nodes = self.usage.nodes.iter();
        let per_operation = nodes.clone().map(|(name, us)| (name, self.per_operation(*us)));
        let per_core = nodes.map(|(name, us)| (name, self.core_percent(*us)));
        let mut json = json!({
            "work": self.work(),
            "clients": args.clients,
            "conns": args.conns,
            "pinned": args.pinned,
            "threads": args.threads,
            "keys": args.keys,
            "key_bytes": args.key_size,
            "value_bytes": args.value_size,
            "rate": args.rate,
            "seconds": self.seconds,
            "operations": self.tally.operations(),
            "operations_per_second": self.rate(),
            "errors": self.tally.errors,
            "latency_ms": latencies.collect::<BTreeMap<_, _>>(),
            "cpu_us_per_operation": {
                "client": self.usage.client.and_then(|us| self.per_operation(us)),
                "nodes": per_operation.collect::<BTreeMap<_, _>>(),
                "machine": self.usage.machine.and_then(|[busy, ..]| self.per_operation(busy)),
            },
            "cpu_percent_of_a_core": {
                "client": self.usage.client.map(|us| self.core_percent(us)),
                "nodes": per_core.collect::<BTreeMap<_, _>>(),
            },
        });
        if args.work.watches() {
            json["writes_per_second"] = self.write_rate().into();
        }
        if let Some(machine) = self.usage.machine {
            let [busy, idle, steal] = shares(machine);
            json["machine_percent"] = json!({"busy": busy, "idle": idle, "steal": steal});
        }
        json
    }

    fn work(&self) -> String {
        let value = self.args.work.to_possible_value();
        value.map(|value| value.get_name().to_owned()).unwrap_or_default()
    }

    fn rate(&self) -> f64 {
        self.tally.operations() as f64 / self.seconds
    }

    fn write_rate(&self) -> f64 {
        self.tally.writes as f64 / self.seconds
    }

    /// Converts CPU time to a percentage of one core.
    fn core_percent(&self, used_us: u64) -> f64 {
        used_us as f64 / self.seconds / 1e4
    }

    fn per_operation(&self, used_us: u64) -> Option<f64> {
        let operations = self.tally.operations();
        (operations > 0).then(|| used_us as f64 / operations as f64)
    }
}

/// Converts the machine's busy, idle and stolen time to percentages.
fn shares(machine: Machine) -> [f64; 3] {
    let total = machine.iter().sum::<u64>().max(1) as f64;
    machine.map(|part| part as f64 * 100.0 / total)
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use clap::Parser;

    use super::*;
    use crate::client::Error;

    #[derive(Parser)]
    struct Line {
        #[command(flatten)]
        args: BenchArgs,
    }

    fn texts(operations: u64) -> (String, Json) {
        let args = Line::parse_from(["bench", "put", "--clients", "2", "--conns", "1"]).args;
        let mut tally = Tally::default();
        (0..operations).for_each(|_| tally.success(Duration::from_millis(2)));
        tally.error(&Error::NoSpace);
        let machine = Some([3_000, 6_000, 1_000]);
        let usage = CpuUsage { client: Some(500), nodes: vec![("n1".into(), 1_000)], machine };
        let report = Report { args: &args, tally: &tally, seconds: 2.0, usage: &usage };
        (report.text(), report.json())
    }

    #[test]
    fn the_report_shows_cost_per_operation_and_errors() {
        let (text, json) = texts(100);
        let error = Error::NoSpace.to_string();
        let lines: Vec<Vec<&str>> =
            text.lines().map(|line| line.split_whitespace().collect()).collect();
        let has = |line: &str| lines.iter().any(|words| words.join(" ") == line);
        for line in [
            "put: 2 clients over 1 connection, closed loop",
            "50 operations per second (100 in 2.0 s, 1 errors)",
            "bench client 5.0 0.0",
            "n1 10.0 0.1",
            "whole machine 30.0 0.1",
            "(idle 60%, steal 10%)",
            &format!("1 time: {error}"),
        ] {
            assert!(has(line), "{line} is not in {text}");
        }
        assert!(text.lines().all(|line| line.len() <= 80), "{text}");
        assert_eq!(json["operations_per_second"], 50.0);
        assert_eq!(json["cpu_us_per_operation"]["nodes"]["n1"], 10.0);
        assert_eq!(json["cpu_percent_of_a_core"]["nodes"]["n1"], 0.05);
        assert_eq!(json["errors"][error], 1);
    }

    #[test]
    fn without_operations_there_is_no_cost() {
        let (text, json) = texts(0);
        assert!(text.contains("\n0 operations per second"), "{text}");
        assert!(!text.contains("NaN") && json["cpu_us_per_operation"]["client"].is_null());
    }
}

//! Collects the figures of all rounds. Each is appended to a file as soon as it is measured, and
//! the medians are formatted as the Markdown tables of `docs/performance.md`.

use std::fmt::Write as _;
use std::fs::File;
use std::io::Write as _;
use std::path::Path;

use anyhow::{Result, ensure};

use crate::load::Measurement;

impl Measurement {
    /// Divides `total` by the number of successful requests.
    pub fn per_request(&self, total: f64) -> f64 {
        total / self.tally.latencies.len() as f64
    }

    pub fn latency_ms(&self, quantile: f64) -> f64 {
        let latencies = &self.tally.latencies;
        latencies[((latencies.len() - 1) as f64 * quantile).round() as usize].as_secs_f64() * 1e3
    }
}

#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub enum Table {
    #[default]
    Main,
    Large,
    Threads,
}

/// How a figure appears in the tables.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Style {
    LowerIsBetter,
    HigherIsBetter,
    /// Without ratios between the systems.
    Plain,
    /// A count of problems, which is listed below the tables if it is not zero.
    Problem,
    /// Only in the raw results.
    Hidden,
}

struct Figure {
    table: Table,
    workload: String,
    name: String,
    style: Style,
    value: f64,
}

/// The figures of one system in one round.
#[derive(Default)]
pub struct Figures {
    /// The table and the workload to which the next figures belong.
    pub table: Table,
    pub workload: String,
    all: Vec<Figure>,
}

impl Figures {
    /// Starts the figures of a workload.
    pub fn start(&mut self, workload: &str, run: &Measurement) {
        self.workload = workload.to_owned();
        self.add("failed requests", Style::Problem, run.tally.errors as f64);
        self.add("elections", Style::Problem, run.elections as f64);
    }

    /// Adds a figure of which less is better.
    pub fn show(&mut self, name: &str, value: f64) {
        self.add(name, Style::LowerIsBetter, value);
    }

    pub fn show_higher(&mut self, name: &str, value: f64) {
        self.add(name, Style::HigherIsBetter, value);
    }

    pub fn show_plain(&mut self, name: &str, value: f64) {
        self.add(name, Style::Plain, value);
    }

    /// Adds a figure to the raw results only.
    pub fn record(&mut self, name: &str, value: f64) {
        self.add(name, Style::Hidden, value);
    }

    pub fn show_rate(&mut self, unit: &str, run: &Measurement) {
        let rate = run.tally.latencies.len() as f64 / run.usage.elapsed.as_secs_f64();
        self.show_higher(&format!("{unit}s/s"), rate);
    }

    /// Adds the CPU time and the latency of a request, which is called a `unit`.
    pub fn show_costs(&mut self, unit: &str, run: &Measurement) -> Result<()> {
        let Measurement { tally, usage, .. } = run;
        ensure!(!tally.latencies.is_empty(), "all {} requests failed", tally.errors);
        self.show(&format!("CPU per {unit}, µs"), run.per_request(usage.total_us()));
        self.show("p50, ms", run.latency_ms(0.5));
        self.show("p99, ms", run.latency_ms(0.99));
        self.record("requests", tally.latencies.len() as f64);
        self.record("max, ms", run.latency_ms(1.0));
        self.record("context switches per request", run.per_request(usage.switches()));
        self.record("load generator's CPU per request, µs", run.per_request(usage.client_us));
        for (position, &cpu_us) in usage.cpu_us.iter().enumerate() {
            let node = if position == 0 { "leader".into() } else { format!("follower {position}") };
            self.record(&format!("CPU per request of {node}, µs"), run.per_request(cpu_us));
        }
        for (name, cpu_us) in usage.threads_of(0) {
            self.record(
                &format!("CPU per request of leader thread {name}, µs"),
                run.per_request(cpu_us),
            );
        }
        Ok(())
    }

    fn add(&mut self, name: &str, style: Style, value: f64) {
        let (table, workload, name) = (self.table, self.workload.clone(), name.to_owned());
        self.all.push(Figure { table, workload, name, style, value });
    }
}

/// The figures of all systems and rounds.
pub struct Report {
    /// The names of the systems, in the order of the columns.
    systems: Vec<String>,
    /// Each figure with the name of its system.
    figures: Vec<(String, Figure)>,
    problems: Vec<String>,
    raw: File,
}

impl Report {
    /// Creates the file of the raw results, which has tab-separated values.
    pub fn create(path: &Path, systems: Vec<String>) -> Result<Report> {
        let mut raw = File::create(path)?;
        writeln!(raw, "round\tsystem\tworkload\tfigure\tvalue")?;
        Ok(Report { systems, figures: Vec::new(), problems: Vec::new(), raw })
    }

    pub fn add(&mut self, round: u32, system: &str, figures: Figures) -> Result<()> {
        let mut progress = format!("round {round}, {system}, {}:", figures.workload);
        for figure in figures.all {
            let Figure { workload, name, value, style, .. } = &figure;
            writeln!(self.raw, "{round}\t{system}\t{workload}\t{name}\t{value:.3}")?;
            match style {
                Style::Problem if *value > 0.0 => {
                    self.add_problem(round, system, &format!("{workload}: {value} {name}"));
                }
                Style::Problem | Style::Hidden => {}
                _ => {
                    write!(progress, " {} {name};", rounded(*value))?;
                    self.figures.push((system.to_owned(), figure));
                }
            }
        }
        eprintln!("{}", progress.trim_end_matches(';'));
        Ok(())
    }

    pub fn add_problem(&mut self, round: u32, system: &str, problem: &str) {
        let problem = format!("round {round}, {system}, {problem}");
        eprintln!("{problem}");
        self.problems.push(problem);
    }

    /// The tables of the medians, followed by the problems of all rounds.
    pub fn markdown(&self) -> String {
        let tables =
            [(Table::Main, "Workload"), (Table::Large, "Workload"), (Table::Threads, "Thread")];
        let mut text: String =
            tables.iter().map(|&(table, title)| self.table(table, title)).collect();
        self.problems.iter().for_each(|problem| text += &format!("- Problem in {problem}\n"));
        text
    }

    fn table(&self, table: Table, title: &str) -> String {
        let figures = || self.figures.iter().filter(move |(_, figure)| figure.table == table);
        let has = |system: &str| figures().any(|(name, _)| name == system);
        let systems: Vec<&str> = self.systems.iter().map(|it| &**it).filter(|it| has(it)).collect();
        if systems.is_empty() {
            return String::new();
        }
        let ratios = RATIOS.iter().filter(|(_, worse, better)| has(worse) && has(better));
        let titles = systems.iter().copied().chain(ratios.clone().map(|ratio| ratio.0));
        let titles = Vec::from_iter(titles);
        let mut text = format!("| {title} | Figure | {} |\n", titles.join(" | "));
        text += &format!("|---|---|{}\n", "--:|".repeat(titles.len()));
        let mut rows: Vec<&Figure> = Vec::new();
        for (_, figure) in figures() {
            if !rows.iter().any(|row| is_same(row, figure)) {
                let last = rows.iter().rposition(|row| row.workload == figure.workload);
                rows.insert(last.map_or(rows.len(), |last| last + 1), figure);
            }
        }
        for (number, row) in rows.iter().enumerate() {
            let median = |system: &str| {
                let all = figures().filter(|(name, figure)| name == system && is_same(row, figure));
                median(all.map(|(_, figure)| figure.value).collect())
            };
            let ratio = |&(_, worse, better): &(&str, &str, &str)| match row.style {
                Style::LowerIsBetter => Some(median(worse)? / median(better)?),
                Style::HigherIsBetter => Some(median(better)? / median(worse)?),
                _ => None,
            };
            let cells = systems.iter().map(|system| median(system).map(rounded));
            let cells =
                cells.chain(ratios.clone().map(|it| ratio(it).map(|it| format!("{it:.1}×"))));
            let cells = Vec::from_iter(cells.map(|cell| cell.unwrap_or_else(|| "-".to_owned())));
            let is_first = number == 0 || rows[number - 1].workload != row.workload;
            let workload = if is_first { &*row.workload } else { "" };
            text += &format!("| {workload} | {} | {} |\n", row.name, cells.join(" | "));
        }
        text + "\n"
    }
}

fn is_same(a: &Figure, b: &Figure) -> bool {
    a.workload == b.workload && a.name == b.name
}

fn median(mut values: Vec<f64>) -> Option<f64> {
    values.sort_by(f64::total_cmp);
    let upper = *values.get(values.len() / 2)?;
    Some(upper.midpoint(values[(values.len() - 1) / 2]))
}

/// Formats a number with about three significant digits, or as an integer if it is larger.
fn rounded(value: f64) -> String {
    match value {
        _ if value >= 100.0 || value.fract() == 0.0 => thousands(value),
        10.0.. => format!("{value:.1}"),
        _ => format!("{value:.2}"),
    }
}

/// Formats a number as an integer with thousands separators.
pub fn thousands(number: f64) -> String {
    let mut text = format!("{number:.0}");
    for position in (1..text.len()).rev().skip(2).step_by(3) {
        text.insert(position, ',');
    }
    text
}

/// The columns with a ratio: the title, and the systems that should be worse and better.
const RATIOS: [(&str, &str, &str); 2] =
    [("Lead over etcd", "etcd", "new"), ("Multiple of floor", "new", "floor")];

//! Alerts and the dashboard query only metrics that exist, and each alert has a runbook.

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;

use harness::files::files;

use super::assert_no_violations;

const RULES: &str = "packaging/prometheus/quicraft.rules.yml";
const FAMILIES: &str = "src/api/metrics/families.md";
const PAGE: &str = "docs/metrics.md";
const BOARD: &str = "packaging/grafana/quicraft.json";

/// The names of all metrics.
fn documented() -> BTreeSet<String> {
    let document = fs::read_to_string(FAMILIES).unwrap();
    let rows = document.lines().filter_map(|line| line.strip_prefix("| `")?.split_once('`'));
    rows.map(|(name, _)| name.to_owned()).collect()
}

/// The first table after `heading`, without its final newline.
fn table<'a>(document: &'a str, heading: &str) -> &'a str {
    let (_, section) = document.split_once(&format!("\n{heading}\n")).expect(heading);
    section.split("\n\n").map(str::trim).find(|block| block.starts_with('|')).expect(heading)
}

/// The manual's row for a family: its name with the labels, its type, and the first sentence of its
/// help.
fn summary(row: &str) -> String {
    let cells = Vec::from_iter(row.trim_matches('|').split('|').map(str::trim));
    let [name, kind, labels, help] = cells[..] else { panic!("expected four cells: {row}") };
    let series = format!("{name}{{{labels}}}").replace(['`', ' '], "");
    let meaning = help.split(". ").next().unwrap().trim_end_matches('.');
    format!("| `{}` | {kind} | {meaning} |", series.trim_end_matches("{}"))
}

/// The table is defined in the library, so that editing the manual does not recompile it.
#[test]
fn the_table_of_metrics_in_the_manual_is_up_to_date() {
    const HEADING: &str = "## All metrics";
    let families = fs::read_to_string(FAMILIES).unwrap();
    let page = fs::read_to_string(PAGE).unwrap();
    let rows = Vec::from_iter(table(&families, HEADING).lines().skip(2).map(summary));
    let current = format!("| Metric | Type | Meaning |\n|---|---|---|\n{}", rows.join("\n"));
    let generated = page.replacen(table(&page, HEADING), &current, 1);
    if std::env::var_os("UPDATE_GOLDENFILES").is_some() {
        fs::write(PAGE, generated).unwrap();
    } else {
        assert!(
            page == generated,
            "{PAGE} is generated from {FAMILIES}: run `UPDATE_GOLDENFILES=1 cargo test --test \
             tidy metrics`"
        );
    }
}

/// The Quicraft metrics that a file mentions. Prefixes, which end with `_`, are skipped.
fn named(path: &str) -> BTreeSet<String> {
    let text = fs::read_to_string(path).unwrap();
    let is_part = |letter: char| letter.is_ascii_alphanumeric() || letter == '_';
    let words = text.split(|letter| !is_part(letter)).filter(|word| word.starts_with("quicraft_"));
    let words = words.filter(|word| !word.ends_with('_'));
    words.map(str::to_owned).collect()
}

#[test]
fn alerts_runbooks_and_the_dashboard_query_only_existing_metrics() {
    let documented = documented();
    let mut wrong = Vec::new();
    for path in [RULES, BOARD, "docs/monitor.md", "docs/recover.md"] {
        let named = named(path);
        assert!(path.ends_with(".md") || named.len() > 10, "{path} names {named:?}");
        for name in named {
            let parts = ["_bucket", "_sum", "_count"];
            let family = parts.iter().find_map(|part| name.strip_suffix(part)).unwrap_or(&name);
            if !documented.contains(family) {
                wrong.push(format!("{path}: {name}"));
            }
        }
    }
    assert_no_violations("every metric that is queried exists", wrong);
}

/// Deployed rules contain the paths in `docs/alerts`, so each of those files links to a runbook.
#[test]
fn each_alert_leads_to_its_runbook() {
    let rules = fs::read_to_string(RULES).unwrap();
    let list = fs::read_to_string("docs/monitor.md").unwrap();
    let value = |name: &str| -> Vec<&str> {
        rules.lines().filter_map(|line| line.trim().strip_prefix(name)).collect()
    };
    let alerts = value("- alert: ");
    let links = value("runbook: ");
    assert_eq!(alerts.len(), links.len());
    let mut wrong = Vec::new();
    for (alert, link) in alerts.iter().zip(links) {
        let path = format!("docs/alerts/{alert}.md");
        let page = fs::read_to_string(&path).unwrap_or_default();
        let target = page.split_once("](../").and_then(|(_, rest)| rest.split_once(')'));
        if !target.is_some_and(|(target, _)| list.contains(&format!("\n| [{alert}]({target}) | ")))
        {
            wrong.push(format!("{path} and docs/monitor.md link to the same section"));
        }
        if link != path {
            wrong.push(format!("the runbook of {alert} is {path}"));
        }
    }
    let named: BTreeSet<&str> = alerts.into_iter().collect();
    assert_eq!(files(Path::new("docs/alerts"), "md").len(), named.len(), "runbooks and alerts");
    assert_no_violations("each alert has a runbook", wrong);
}

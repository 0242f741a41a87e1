//! Checks the metric families against `families.md`, and tests both output formats.

use super::family::DOCUMENT;
use super::{Families, native};
use crate::pki::{Authority, Credentials, Issue};
use crate::quic::Keyring;
use crate::server::{Activity, Service};

/// Returns the service of a node that has not handled any requests.
fn service() -> Service {
    let dir = tempfile::tempdir().unwrap();
    let authority = Authority::create(dir.path(), "demo").unwrap();
    authority.issue_node("n1", &[], Issue::default()).unwrap();
    let keyring = Keyring::new(Credentials::load(dir.path(), "n1").unwrap());
    Service::without_node(keyring)
}

fn families() -> Families {
    native(&Activity::default(), Some(&service()))
}

/// Returns the metric names in the tables under a heading of `families.md`.
fn listed(title: &str) -> Vec<&'static str> {
    let (_, part) = DOCUMENT.split_once(title).unwrap();
    let part = part.split("\n## ").next().unwrap();
    part.lines().filter_map(|line| Some(line.strip_prefix("| `")?.split_once('`')?.0)).collect()
}

fn names(families: &Families) -> Vec<&'static str> {
    families.0.iter().map(|family| family.name).collect()
}

#[test]
fn the_document_lists_the_metrics_in_their_order() {
    assert_eq!(names(&families()), listed("\n## All metrics\n"));
}

#[test]
fn the_document_lists_the_metrics_for_etcd_in_their_order() {
    let service = service();
    service.metrics.calls.get_or_init(Default::default);
    let mut names = names(&super::of_etcd(&service));
    names.retain(|name| !name.starts_with("process_") && !name.starts_with("quicraft_"));
    assert_eq!(names, listed("\n## etcd-compatible metrics\n"));
}

#[test]
fn names_follow_the_rules_of_prometheus() {
    for family in families().0 {
        let name = family.name;
        let kind = family.kind.as_str();
        let is_own = name.starts_with("quicraft_") || name.starts_with("process_");
        assert!(is_own, "{name}");
        assert_eq!(name.ends_with("_total"), kind == "counter", "{name} is a {kind}");
        assert_eq!(
            kind == "histogram",
            ["_duration_seconds", "_rtt_seconds", "_late_seconds", "_turn_entries"]
                .iter()
                .any(|end| name.ends_with(end)),
            "{name}"
        );
        assert!(family.help.ends_with('.'), "{name}: {}", family.help);
    }
}

#[test]
fn a_scraper_gets_the_format_that_it_requests() {
    let plain = families().render(Some("text/plain;version=0.0.4;q=0.5,*/*;q=0.1"));
    assert_eq!(plain.content_type, "text/plain; version=0.0.4; charset=utf-8");
    for line in [
        "# TYPE quicraft_leader_changes_total counter",
        "quicraft_leader_changes_total 0",
        "quicraft_commit_duration_seconds_bucket{le=\"6.25e-05\"} 0",
        "quicraft_commit_duration_seconds_bucket{le=\"+Inf\"} 0",
        "quicraft_requests_total{api=\"quicraft\",op=\"get\",code=\"ok\"} 0",
    ] {
        assert!(plain.text.lines().any(|found| found == line), "{line}\n{}", plain.text);
    }
    let accept = "application/openmetrics-text;version=1.0.0;q=0.5,text/plain;version=0.0.4;q=0.2";
    let open = families().render(Some(accept));
    assert_eq!(open.content_type, "application/openmetrics-text; version=1.0.0; charset=utf-8");
    assert!(open.text.contains("# TYPE quicraft_leader_changes counter\n"));
    assert!(open.text.ends_with("# EOF\n"));
}

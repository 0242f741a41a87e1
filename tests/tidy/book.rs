//! Checks the manual in `docs`: its table of contents, its links, and the pages that must match the
//! code.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use harness::files::files;

use crate::assert_no_violations;

/// The path, relative to `docs`, and the text of each page.
fn pages() -> Vec<(String, String)> {
    let page = |path: PathBuf| {
        let name = path.strip_prefix("docs").unwrap().to_str().unwrap().to_owned();
        (name, fs::read_to_string(&path).unwrap())
    };
    files(Path::new("docs"), "md").into_iter().map(page).collect()
}

/// The targets of all links outside code blocks.
fn links(page: &str) -> Vec<&str> {
    let text = page.split("\n```").step_by(2);
    let parts = text.flat_map(|part| part.split("](").skip(1));
    parts.filter_map(|rest| rest.split(')').next()).collect()
}

/// The anchors of a page's headings.
fn anchors(page: &str) -> BTreeSet<String> {
    let text = page.split("\n```").step_by(2).flat_map(str::lines);
    let titles = text.filter(|line| line.starts_with('#')).map(|line| line.trim_start_matches('#'));
    let anchor = |title: &str| {
        let known = title.trim().to_lowercase().replace(' ', "-");
        known.chars().filter(|c| c.is_alphanumeric() || ['-', '_'].contains(c)).collect()
    };
    titles.map(anchor).collect()
}

#[test]
fn the_table_of_contents_lists_each_page_once() {
    let summary = fs::read_to_string("docs/SUMMARY.md").unwrap();
    let mut listed: Vec<&str> = links(&summary);
    listed.sort_unstable();
    let mut all: Vec<String> = pages().into_iter().map(|(name, _)| name).collect();
    all.retain(|name| name != "SUMMARY.md" && !name.starts_with("alerts/"));
    all.sort_unstable();
    assert_eq!(listed, all, "docs/SUMMARY.md and the pages in docs");
}

/// Links to files outside `docs` would be broken on the website that mdBook builds.
#[test]
fn links_resolve_within_the_manual() {
    let pages = pages();
    let mut wrong = Vec::new();
    for (name, page) in &pages {
        for link in links(page).into_iter().filter(|link| !link.contains("://")) {
            let (file, anchor) = link.split_once('#').unwrap_or((link, ""));
            let dir = Path::new(name).parent().unwrap();
            let target = match (file, file.strip_prefix("../")) {
                ("", _) => PathBuf::from(name),
                (_, Some(above)) if dir != Path::new("") => PathBuf::from(above),
                _ => dir.join(file),
            };
            let found = pages.iter().find(|(name, _)| Path::new(name) == target);
            let has_heading = found.is_some_and(|(_, page)| anchors(page).contains(anchor));
            let is_file = found.is_some() || Path::new("docs").join(&target).is_file();
            let is_inside = !target.starts_with("..");
            if !is_inside || !is_file || !(anchor.is_empty() || has_heading) {
                wrong.push(format!("docs/{name}: {link}"));
            }
        }
    }
    assert_no_violations("each link resolves to a page, heading or picture of the manual", wrong);
}

#[test]
fn links_in_the_pages_for_contributors_resolve() {
    let mut paths = files(Path::new("internals"), "md");
    let names = ["ARCHITECTURE.md", "CHANGELOG.md", "CONTRIBUTING.md", "README.md", "SECURITY.md"];
    paths.extend(names.map(PathBuf::from));
    let mut wrong = Vec::new();
    for path in paths {
        let page = fs::read_to_string(&path).unwrap();
        for link in links(&page).into_iter().filter(|link| !link.contains("://")) {
            let Some((file, anchor)) = link.split_once('#') else { continue };
            let target = if file.is_empty() { path.clone() } else { path.with_file_name(file) };
            if !anchors(&fs::read_to_string(target).unwrap_or_default()).contains(anchor) {
                wrong.push(format!("{}: {link}", path.display()));
            }
        }
    }
    assert_no_violations("each link to a section resolves to a heading", wrong);
}

/// `.ci/release` runs only the suites that the script lists.
#[test]
fn the_documented_client_suites_are_those_of_the_script() {
    let output = Command::new("tests/compat/run").arg("--list").output().unwrap();
    let listed = String::from_utf8(output.stdout).unwrap();
    let page = fs::read_to_string("tests/compat/README.md").unwrap();
    let rows = page.split("\n## ").next().unwrap().lines();
    let cells = rows.filter_map(|row| row.strip_prefix('|')?.split('|').next());
    let documented = cells.filter_map(|cell| cell.trim().strip_prefix('`')?.strip_suffix('`'));
    assert!(!listed.is_empty(), "the script lists no suite");
    assert_eq!(BTreeSet::from_iter(documented), BTreeSet::from_iter(listed.lines()));
}

#[test]
fn each_exit_code_of_a_node_has_a_section() {
    let page = fs::read_to_string("docs/exit-codes.md").unwrap();
    let rows = page.lines().filter_map(|line| line.strip_prefix("| ")?.split_once(" | `node`: "));
    let codes = Vec::from_iter(rows.map(|(code, _)| code));
    assert!(codes.len() > 3, "{codes:?}");
    for code in codes {
        assert!(page.contains(&format!("\n## Exit code {code}: ")), "{code}");
    }
}

/// `…` in a heading matches the variable part of a message.
#[test]
fn documented_messages_exist_in_the_source() {
    // Join string literals that continue on the next line.
    let parts = files(Path::new("src"), "rs").into_iter().flat_map(|path| {
        let text = fs::read_to_string(path).unwrap();
        text.split("\\\n").map(|part| part.trim_start().to_owned()).collect::<Vec<_>>()
    });
    let source = parts.collect::<String>();
    let page = fs::read_to_string("docs/messages.md").unwrap();
    let headings = page.lines().filter_map(|line| line.strip_prefix("### `")?.strip_suffix('`'));
    let headings: Vec<&str> = headings.collect();
    assert!(headings.len() > 15, "{headings:?}");
    let is_known = |heading: &&str| heading.split('…').all(|part| source.contains(part));
    let unknown = headings.iter().filter(|heading| !is_known(heading));
    assert_no_violations(
        "the source contains this message",
        unknown.map(|heading| (*heading).to_owned()).collect(),
    );
}

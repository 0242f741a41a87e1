//! `quicraft manual`: prints and searches the manual, which is compiled into the binary so that the
//! references in messages work on a machine that has nothing else.

mod commands;
mod runbooks;

use std::cmp::Reverse;
use std::sync::OnceLock;

use clap::Args;

use super::failure::{Failure, Result};
use super::output::{print_line, terminal_text};
use crate::health::Name;

/// Arguments of `quicraft manual`.
#[derive(Clone, Debug, Args)]
pub(crate) struct ManualArgs {
    /// A page such as backup.md, a section such as restore.md#after-a-restore, or a heading,
    /// command or finding such as scan. Without it, the table of contents is printed
    #[arg(value_name = "PAGE[#SECTION]")]
    reference: Option<String>,
    /// List the sections that mention all words of a term, most relevant first
    #[arg(long, value_name = "TERM", conflicts_with = "reference")]
    search: Option<String>,
}

/// The path and the Markdown text of each page, starting with the user's manual. The binary sets it
/// from the list that `build.rs` generates, so that editing a page does not recompile the library.
pub static MANUAL: OnceLock<&[(&str, &str)]> = OnceLock::new();
const CONTENTS: &str = "docs/SUMMARY.md";
const RESULTS_MAX: usize = 10;
/// A mention in a heading counts as this many mentions in the text.
const HEADING_WEIGHT: usize = 10;

fn pages() -> &'static [(&'static str, &'static str)] {
    #[cfg(test)]
    MANUAL.get_or_init(|| include!(concat!(env!("OUT_DIR"), "/manual.rs")));
    MANUAL.get().copied().unwrap_or_default()
}

/// Runs `quicraft manual`.
pub(crate) fn run(args: &ManualArgs) -> Result {
    if let Some(term) = &args.search {
        let results = search(term);
        if results.is_empty() {
            let term = terminal_text(term.as_bytes());
            return Err(Failure::failed(format!("no section mentions all words of '{term}'")));
        }
        return print_line(results.join("\n"));
    }
    let reference = args.reference.as_deref().unwrap_or(CONTENTS);
    let text = look_up(reference).ok_or_else(|| {
        Failure::usage(format!(
            "the manual has no page or section {}: `quicraft manual` lists the pages, and \
             `quicraft manual --search TERM` searches them",
            terminal_text(reference.as_bytes())
        ))
    })?;
    print_line(text.trim_end())
}

/// The text of a page, or of a section with its subsections.
fn look_up(reference: &str) -> Option<&'static str> {
    text_at(reference)
        .or_else(|| runbook_text(reference))
        .or_else(|| section_of_any_page(reference))
        .or_else(|| command_text(reference))
        .or_else(|| finding_text(reference))
}

fn finding_text(finding: &str) -> Option<&'static str> {
    let page = Name::all().find(|name| name.as_str() == finding)?.page();
    text_at(page).or_else(|| runbook_text(page))
}

fn command_text(command: &str) -> Option<&'static str> {
    let (_, reference) = commands::SECTIONS.iter().find(|(name, _)| *name == command)?;
    text_at(reference)
}

fn runbook_text(alert: &str) -> Option<&'static str> {
    let (path, _) = split(alert);
    let (_, reference) = runbooks::SECTIONS.iter().find(|(name, _)| stem(name) == stem(path))?;
    text_at(reference)
}

/// The name of a page, without the directory of an alert or a link, and without its extension.
fn stem(path: &str) -> String {
    path.rsplit('/').next().unwrap_or(path).trim_end_matches(".md").to_lowercase()
}

fn text_at(reference: &str) -> Option<&'static str> {
    let (path, anchor) = split(reference);
    let &(_, page) = pages().iter().find(|(name, _)| stem(name) == stem(path))?;
    if anchor.is_empty() { Some(page) } else { section(page, anchor) }
}

fn section_of_any_page(anchor: &str) -> Option<&'static str> {
    pages().iter().find_map(|(_, page)| section(page, anchor))
}

fn section(page: &'static str, anchor: &str) -> Option<&'static str> {
    let mut headings = headings(page).into_iter().skip_while(|it| it.anchor() != anchor);
    let first = headings.next()?;
    let end = headings.find(|it| it.level <= first.level).map_or(page.len(), |it| it.offset);
    Some(&page[first.offset..end])
}

/// Splits a reference into its page and its anchor, which may be empty.
fn split(reference: &str) -> (&str, &str) {
    reference.split_once('#').unwrap_or((reference, ""))
}

/// References to the sections that mention all words of `term`. The user's manual comes first, and
/// the exact phrase before separate words.
fn search(term: &str) -> Vec<String> {
    let term = term.trim().to_lowercase();
    let mut results = Vec::new();
    for (name, page) in pages().iter().filter(|(name, _)| *name != CONTENTS && !term.is_empty()) {
        let is_for_users = name.starts_with("docs/");
        let name = name.trim_start_matches("docs/");
        let headings = headings(page);
        let ends = headings.iter().skip(1).map(|next| next.offset).chain([page.len()]);
        for (heading, end) in headings.iter().zip(ends) {
            let score = |term: &str| {
                mentions(&page[heading.offset..end], term)
                    + HEADING_WEIGHT * mentions(heading.title, term)
            };
            let rarest_word = term.split_whitespace().map(score).min().unwrap_or_default();
            let anchor = (heading.level > 1).then(|| format!("#{}", heading.anchor()));
            let reference = format!("{name}{}", anchor.unwrap_or_default());
            if rarest_word > 0 {
                results.push(((is_for_users, score(&term), rarest_word), reference));
            }
        }
    }
    results.sort_by_key(|(rank, _)| Reverse(*rank));
    results.into_iter().take(RESULTS_MAX).map(|(_, reference)| reference).collect()
}

/// Counts the occurrences of a lowercase term as a whole word, in the singular or plural.
fn mentions(text: &str, term: &str) -> usize {
    let text = text.to_lowercase().replace('\n', " ");
    let is_word = |(at, _): &(usize, &str)| {
        let after = &text[at + term.len()..];
        !text[..*at].ends_with(char::is_alphanumeric)
            && !after.strip_prefix('s').unwrap_or(after).starts_with(char::is_alphanumeric)
    };
    text.match_indices(term).filter(is_word).count()
}

/// A Markdown heading.
struct Heading {
    /// Where the heading's line starts in its page.
    offset: usize,
    level: usize,
    title: &'static str,
}

impl Heading {
    /// The fragment by which links refer to the heading.
    fn anchor(&self) -> String {
        let title = self.title.to_lowercase().replace(' ', "-");
        title.chars().filter(|c| c.is_alphanumeric() || ['-', '_'].contains(c)).collect()
    }
}

/// The headings of a page. Lines in code blocks are skipped, because `#` starts a comment there.
fn headings(page: &'static str) -> Vec<Heading> {
    let mut headings = Vec::new();
    let (mut offset, mut is_code) = (0, false);
    for line in page.split_inclusive('\n') {
        is_code ^= line.trim_start().starts_with("```");
        let title = line.trim_start_matches('#');
        if !is_code && title.len() < line.len() {
            headings.push(Heading { offset, level: line.len() - title.len(), title: title.trim() });
        }
        offset += line.len();
    }
    headings
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory;

    use super::*;
    use crate::cli::Cli;

    #[test]
    fn every_finding_refers_to_a_page_or_section() {
        for name in Name::all() {
            assert!(look_up(name.page()).is_some(), "{}", name.page());
            assert!(look_up(name.as_str()).is_some(), "{}", name.as_str());
        }
    }

    #[test]
    fn the_name_of_an_alert_leads_to_its_runbook() {
        let table = look_up("monitor.md#alerts").unwrap();
        let rows = Vec::from_iter(table.lines().filter_map(|line| line.strip_prefix("| [")));
        assert!(rows.len() > 10, "{table}");
        for row in rows {
            let (alert, link) = row.split_once(')').unwrap().0.split_once("](").unwrap();
            assert_eq!(look_up(alert), Some(text_at(link).unwrap()), "{alert}");
        }
    }

    #[test]
    fn a_heading_is_found_without_its_page() {
        for topic in ["put", "get", "scan"] {
            assert_eq!(look_up(topic), Some(text_at(&format!("keys.md#{topic}")).unwrap()));
        }
        for reference in ["no-such-topic", "no-such-page.md#scan", "", "#"] {
            assert_eq!(look_up(reference), None, "{reference}");
        }
    }

    #[test]
    fn every_command_leads_to_text_that_mentions_it() {
        for command in Cli::command().get_subcommands().filter(|it| !it.is_hide_set()) {
            let name = command.get_name();
            assert!(look_up(name).is_some_and(|text| mentions(text, name) > 0), "{name}");
        }
        for (name, reference) in commands::SECTIONS {
            assert!(Cli::command().find_subcommand(name).is_some_and(|it| !it.is_hide_set()));
            assert_eq!(look_up(name), text_at(reference), "{name}");
        }
    }

    #[test]
    fn the_command_line_page_lists_every_command() {
        let (list, _) = look_up("commands.md").unwrap().split_once("\n## ").unwrap();
        for command in Cli::command().get_subcommands().filter(|it| !it.is_hide_set()) {
            let name = command.get_name();
            let forms = [format!("`{name}`"), format!("`quicraft {name} ")];
            assert!(forms.iter().any(|form| list.contains(form)), "{name}");
        }
    }

    #[test]
    fn a_section_includes_its_subsections_and_ends_at_the_next_section() {
        let section = look_up("migrate.md#live-migration").unwrap();
        assert!(section.starts_with("## Live migration\n"), "{section}");
        assert!(section.contains("\n### Cut over\n"), "{section}");
        assert!(!section.contains("\n## "), "{section}");
        assert_eq!(look_up("start.md#no-such-section"), None);
    }

    #[test]
    fn a_reference_may_be_copied_from_an_alert_or_a_link() {
        let page = look_up("alerts/NoLeader.md");
        assert!(page.is_some());
        for reference in ["docs/alerts/NoLeader.md", "alerts/noleader", "NoLeader.md"] {
            assert_eq!(look_up(reference), page, "{reference}");
        }
        assert_eq!(look_up("../backup.md"), look_up("backup"));
    }

    #[test]
    fn comments_in_code_blocks_are_not_headings() {
        let headings = headings("# A\n```sh\n# comment\n```\n## B's `c`\n");
        assert_eq!(headings.iter().map(Heading::anchor).collect::<Vec<_>>(), ["a", "bs-c"]);
    }

    #[test]
    fn a_standard_term_leads_to_its_page() {
        for (term, page) in [
            ("CA", "security.md"),
            ("WAL", "recover.md"),
            ("fsync", "guarantees.md"),
            ("quorum", "recover.md"),
            ("bootstrap", "machines.md"),
            ("permission", "security.md"),
            ("rolling upgrade", "upgrade.md"),
            ("backup", "backup.md"),
            ("compare-and-swap", "keys.md"),
            ("lost admin", "membership.md"),
        ] {
            let results = search(term);
            assert!(results.iter().take(3).any(|it| it.starts_with(page)), "{term}: {results:?}");
        }
        assert_eq!(mentions("CAs can be a CA", "ca"), 2);
    }
}

//! Formats the changes of `apply` as a unified diff.

use std::time::Duration;

use similar::TextDiff;

use super::plan::Change;
use crate::cli::console::{terminal_document, terminal_text};

/// After this time, the diff of a value is still correct, but no longer the shortest.
const SEARCH_TIME_MAX: Duration = Duration::from_millis(200);

/// On a `terminal`, control characters are escaped.
pub(super) fn render(changes: &[Change], terminal: bool) -> String {
    let text = String::from_iter(changes.iter().map(render_one));
    if terminal { terminal_document(text.as_bytes()) } else { text }
}

fn render_one(change: &Change) -> String {
    let (old, new) = (change.old.as_deref(), change.new.as_deref());
    let name =
        |value: Option<&[u8]>| value.map_or("/dev/null".into(), |_| terminal_text(&change.key));
    let header = format!("--- {}\n+++ {}\n", name(old), name(new));

    let (old, new) = (old.unwrap_or_default(), new.unwrap_or_default());
    let Some((old, new)) = as_text(old).zip(as_text(new)) else {
        return format!("{header}Binary values differ: {} and {} bytes\n", old.len(), new.len());
    };
    let diff = TextDiff::configure().timeout(SEARCH_TIME_MAX).diff_lines(old, new);
    format!("{header}{}", diff.unified_diff())
}

fn as_text(value: &[u8]) -> Option<&str> {
    str::from_utf8(value).ok().filter(|text| !text.contains('\0'))
}

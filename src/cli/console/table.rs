//! Formats tables to fit the terminal width.
//!
//! If a table is too wide, its least important columns are dropped first, and cells are wrapped
//! only if that is not enough. If the output is not a terminal, nothing is dropped or wrapped, so
//! scripts can rely on the layout.

use std::io;

use comfy_table::{CellAlignment, ContentArrangement, Table, presets};

/// A column's header and rank. A narrow terminal hides the highest rank first, and never rank 0.
pub(crate) type Column = (&'static str, u8);

/// Returns the terminal width, or `None` if standard output is not a terminal.
pub(crate) fn terminal_width() -> Option<u16> {
    let size = rustix::termios::tcgetwinsize(io::stdout()).ok()?;
    // A terminal of unknown size reports 0.
    Some(size.ws_col).filter(|width| *width > 0)
}

/// Renders a table, right-aligning the columns from index `numbers`. Rows may omit trailing cells.
pub(crate) fn table(
    columns: &[Column],
    numbers: usize,
    rows: &[Vec<String>],
    width: Option<u16>,
) -> String {
    let mut visible: Vec<usize> = (0..columns.len()).collect();
    loop {
        let text = render(columns, numbers, rows, &visible, None);
        let Some(width) = width.filter(|width| !fits(&text, *width)) else { return text };
        let least = visible.iter().copied().max_by_key(|at| columns[*at].1);
        match least.filter(|at| columns[*at].1 > 0) {
            Some(least) => visible.retain(|at| *at != least),
            None => return render(columns, numbers, rows, &visible, Some(width)),
        }
    }
}

fn render(
    columns: &[Column],
    numbers: usize,
    rows: &[Vec<String>],
    visible: &[usize],
    wrapped_at: Option<u16>,
) -> String {
    let mut table = plain(wrapped_at);
    table.set_header(visible.iter().map(|at| columns[*at].0));
    for row in rows {
        table.add_row(visible.iter().map(|at| row.get(*at).map_or("", String::as_str)));
    }
    // No left padding for the first column; the other columns have a space on both sides.
    if let Some(first) = table.column_mut(0) {
        first.set_padding((0, 1));
    }
    for (column, at) in table.column_iter_mut().zip(visible) {
        if *at >= numbers {
            column.set_cell_alignment(CellAlignment::Right);
        }
    }
    table.trim_fmt()
}

/// Word-wraps `text` to the terminal width.
pub(crate) fn wrap(text: &str, width: Option<u16>) -> String {
    let Some(width) = width.filter(|width| !fits(text, *width)) else { return text.to_owned() };
    let mut table = plain(Some(width));
    table.add_row([text]);
    table.column_iter_mut().for_each(|column| {
        column.set_padding((0, 0));
    });
    table.trim_fmt()
}

fn plain(wrapped_at: Option<u16>) -> Table {
    let mut table = Table::new();
    table.load_style(presets::NOTHING);
    if let Some(width) = wrapped_at {
        table.set_content_arrangement(ContentArrangement::Dynamic).set_width(width);
    }
    table
}

fn fits(text: &str, width: u16) -> bool {
    text.lines().all(|line| line.chars().count() <= usize::from(width))
}

#[cfg(test)]
mod tests {
    use super::*;

    const COLUMNS: [Column; 4] = [("NODE", 0), ("ROLE", 0), ("TERM", 2), ("KEYS", 1)];

    fn rows() -> Vec<Vec<String>> {
        let row = |words: &[&str]| words.iter().map(|word| (*word).to_owned()).collect();
        vec![row(&["n1", "leader", "3", "100000"]), row(&["n2", "unreachable"])]
    }

    fn words(text: &str) -> Vec<Vec<&str>> {
        text.lines().map(|line| line.split_whitespace().collect()).collect()
    }

    #[test]
    fn the_least_important_columns_are_dropped_first() {
        let full = table(&COLUMNS, 2, &rows(), None);
        assert!(full.starts_with("NODE  ROLE"), "{full}");
        assert_eq!(words(&full)[0], ["NODE", "ROLE", "TERM", "KEYS"]);
        let width = full.lines().map(str::len).max().unwrap() as u16;
        assert_eq!(table(&COLUMNS, 2, &rows(), Some(width)), full);
        let narrow = table(&COLUMNS, 2, &rows(), Some(width - 1));
        assert_eq!(
            words(&narrow)[..2],
            [vec!["NODE", "ROLE", "KEYS"], vec!["n1", "leader", "100000"]]
        );
        let narrowest = table(&COLUMNS, 2, &rows(), Some(20));
        assert_eq!(words(&narrowest)[1..], [["n1", "leader"], ["n2", "unreachable"]]);
    }

    #[test]
    fn nothing_is_wider_than_the_terminal() {
        let long = "n1: 127.0.0.1:7001: nothing is listening there, and nobody knows why";
        for width in 12..90 {
            for text in [table(&COLUMNS, 2, &rows(), Some(width)), wrap(long, Some(width))] {
                assert!(fits(&text, width), "{width}:\n{text}");
            }
        }
        assert_eq!(wrap(long, Some(30)).split_whitespace().collect::<Vec<_>>().join(" "), long);
        assert_eq!(wrap(long, None), long);
    }
}

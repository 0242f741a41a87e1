//! The arguments and table rows that `quicraft top` and `quicraft du` share.

use std::ffi::OsString;
use std::ops::AddAssign;
use std::os::unix::ffi::OsStringExt;

use clap::Args;

use crate::cli::console::terminal_text;
use crate::config::count;
use crate::proto::usage::{Grouping, ROWS_MAX, Ranking};

/// The arguments that group keys into rows.
#[derive(Clone, Debug, Args)]
pub(super) struct GroupingArgs {
    /// Group only the keys with this prefix
    prefix: Option<OsString>,
    /// Number of `/`-separated levels below PREFIX in a row [default: 1; without PREFIX, 2 for keys
    /// that start with `/`]. A key without a `/` is grouped by the part before its first
    /// punctuation or number
    #[arg(long, value_name = "N", value_parser = count(1_u8, 32))]
    depth: Option<u8>,
    /// Maximum rows per table; the remaining rows are added up as (other) [default: 20]
    #[arg(long, value_name = "N", value_parser = count(1, ROWS_MAX))]
    pub(super) limit: Option<u16>,
}

impl GroupingArgs {
    pub(super) fn into_grouping(self) -> Grouping {
        Grouping {
            prefix: self.prefix.map(OsString::into_vec).unwrap_or_default(),
            depth: self.depth.unwrap_or(0),
            limit: self.limit.unwrap_or(ROWS_DEFAULT),
        }
    }
}

/// The label of a prefix in a table.
pub(super) fn prefix_label(prefix: &[u8]) -> String {
    if prefix.is_empty() { "(all keys)".to_owned() } else { terminal_text(prefix) }
}

/// The rows of a table: the label and `cells` of each entry, then the others and the total.
pub(super) fn rows<K: Ord, V: AddAssign + Copy + Default + PartialEq>(
    ranking: &Ranking<K, V>,
    label: impl Fn(&K) -> String,
    cells: impl Fn(&V) -> Vec<String>,
) -> Vec<Vec<String>> {
    let listed = ranking.rows.iter().map(|(name, value)| (label(name), *value));
    let other = (ranking.other != V::default()).then(|| ("(other)".to_owned(), ranking.other));
    let all = listed.chain(other).chain([("(total)".to_owned(), ranking.total())]);
    all.map(|(label, value)| [vec![label], cells(&value)].concat()).collect()
}

const ROWS_DEFAULT: u16 = 20;

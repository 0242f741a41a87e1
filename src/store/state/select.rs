//! Evaluates range queries: filtering, sorting, limits and counts.

use super::range_view::RangeView;
use super::value_order;
use crate::proto::client::ScanMode;
use crate::proto::command::Revision;
use crate::proto::txn::{Filter, Select, Sort};
use crate::store::Unreadable;
use crate::store::keys::reader::{Reader, Row};
use crate::store::keys::value::Value;

/// The result of a [`Select`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Rows<'a> {
    /// The matching rows in the requested order; empty for a count-only query.
    pub rows: Vec<Row<'a>>,
    /// The number of keys in the range, ignoring the limit and the filter.
    pub count: u64,
    /// Whether the limit truncated the result.
    pub more: bool,
}

impl Row<'_> {
    /// Sorts rows by a field. Ties are broken by key, so repeated sorting gives the same result. As
    /// in etcd, the tie-break is ascending even when the sort order is reversed.
    ///
    /// # Errors
    /// If the rows are sorted by value, and a value is unreadable.
    pub fn sort(rows: &mut [Row<'_>], sort: Sort, reverse: bool) -> Result<(), Unreadable> {
        let compare: fn(&Row<'_>, &Row<'_>) -> _ = match sort {
            Sort::Key => |a, b| a.key.cmp(b.key),
            Sort::Version => |a, b| a.version.cmp(&b.version),
            Sort::CreateRevision => |a, b| a.create_revision.cmp(&b.create_revision),
            Sort::Revision => |a, b| a.revision.cmp(&b.revision),
            Sort::Value => return value_order::sort(rows, reverse).map(drop),
        };
        rows.sort_unstable_by(|a, b| {
            if reverse { compare(b, a) } else { compare(a, b) }.then_with(|| a.key.cmp(b.key))
        });
        Ok(())
    }
}

impl Reader {
    /// Evaluates a [`Select`] at revision `at`, ignoring the revision in the `Select` itself.
    pub fn select(&self, select: &Select<'_>, at: Revision) -> Result<Rows<'_>, Unreadable> {
        self.range(select.keys, at).select(select)
    }
}

impl<'a, 'k> RangeView<'a, 'k> {
    /// Applies the filter, order, limit and mode of a [`Select`] to the rows.
    pub fn select(&self, select: &Select<'_>) -> Result<Rows<'a>, Unreadable> {
        let mut budget = usize::MAX;
        self.select_within(select, &mut budget).ok_or(Unreadable)
    }

    /// Like [`RangeView::select`], but deducts the result's size from `budget`. Returns `None` if
    /// that runs out, or a value to sort by is unreadable.
    pub(super) fn select_within(
        &self,
        select: &Select<'_>,
        budget: &mut usize,
    ) -> Option<Rows<'a>> {
        let reverse = select.reverse && select.sort == Sort::Key;
        Rows::of_ordered(self.rows(reverse), select, reverse, budget)
    }

    /// Iterates over the result of a [`Select`] that is sorted by key, without collecting it.
    pub fn matching(
        &self,
        select: &Select<'_>,
    ) -> impl Iterator<Item = Row<'a>> + Send + use<'a, 'k> {
        let Select { filter, mode, reverse, limit, .. } = *select;
        let limit = if mode == ScanMode::Count { 0 } else { limit };
        self.rows(reverse)
            .filter(move |row| filter.matches(row.revision.0, row.create_revision.0))
            .take(usize::try_from(limit).unwrap_or(usize::MAX))
            .map(
                move |row| {
                    if mode == ScanMode::Keys {
                        Row { value: Value::default(), ..row }
                    } else {
                        row
                    }
                },
            )
    }

    /// The memory that [`RangeView::select`] needs. A short sort buffer is not included, because it
    /// is freed on return.
    pub fn select_bytes(&self, select: &Select<'_>) -> usize {
        let limit = usize::try_from(select.limit).unwrap_or(usize::MAX);
        match select.mode {
            ScanMode::Count => 0,
            _ if limit <= SORTED_MIN / 2 => limit * ROW_BYTES,
            // The list of rows is copied when it grows. Sorting by value later uses that memory.
            _ => limit.saturating_mul(2).min(self.count() as usize) * 2 * ROW_BYTES,
        }
    }
}

impl<'a> Rows<'a> {
    /// Evaluates `select` over rows in ascending key order, or in descending order if
    /// `is_reversed`. Returns `None` if the result would take `budget` bytes or more.
    fn of_ordered(
        mut rows: impl Iterator<Item = Row<'a>>,
        select: &Select<'_>,
        is_reversed: bool,
        budget: &mut usize,
    ) -> Option<Rows<'a>> {
        let limit = usize::try_from(select.limit).unwrap_or(usize::MAX);
        // If the input is already in the requested order, rows past the limit are only counted.
        let is_ordered = select.sort == Sort::Key && select.reverse == is_reversed;
        let visited = match select.mode {
            ScanMode::Count => 0,
            ScanMode::Rows | ScanMode::Keys if is_ordered && select.filter == Filter::ANY => limit,
            ScanMode::Rows | ScanMode::Keys => usize::MAX,
        };

        let mut chosen = Rows::default();
        for row in rows.by_ref().take(visited) {
            chosen.count += 1;
            if !select.filter.matches(row.revision.0, row.create_revision.0) {
                continue;
            }
            if is_ordered && chosen.rows.len() >= limit {
                chosen.more = true;
                break;
            }

            chosen.rows.push(row);
            // Sort and truncate periodically, which bounds the memory of a limited read.
            if !is_ordered && chosen.rows.len() >= limit.saturating_mul(2).max(SORTED_MIN) {
                chosen.order(select, limit).ok()?;
            }
            if chosen.rows.len() * ROW_BYTES >= *budget {
                return None;
            }
        }

        // Count the remaining rows without materializing them.
        let others = rows.count();
        chosen.count += others as u64;
        if others > 0 && select.mode != ScanMode::Count {
            chosen.more = true;
        }

        if !is_ordered {
            chosen.order(select, limit).ok()?;
            chosen.rows.shrink_to_fit();
        }
        if select.mode == ScanMode::Keys {
            for row in &mut chosen.rows {
                row.value = Value::default();
            }
        }

        if !charge_budget(&chosen.rows, budget) {
            return None;
        }
        Some(chosen)
    }

    /// Sorts the rows and truncates them to the limit.
    fn order(&mut self, select: &Select<'_>, limit: usize) -> Result<(), Unreadable> {
        Row::sort(&mut self.rows, select.sort, select.reverse)?;
        self.more |= self.rows.len() > limit;
        self.rows.truncate(limit);
        Ok(())
    }
}

/// Deducts the size of the rows, keys and values from `budget`. Returns whether any budget is left.
pub(crate) fn charge_budget(rows: &[Row<'_>], budget: &mut usize) -> bool {
    let bytes: usize = rows.iter().map(|row| ROW_BYTES + row.key.len() + row.value.len()).sum();
    let left = budget.checked_sub(bytes).filter(|&left| left > 0);
    *budget = left.unwrap_or(0);
    left.is_some()
}

/// The memory of one result row, excluding its key and value.
pub(crate) const ROW_BYTES: usize = size_of::<Row<'static>>();
const _: () = assert!(value_order::BYTES_PER_ROW <= ROW_BYTES);
/// The minimum batch size for sorting. A limited query buffers this many rows, or twice its limit.
const SORTED_MIN: usize = 1024;

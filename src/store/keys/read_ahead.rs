//! Reads many values together: adjacent values share one read, and the device works on the reads in
//! parallel.

use std::borrow::Borrow;
use std::ops::Range;
use std::sync::{Arc, Weak};

use super::extents::{Extent, ValueBytes};
use super::read_cache::CACHED_READ_BYTES_MAX;
use super::reader::Row;
use super::value::{ReadMode, Value};
use crate::batch_size::READ_AHEAD_ROWS;
use crate::store::Unreadable;
use crate::task;

/// The reads that some values need, of which the rest can run on another thread.
pub struct ReadAhead {
    loaded: LoadedValues,
    /// The values that have yet to be read, in the order of their locations. While they wait, they
    /// do not keep an extent that a compaction has replaced.
    pending: Vec<(Weak<Extent>, Range<usize>)>,
}

/// The results of a [`ReadAhead`], in the order of their locations.
#[derive(Default)]
pub struct LoadedValues(Vec<LoadedRange>);

/// One or more adjacent values. It holds their extent, so that the address is not reused.
struct LoadedRange {
    extent: Arc<Extent>,
    range: Range<usize>,
    bytes: ReadResult<'static>,
}

type ReadResult<'a> = Result<ValueBytes<'a>, Unreadable>;

impl ReadAhead {
    /// The most memory that [`ReadAhead::rows`] holds between two rows.
    pub const HELD_BYTES_MAX: usize = 2 * (LOADED_BYTES + GAP_BYTES_MAX);

    /// Reads as many of the values as the event loop's thread may: those in memory, and a limited
    /// number from files that need not wait for the device.
    pub fn start<'a>(values: impl Iterator<Item = Value<'a>>) -> ReadAhead {
        let values = sorted(values);
        let mut rest = &values[..];
        let mut loaded = Vec::new();
        let mut budget_bytes = INLINE_BYTES;
        while let Some((count, range)) = merge(rest, GAP_BYTES_MAX, CACHED_READ_BYTES_MAX) {
            let extent = rest[0].0;
            if range.len() > budget_bytes && extent.is_evicted() {
                break;
            }
            let Some(bytes) = extent.try_read_values(range.clone()) else { break };
            budget_bytes = budget_bytes.saturating_sub(bytes.allocated_bytes());
            loaded.push(LoadedRange { extent: Arc::clone(extent), range, bytes: Ok(bytes) });
            rest = &rest[count..];
        }
        ReadAhead { loaded: LoadedValues(loaded), pending: weak(rest) }
    }

    /// Like [`ReadAhead::start`], but reads nothing yet.
    pub fn plan<'a>(values: impl Iterator<Item = Value<'a>>) -> ReadAhead {
        // Include the values in memory, because they may be evicted before the reads finish.
        ReadAhead { loaded: LoadedValues::default(), pending: weak(&sorted(values)) }
    }

    /// Frees the values that have been read, so that [`ReadAhead::finish`] reads them again.
    pub fn unload(&mut self) {
        let loaded = std::mem::take(&mut self.loaded.0);
        self.pending
            .splice(..0, loaded.into_iter().map(|it| (Arc::downgrade(&it.extent), it.range)));
    }

    /// Whether [`ReadAhead::finish`] returns at once.
    pub fn is_complete(&self) -> bool {
        self.pending.is_empty()
    }

    /// Reads the remaining values, which waits for the device.
    pub fn finish(self) -> LoadedValues {
        let LoadedValues(mut loaded) = self.loaded;
        let upgrade = |(extent, range): (Weak<Extent>, _)| Some((extent.upgrade()?, range));
        let pending: Vec<_> = self.pending.into_iter().filter_map(upgrade).collect();
        let mut rest = &pending[..];
        let mut has_missed = false;
        while let Some((count, range)) = merge(rest, GAP_BYTES_MAX, CACHED_READ_BYTES_MAX) {
            let extent = &rest[0].0;
            let cached = extent.try_read_values(range.clone());
            if cached.is_none() && !has_missed {
                has_missed = true;
                start_io(rest);
            }

            let bytes = cached.map_or_else(|| extent.read_values(range.clone()), Ok);
            if bytes.is_ok() || count == 1 {
                loaded.push(LoadedRange { extent: Arc::clone(extent), range, bytes });
            } else {
                // A lost value must not make its neighbors unreadable.
                for (extent, range) in rest[..count].iter().cloned() {
                    let bytes = extent.read_values(range.clone());
                    loaded.push(LoadedRange { extent, range, bytes });
                }
            }
            rest = &rest[count..];
        }
        LoadedValues(loaded)
    }

    /// Pairs rows with their values, on a thread that may wait. To find the next values in files,
    /// `rows` is called again.
    ///
    /// A slow client holds the iterator, so it keeps only short values from files. A value in
    /// memory would keep its whole extent allocated after an eviction.
    pub fn rows<'a, I: Iterator<Item = Row<'a>>>(
        rows: impl Fn() -> I,
    ) -> impl Iterator<Item = Result<(Row<'a>, ValueBytes<'a>), Unreadable>> {
        let mut to_load = Lookahead::new(LOADED_BYTES);
        let mut to_prefetch = Lookahead::new(PREFETCHED_BYTES);
        let mut loaded = LoadedValues::default();
        rows().enumerate().map(move |(number, row)| {
            // Most requests have only one row.
            if number == 0
                && let Some(value) = row.value.read_cached()
            {
                return Ok((row, value));
            }
            if !row.value.is_in_file() {
                return Ok((row, row.value.read()?));
            }

            let mut prefetch = || {
                let values = to_prefetch.next(number, &rows).unwrap_or_default();
                start_io(&sorted(values.into_iter()));
            };
            if row.value.stored_len() > LOADED_BYTES {
                let mut inline = ReadMode::INLINE;
                let value = inline.read(row.value).or_else(|_| {
                    task::block_on_io(|| {
                        prefetch();
                        row.value.read()
                    })
                });
                return Ok((row, value?));
            }

            if let Some(mut values) = to_load.next(number, &rows) {
                values.retain(|value| value.stored_len() <= LOADED_BYTES && value.is_in_file());
                let reads = ReadAhead::start(values.into_iter());
                loaded = if reads.is_complete() {
                    reads.finish()
                } else {
                    task::block_on_io(|| {
                        prefetch();
                        reads.finish()
                    })
                };
            }
            Ok((row, loaded.read(row.value)?.into_owned()))
        })
    }
}

/// Another pass over the same rows, which runs ahead of the first.
struct Lookahead<I> {
    rows: Option<I>,
    position: usize,
    bytes_max: usize,
}

impl<'a, I: Iterator<Item = Row<'a>>> Lookahead<I> {
    fn new(bytes_max: usize) -> Lookahead<I> {
        Lookahead { rows: None, position: 0, bytes_max }
    }

    /// The values from row `number` on, unless an earlier call has returned that row's value.
    fn next(&mut self, number: usize, rows: impl Fn() -> I) -> Option<Vec<Value<'a>>> {
        let skipped = number.checked_sub(self.position)?;
        let mut values = Vec::new();
        let mut bytes = 0;
        for row in self.rows.get_or_insert_with(rows).skip(skipped) {
            bytes += loaded_bytes(row.value, values.last());
            values.push(row.value);
            if values.len() == READ_AHEAD_ROWS.get() || bytes >= self.bytes_max {
                break;
            }
        }
        self.position = number + values.len();
        Some(values)
    }
}

/// The memory that reading a value takes, including the gap to the previous value, or else the rest
/// of the blocks that contain it.
fn loaded_bytes(value: Value<'_>, previous: Option<&Value<'_>>) -> usize {
    let Some((extent, range)) = value.extent_range() else { return value.stored_len() };
    let gap = match previous.and_then(Value::extent_range) {
        Some((other, near)) if Arc::ptr_eq(extent, other) => {
            range.start.max(near.start).saturating_sub(range.end.min(near.end))
        }
        _ => GAP_BYTES_MAX,
    };
    range.len() + gap.min(GAP_BYTES_MAX)
}

impl LoadedValues {
    pub const NONE: &'static LoadedValues = &LoadedValues(Vec::new());

    /// The plain value, unless it was not loaded and reading it would wait for the disk.
    #[inline]
    pub fn try_read<'a>(&'a self, value: Value<'a>) -> Option<ReadResult<'a>> {
        match self.find(value) {
            Some(stored) => Some(stored.map(|stored| value.decompress(ValueBytes::of(stored)))),
            None => value.read_cached().map(Ok),
        }
    }

    /// The plain value. This may wait for the disk if the value was not loaded.
    #[inline]
    pub fn read<'a>(&'a self, value: Value<'a>) -> ReadResult<'a> {
        self.try_read(value).unwrap_or_else(|| value.read())
    }

    #[inline]
    fn find(&self, value: Value<'_>) -> Option<Result<&[u8], Unreadable>> {
        let (extent, range) = value.extent_range()?;
        let wanted = location(extent, &range);
        let after = self.0.partition_point(|it| location(&it.extent, &it.range) <= wanted);
        let loaded = self.0[..after].last()?;
        if !Arc::ptr_eq(&loaded.extent, extent) || range.end > loaded.range.end {
            return None;
        }
        let start = range.start - loaded.range.start;
        Some(loaded.bytes.as_deref().map(|bytes| &bytes[start..][..range.len()]).map_err(|it| *it))
    }
}

/// The address of a value's extent, and the value's offset in it.
fn location(extent: &Arc<Extent>, range: &Range<usize>) -> (usize, usize) {
    (Arc::as_ptr(extent).addr(), range.start)
}

/// The distinct values that are in extents, in the order of their locations.
fn sorted<'a>(values: impl Iterator<Item = Value<'a>>) -> Vec<(&'a Arc<Extent>, Range<usize>)> {
    let mut values: Vec<_> = values.filter_map(|value| value.extent_range()).collect();
    values.sort_unstable_by_key(|(extent, range)| location(extent, range));
    values.dedup_by_key(|(extent, range)| location(extent, range));
    values
}

fn weak(values: &[(&Arc<Extent>, Range<usize>)]) -> Vec<(Weak<Extent>, Range<usize>)> {
    values.iter().map(|(extent, range)| (Arc::downgrade(extent), range.clone())).collect()
}

/// The number of leading values that one read within these limits covers, and its range.
fn merge(
    values: &[(impl Borrow<Arc<Extent>>, Range<usize>)],
    gap_bytes_max: usize,
    bytes_max: usize,
) -> Option<(usize, Range<usize>)> {
    let ((extent, first), rest) = values.split_first()?;
    let mut range = first.clone();
    let mut count = 1;
    for (other, next) in rest {
        let is_near =
            next.start <= range.end + gap_bytes_max && next.end <= range.start + bytes_max;
        if !is_near || !Arc::ptr_eq(extent.borrow(), other.borrow()) {
            break;
        }
        range.end = next.end;
        count += 1;
    }
    Some((count, range))
}

/// Starts reading the values into the page cache, without waiting for them.
fn start_io(mut values: &[(impl Borrow<Arc<Extent>>, Range<usize>)]) {
    while let Some((count, range)) = merge(values, DEVICE_GAP_BYTES_MAX, DEVICE_REQUEST_BYTES_MAX) {
        values[0].0.borrow().start_read(range);
        values = &values[count..];
    }
}

/// The most that is copied from files and from the read cache on the event loop's thread at a time.
/// It suffices for a page of a scan, even if no two of its values are adjacent.
const INLINE_BYTES: usize = 192 << 10;
/// Copying and verifying this much between two values is cheaper than another system call.
const GAP_BYTES_MAX: usize = 1 << 10;
/// Reading this much between two values is cheaper than another request to the device.
const DEVICE_GAP_BYTES_MAX: usize = 16 << 10;
/// The kernel may truncate a longer read-ahead request.
const DEVICE_REQUEST_BYTES_MAX: usize = 120 << 10;
const LOADED_BYTES: usize = 16 << 10;
const PREFETCHED_BYTES: usize = 2 << 20;

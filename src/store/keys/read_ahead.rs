//! Reads many values from their files together, so that the device works on them in parallel.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;

use super::extents::{Extent, ValueBytes};
use super::reader::Row;
use super::value::Value;
use crate::store::Unreadable;
use crate::task;

/// The reads that some values need, which can run on another thread.
pub struct ReadAhead(BTreeMap<Location, (Arc<Extent>, Range<usize>)>);

/// The results of a [`ReadAhead`]. Each holds its extent, so that the address is not reused.
#[derive(Default)]
pub struct LoadedValues(BTreeMap<Location, (Arc<Extent>, ReadResult<'static>)>);

/// The address of a value's extent, and the value's offset in it.
type Location = (usize, usize);
type ReadResult<'a> = Result<ValueBytes<'a>, Unreadable>;

impl ReadAhead {
    /// Returns `None` if all values are in memory.
    pub fn of<'a>(values: impl Iterator<Item = Value<'a>> + Clone) -> Option<ReadAhead> {
        // Include the values in memory, because they may be evicted before the reads finish.
        values.clone().any(|value| value.is_in_file()).then(|| ReadAhead::new(values))
    }

    fn new<'a>(values: impl Iterator<Item = Value<'a>>) -> ReadAhead {
        let reads = values.filter_map(|value| value.extent_range());
        ReadAhead(reads.map(|(it, at)| (location(it, &at), (Arc::clone(it), at))).collect())
    }

    /// Reads the values, which waits for the device.
    pub fn run(self) -> LoadedValues {
        let mut has_missed = false;
        let loaded = self.0.iter().map(|(&location, (extent, range))| {
            let cached = extent.read_cached(range.clone());
            if cached.is_none() && !std::mem::replace(&mut has_missed, true) {
                self.start();
            }
            (location, (Arc::clone(extent), cached.map_or_else(|| extent.read(range.clone()), Ok)))
        });
        LoadedValues(loaded.collect())
    }

    /// Pairs rows with their values, on a thread that may wait. A miss reads a page of values into
    /// the page cache; to find them, `rows` is called a second time.
    pub fn rows<'a, I: Iterator<Item = Row<'a>>>(
        rows: impl Fn() -> I,
    ) -> impl Iterator<Item = Result<(Row<'a>, ValueBytes<'a>), Unreadable>> {
        let (mut ahead, mut position) = (None, 0);
        rows().enumerate().map(move |(number, row)| {
            if let Some(value) = row.value.read_cached() {
                return Ok((row, value));
            }
            if number >= position {
                let (mut page, mut bytes) = (Vec::new(), 0);
                for next in ahead.get_or_insert_with(&rows).skip(number - position) {
                    page.push(next.value);
                    bytes += next.value.stored_len();
                    if page.len() == PAGE_ROWS || bytes >= PAGE_BYTES {
                        break;
                    }
                }
                position = number + page.len();
                task::block_on_io(|| ReadAhead::new(page.into_iter()).fill_page_cache());
            }
            Ok((row, row.value.read()?))
        })
    }

    fn fill_page_cache(&self) {
        self.start();
        // Ignore errors: the later read reports them.
        self.0.values().for_each(|(extent, range)| _ = extent.read(range.clone()));
    }

    /// Starts the I/O without waiting for it. Nearby values share one request to the device.
    fn start(&self) {
        let mut reads = self.0.values().peekable();
        while let Some((extent, first)) = reads.next() {
            let mut range = first.clone();
            while let Some((_, next)) = reads.next_if(|(other, next)| {
                Arc::ptr_eq(extent, other)
                    && next.start <= range.end + GAP_BYTES_MAX
                    && next.end <= range.start + REQUEST_BYTES_MAX
            }) {
                range.end = next.end;
            }
            extent.start_read(range);
        }
    }
}

impl LoadedValues {
    /// The plain value, unless it was not loaded and reading it would wait for the disk.
    #[inline]
    pub fn try_read<'a>(&self, value: Value<'a>) -> Option<ReadResult<'a>> {
        match value.extent_range().and_then(|(it, at)| self.0.get(&location(it, &at))) {
            Some((_, stored)) => Some(stored.clone().map(|stored| value.decompress(stored))),
            None => value.read_cached().map(Ok),
        }
    }

    /// The plain value. This may wait for the disk if the value was not loaded.
    #[inline]
    pub fn read<'a>(&self, value: Value<'a>) -> ReadResult<'a> {
        self.try_read(value).unwrap_or_else(|| value.read())
    }
}

fn location(extent: &Arc<Extent>, range: &Range<usize>) -> Location {
    (Arc::as_ptr(extent).addr(), range.start)
}

const PAGE_ROWS: usize = 512;
const PAGE_BYTES: usize = 2 << 20;
/// Reading this much between two values is cheaper than another request to the device.
const GAP_BYTES_MAX: usize = 16 << 10;
/// The kernel may truncate a longer read-ahead request.
const REQUEST_BYTES_MAX: usize = 120 << 10;

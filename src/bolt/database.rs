//! Reads a bbolt database from untrusted bytes.

use std::cell::Cell;
use std::io;

use super::Error;
use super::format::{
    BRANCH, BUCKET, ENTRY_BYTES, HEADER_BYTES, Header, LEAF, META_BYTES, Meta, number,
};

/// A callback that fills a buffer from a file offset.
type Read<'f> = Box<dyn Fn(u64, &mut [u8]) -> io::Result<()> + 'f>;

/// A read-only bbolt database.
pub struct Database<'f> {
    read: Read<'f>,
    meta: Cell<Meta>,
    /// Whether another process may commit transactions while the file is read.
    is_live: bool,
    /// Set when such a commit has interrupted a traversal.
    was_interrupted: Cell<bool>,
}

/// A key-value pair in a bucket.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Row<'a> {
    /// The file offset of the row's page entry, for error messages.
    pub offset: u64,
    pub key: &'a [u8],
    pub value: &'a [u8],
}

/// A branch or leaf page in memory, or the page of an inline bucket.
struct Page<'a> {
    /// The page's offset in the file.
    offset: u64,
    bytes: &'a [u8],
    header: Header,
}

/// A bucket's serialized form, as stored in bbolt's root bucket, and its file offset.
struct Bucket {
    offset: u64,
    value: Vec<u8>,
}

/// An in-order traversal of the rows of a bucket.
struct Walk<'d, V> {
    database: &'d Database<'d>,
    /// The number of pages that the traversal may still read. A valid tree visits each page at most
    /// once, so this limit detects cycles.
    pages_left: u64,
    last_key: Option<Vec<u8>>,
    /// Whether the rows up to `last_key` are being skipped.
    is_resuming: bool,
    /// Called with each row, and whether its value is a bucket.
    visit: V,
}

impl<'f> Database<'f> {
    /// Opens a file of length `bytes`. `read` fills a buffer from an offset within the file.
    ///
    /// # Errors
    /// [`Error`] if the file is unreadable, corrupt or not a bbolt database.
    pub fn open(
        bytes: u64,
        read: impl Fn(u64, &mut [u8]) -> io::Result<()> + 'f,
    ) -> Result<Database<'f>, Error> {
        let meta = Cell::new(current_meta(bytes, &read)?);
        Ok(Database { read: Box::new(read), meta, is_live: false, was_interrupted: false.into() })
    }

    /// Like [`Database::open`], for a file that bbolt is writing to. Each row is intact, but the
    /// rows may belong to different transactions.
    ///
    /// # Errors
    /// As [`Database::open`].
    pub fn open_live(
        read: impl Fn(u64, &mut [u8]) -> io::Result<()> + 'f,
    ) -> Result<Database<'f>, Error> {
        Ok(Database { is_live: true, ..Database::open(u64::MAX, read)? })
    }

    /// Whether the file may change while it is read.
    pub fn is_live(&self) -> bool {
        self.is_live
    }

    /// Calls `visit` with each row of a bucket, in key order. A missing bucket is treated as empty.
    ///
    /// # Errors
    /// [`Error`], or the first error from `visit`.
    pub fn rows<E: From<Error>>(
        &self,
        bucket: &[u8],
        visit: impl FnMut(Row<'_>) -> Result<(), E>,
    ) -> Result<(), E> {
        self.rows_after(bucket, None, visit)
    }

    /// Like [`Database::rows`], but skips the pages and rows up to the key `after`.
    ///
    /// # Errors
    /// As [`Database::rows`].
    pub fn rows_after<E: From<Error>>(
        &self,
        bucket: &[u8],
        after: Option<Vec<u8>>,
        mut visit: impl FnMut(Row<'_>) -> Result<(), E>,
    ) -> Result<(), E> {
        let rows = |row: Row<'_>, is_bucket: bool| {
            if is_bucket {
                Err(Error::at(row.offset, "unexpected nested bucket").into())
            } else {
                visit(row)
            }
        };
        let mut walk = Walk { is_resuming: after.is_some(), last_key: after, ..self.walk(rows) };
        let mut stalls = 0;
        loop {
            let walked = walk.bucket(bucket);
            stalls = if walk.is_resuming { stalls + 1 } else { 0 };
            if !self.was_interrupted.take() || stalls > STALLS_MAX {
                return walked;
            }
            (walk.pages_left, walk.is_resuming) = (self.meta.get().pages, true);
        }
    }

    /// Checks that the pages read so far are intact. bbolt overwrites the pages of a transaction
    /// only after it has committed a later one.
    fn check_unchanged(&self) -> Result<(), Error> {
        if self.is_live {
            let current = current_meta(u64::MAX, &self.read);
            if !current.is_ok_and(|current| self.meta.replace(current) == current) {
                self.was_interrupted.set(true);
                return Err(io::Error::other("the file changes faster than it can be read").into());
            }
        }
        Ok(())
    }

    /// Looks up a bucket in the root bucket.
    fn bucket(&self, name: &[u8]) -> Result<Option<Bucket>, Error> {
        let mut found = None;
        let mut walk = self.walk(|row: Row<'_>, is_bucket: bool| {
            if row.key == name && is_bucket {
                found = Some(Bucket { offset: row.offset, value: row.value.to_vec() });
            }
            Ok::<_, Error>(())
        });
        walk.tree(self.meta.get().root, 0, 0)?;
        Ok(found)
    }

    fn walk<V>(&self, visit: V) -> Walk<'_, V> {
        Walk {
            database: self,
            pages_left: self.meta.get().pages,
            last_key: None,
            is_resuming: false,
            visit,
        }
    }

    /// Reads page `id` into `buffer`. `from` is the offset of the referring entry, for errors.
    fn read<'b>(&self, id: u64, from: u64, buffer: &'b mut Vec<u8>) -> Result<Page<'b>, Error> {
        let page_bytes = u64::from(self.meta.get().page_bytes);
        if id >= self.meta.get().pages {
            return Err(Error::at(from, "a page is past the end of the file"));
        }
        let offset = id * page_bytes;
        buffer.resize(page_bytes as usize, 0);
        (self.read)(offset, buffer)?;
        let header = Header::decode(buffer);
        if header.id != id {
            return Err(Error::at(offset, "a page has the wrong ID"));
        }
        let count = 1 + u64::from(header.overflow);
        if count > self.meta.get().pages - id || count * page_bytes > LONG_PAGE_BYTES_MAX {
            return Err(Error::at(offset, "a page is too long"));
        }
        if count > 1 {
            buffer.resize((count * page_bytes) as usize, 0);
            (self.read)(offset + page_bytes, &mut buffer[page_bytes as usize..])?;
        }
        Page::of(offset, buffer)
    }
}

impl<V, E> Walk<'_, V>
where
    V: FnMut(Row<'_>, bool) -> Result<(), E>,
    E: From<Error>,
{
    fn bucket(&mut self, name: &[u8]) -> Result<(), E> {
        let Some(Bucket { offset, value }) = self.database.bucket(name)? else { return Ok(()) };
        if value.len() < BUCKET_BYTES {
            return Err(Error::at(offset, "a bucket has no root page").into());
        }
        match number(&value, 0, 8) {
            0 => self.page(&Page::of(offset, &value[BUCKET_BYTES..])?, DEPTH_MAX),
            root => self.tree(root, offset, 0),
        }
    }

    fn has_visited(&self, key: &[u8]) -> bool {
        self.last_key.as_ref().is_some_and(|last| &last[..] >= key)
    }

    /// Visits the rows in the subtree of page `id`. `from` is the offset of the referring entry.
    fn tree(&mut self, id: u64, from: u64, depth: usize) -> Result<(), E> {
        let mut buffer = Vec::new();
        let page = self.database.read(id, from, &mut buffer);
        self.database.check_unchanged()?;
        let page = page?;
        let left = self.pages_left.checked_sub(1 + u64::from(page.header.overflow));
        match left {
            Some(left) if depth < DEPTH_MAX => self.pages_left = left,
            Some(_) | None => return Err(Error::at(from, "the pages form a cycle").into()),
        }
        self.page(&page, depth)
    }

    fn page(&mut self, page: &Page<'_>, depth: usize) -> Result<(), E> {
        let mut bytes_left = page.bytes.len();
        for index in 0..usize::from(page.header.count) {
            let entry = HEADER_BYTES + index * ENTRY_BYTES;
            let from = page.offset + entry as u64;
            if page.header.kind == BRANCH {
                let end = page.branch_key(index + 1).filter(|_| self.is_resuming);
                if !end.is_some_and(|end| self.has_visited(end)) {
                    self.tree(number(page.bytes, entry + 8, 8), from, depth + 1)?;
                }
                continue;
            }
            let (row, is_bucket) = page.row(entry)?;
            // Reject overlapping rows, so that a small file cannot expand into much more data.
            let rest = bytes_left.checked_sub(row.key.len() + row.value.len());
            bytes_left = rest.ok_or_else(|| Error::at(from, "rows overlap"))?;
            if self.has_visited(row.key) {
                if self.is_resuming {
                    continue;
                }
                return Err(Error::at(from, "the keys are not in order").into());
            }
            self.is_resuming = false;
            let last = self.last_key.get_or_insert_default();
            last.clear();
            last.extend_from_slice(row.key);
            (self.visit)(row, is_bucket)?;
        }
        Ok(())
    }
}

impl<'a> Page<'a> {
    /// Parses a branch or leaf page.
    fn of(offset: u64, bytes: &'a [u8]) -> Result<Page<'a>, Error> {
        if bytes.len() < HEADER_BYTES {
            return Err(Error::at(offset, "a page is too short"));
        }
        let header = Header::decode(bytes);
        if header.kind != BRANCH && header.kind != LEAF {
            return Err(Error::at(offset, "a page is neither branch nor leaf"));
        }
        if bytes.len() < HEADER_BYTES + usize::from(header.count) * ENTRY_BYTES {
            return Err(Error::at(offset, "a page is too short for its entries"));
        }
        Ok(Page { offset, bytes, header })
    }

    /// The first key of a branch's child, if that child exists.
    fn branch_key(&self, index: usize) -> Option<&'a [u8]> {
        let entry =
            (index < self.header.count.into()).then_some(HEADER_BYTES + index * ENTRY_BYTES)?;
        let [distance, bytes] = [0, 4].map(|at| number(self.bytes, entry + at, 4) as usize);
        self.bytes[entry..].get(distance..)?.get(..bytes)
    }

    /// The row of the leaf entry at page offset `entry`, and whether its value is a bucket.
    fn row(&self, entry: usize) -> Result<(Row<'a>, bool), Error> {
        let offset = self.offset + entry as u64;
        let [flags, distance, key, value] =
            [0, 4, 8, 12].map(|at| number(self.bytes, entry + at, 4));
        // The offset and lengths are 32-bit values, so their 64-bit sums cannot overflow.
        let start = entry as u64 + distance;
        if start + key + value > self.bytes.len() as u64 {
            return Err(Error::at(offset, "a row extends past the end of its page"));
        }
        let rows = &self.bytes[start as usize..(start + key + value) as usize];
        let (key, value) = rows.split_at(key as usize);
        Ok((Row { offset, key, value }, flags & u64::from(BUCKET) != 0))
    }
}

/// Reads the newer meta page of a file of length `bytes`.
fn current_meta(
    bytes: u64,
    read: &impl Fn(u64, &mut [u8]) -> io::Result<()>,
) -> Result<Meta, Error> {
    let meta = |offset: u64| {
        let mut page = [0; META_BYTES];
        if bytes < offset + META_BYTES as u64 {
            return Err(Error::at(bytes, "the file is truncated"));
        }
        read(offset, &mut page)?;
        Meta::decode(&page, offset)
    };
    let first = meta(0)?;
    let second = meta(u64::from(first.page_bytes))?;
    let meta = if second.transaction > first.transaction { second } else { first };
    let is_complete =
        meta.pages.checked_mul(meta.page_bytes.into()).is_some_and(|all| all <= bytes);
    if !is_complete || second.page_bytes != first.page_bytes {
        return Err(Error::at(bytes, "the file has the wrong length"));
    }
    Ok(meta)
}

/// How often in a row a traversal may be interrupted before it reaches a new row.
const STALLS_MAX: u32 = 10_000;
/// The size of the header of a bucket's value: root page and sequence number.
const BUCKET_BYTES: usize = 16;
/// An upper bound on tree depth: a branch has at least two children, and a file under 2^48 pages.
const DEPTH_MAX: usize = 48;
/// The size limit of an overflow page: bbolt puts up to four rows on one, and values reach 64 MiB.
const LONG_PAGE_BYTES_MAX: u64 = 512 << 20;

//! Reads a bbolt database from untrusted bytes.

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
    meta: Meta,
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
        Ok(Database { read: Box::new(read), meta })
    }

    /// Calls `visit` with each row of a bucket, in key order. A missing bucket is treated as empty.
    ///
    /// # Errors
    /// [`Error`], or the first error from `visit`.
    pub fn rows<E: From<Error>>(
        &self,
        bucket: &[u8],
        mut visit: impl FnMut(Row<'_>) -> Result<(), E>,
    ) -> Result<(), E> {
        let Some(Bucket { offset, value }) = self.bucket(bucket)? else { return Ok(()) };
        let rows = |row: Row<'_>, is_bucket: bool| {
            if is_bucket {
                Err(Error::at(row.offset, "unexpected nested bucket").into())
            } else {
                visit(row)
            }
        };
        let mut walk = self.walk(rows);
        if value.len() < BUCKET_BYTES {
            return Err(Error::at(offset, "a bucket has no root page").into());
        }
        match number(&value, 0, 8) {
            0 => walk.page(&Page::of(offset, &value[BUCKET_BYTES..])?, DEPTH_MAX),
            root => walk.tree(root, offset, 0),
        }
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
        walk.tree(self.meta.root, 0, 0)?;
        Ok(found)
    }

    fn walk<V>(&self, visit: V) -> Walk<'_, V> {
        Walk { database: self, pages_left: self.meta.pages, last_key: None, visit }
    }

    /// Reads page `id` into `buffer`. `from` is the offset of the referring entry, for errors.
    fn read<'b>(&self, id: u64, from: u64, buffer: &'b mut Vec<u8>) -> Result<Page<'b>, Error> {
        let page_bytes = u64::from(self.meta.page_bytes);
        if id >= self.meta.pages {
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
        if count > self.meta.pages - id || count * page_bytes > LONG_PAGE_BYTES_MAX {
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
    /// Visits the rows in the subtree of page `id`. `from` is the offset of the referring entry.
    fn tree(&mut self, id: u64, from: u64, depth: usize) -> Result<(), E> {
        let mut buffer = Vec::new();
        let page = self.database.read(id, from, &mut buffer)?;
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
                self.tree(number(page.bytes, entry + 8, 8), from, depth + 1)?;
                continue;
            }
            let (row, is_bucket) = page.row(entry)?;
            // Reject overlapping rows, so that a small file cannot expand into much more data.
            let rest = bytes_left.checked_sub(row.key.len() + row.value.len());
            bytes_left = rest.ok_or_else(|| Error::at(from, "rows overlap"))?;
            if self.last_key.as_ref().is_some_and(|last| &last[..] >= row.key) {
                return Err(Error::at(from, "the keys are not in order").into());
            }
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

/// The size of the header of a bucket's value: root page and sequence number.
const BUCKET_BYTES: usize = 16;
/// An upper bound on tree depth: a branch has at least two children, and a file under 2^48 pages.
const DEPTH_MAX: usize = 48;
/// The size limit of an overflow page: bbolt puts up to four rows on one, and values reach 64 MiB.
const LONG_PAGE_BYTES_MAX: u64 = 512 << 20;

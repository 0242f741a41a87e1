//! Writes a bbolt database sequentially, without seeking.

use std::io::{self, Write};

use super::format::{BUCKET, FREE_LIST, Header, Meta, PAGE_BYTES};
use super::tree::{Pages, Tree};

/// The root page and page count of a database, which the meta pages need before the other pages are
/// written. The same rows always give the same layout, so a database is written twice: first to
/// [`io::sink`] with the default layout, then with the layout that [`Writer::finish`] returned.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Layout {
    /// The root page of the root bucket.
    root: u64,
    /// The number of pages in the file.
    pages: u64,
}

impl Layout {
    pub fn bytes(self) -> u64 {
        self.pages * PAGE_BYTES as u64
    }
}

/// A streaming writer of a bbolt database.
pub struct Writer<W> {
    pages: Pages<W>,
    layout: Layout,
    /// The root bucket, which lists the finished buckets.
    buckets: Tree,
    /// The name and tree of the bucket being written.
    open: Option<(Vec<u8>, Tree)>,
}

impl<W: Write> Writer<W> {
    /// Starts a file. `out` should be buffered, because it gets several small writes per page.
    ///
    /// # Errors
    /// Errors of `out`.
    pub fn new(out: W, layout: Layout) -> io::Result<Writer<W>> {
        let mut pages = Pages::new(out);
        let Layout { root, pages: count } = layout;
        for (id, transaction) in [(0, 1), (1, 0)] {
            let page_bytes = PAGE_BYTES as u32;
            let meta = Meta { page_bytes, root, free_list: 2, pages: count, transaction };
            pages.add([&meta.encode(id), &[]])?;
        }
        let free_list = Header { id: 2, kind: FREE_LIST, count: 0, overflow: 0 };
        pages.add([&free_list.encode(), &[]])?;
        Ok(Writer { pages, layout, buckets: Tree::new(), open: None })
    }

    /// Starts the next bucket.
    ///
    /// # Errors
    /// Errors of the underlying writer.
    ///
    /// # Panics
    /// If bucket names are not in ascending order.
    pub fn bucket(&mut self, name: &[u8]) -> io::Result<()> {
        self.end_bucket()?;
        self.open = Some((name.to_vec(), Tree::new()));
        Ok(())
    }

    /// Appends a row to the current bucket.
    ///
    /// # Errors
    /// Errors of the underlying writer.
    ///
    /// # Panics
    /// If no bucket was started, if the key is out of order, empty or longer than 32 KiB, or if the
    /// value is 4 GiB or larger.
    pub fn put(&mut self, key: &[u8], value: &[u8]) -> io::Result<()> {
        let (_, tree) = self.open.as_mut().expect("a bucket must be started before adding rows");
        tree.put(0, key, value, &mut self.pages)
    }

    /// Writes the remaining pages and returns the actual layout.
    ///
    /// # Errors
    /// Errors of the underlying writer.
    ///
    /// # Panics
    /// If the actual layout differs from a non-default layout passed to [`Writer::new`].
    pub fn finish(mut self) -> io::Result<Layout> {
        self.end_bucket()?;
        let root = self.buckets.finish(&mut self.pages)?;
        self.pages.flush()?;
        let layout = Layout { root, pages: self.pages.next };
        let is_first = self.layout == Layout::default();
        assert!(is_first || self.layout == layout, "wrote {layout:?}, expected {:?}", self.layout);
        Ok(layout)
    }

    fn end_bucket(&mut self) -> io::Result<()> {
        let Some((name, tree)) = self.open.take() else { return Ok(()) };
        let root = tree.finish(&mut self.pages)?;
        let value = [root.to_le_bytes(), [0; 8]].concat();
        self.buckets.put(BUCKET, &name, &value, &mut self.pages)
    }
}

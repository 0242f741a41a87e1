//! The operations that every kind of target provides.

use std::io;

use bytes::Bytes;

use crate::backup::error::Error;

/// A store of immutable objects. An object appears completely or not at all.
pub(crate) trait Backend: Send + Sync {
    /// Creates a timeline's directory, without which a directory target rejects writes.
    fn create_dir(&self, dir: &str) -> Result<(), Error>;
    /// Durably creates an object. Never replaces one.
    fn put(&self, key: &str, content: Bytes) -> Result<(), Error>;
    /// Like [`Backend::put`], but streams the content, which is about `bytes` long.
    fn upload(&self, key: &str, bytes: u64, source: Source<'_>) -> Result<(), Error>;
    /// Reads a whole object. One that exceeds `bytes_max` is corrupt.
    fn get(&self, key: &str, bytes_max: u64) -> Result<Bytes, Error>;
    fn open(&self, key: &str) -> Result<Box<dyn ObjectReader>, Error>;
    /// Returns the next objects in `dir`. A page of any length may have a successor.
    fn list(&self, dir: &str, cursor: &Cursor) -> Result<Page, Error>;
    /// The sorted names of the top-level directories.
    fn list_dirs(&self) -> Result<Vec<String>, Error>;
    /// Deletes objects, in any order. A missing object is not an error.
    fn delete(&self, keys: &[String]) -> Result<(), Error>;
}

/// A function that returns the next bytes of an upload: as many as requested, except at the end.
pub(crate) type Source<'a> = &'a mut dyn FnMut(u64) -> Result<Vec<u8>, Error>;

/// An open object, which several threads may read.
pub(crate) trait ObjectReader: Send + Sync {
    fn bytes(&self) -> u64;
    /// Fills `buffer` from `offset`. A short read is an error.
    fn read_at(&self, offset: u64, buffer: &mut [u8]) -> io::Result<()>;
}

/// A part of a listing.
pub(crate) struct Page {
    /// The objects in name order.
    pub(crate) objects: Box<dyn Iterator<Item = Result<Object, Error>>>,
    /// Where the listing continues, unless it is complete.
    pub(crate) next: Option<Cursor>,
}

impl Page {
    pub(super) fn empty(next: Option<Cursor>) -> Page {
        Page { objects: Box::new(std::iter::empty()), next }
    }
}

/// A position in a listing.
pub(crate) struct Cursor {
    /// Only names that sort after this string remain to be listed.
    pub(super) after: String,
    /// The continuation token of an S3 server.
    pub(super) token: Option<String>,
}

impl Cursor {
    pub(super) fn after(after: String) -> Cursor {
        Cursor { after, token: None }
    }
}

/// An entry of a listing.
#[derive(Clone, Debug)]
pub(crate) struct Object {
    /// The last component of the key.
    pub(crate) name: String,
    pub(crate) bytes: u64,
    /// The modification time in Unix milliseconds, by the target's clock.
    pub(crate) modified_ms: u64,
}

/// Why an object that exceeds the size limit of a read is corrupt.
pub(super) const TOO_LARGE: &str = "the object is larger than expected";

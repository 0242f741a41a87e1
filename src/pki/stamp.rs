//! Detects whether credential files have changed since they were read.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use super::files::REVOCATION_LISTS;

/// The file metadata of `ca.crt`, `crl.pem`, `NAME.crt` and `NAME.key`. Reading it costs four
/// system calls.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Stamp([Option<File>; 4]);

/// The mtime (seconds and nanoseconds), inode number and size.
type File = (i64, i64, u64, u64);

impl Stamp {
    /// Reads the current metadata of the files.
    pub fn of(dir: &Path, name: &str) -> Stamp {
        let certificate = format!("{name}.crt");
        let key = format!("{name}.key");
        Stamp(["ca.crt", REVOCATION_LISTS, &certificate, &key].map(|file| {
            let found = fs::metadata(dir.join(file)).ok()?;
            Some((found.mtime(), found.mtime_nsec(), found.ino(), found.len()))
        }))
    }
}

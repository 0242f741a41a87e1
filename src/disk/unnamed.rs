//! Temporary files without a name, which the kernel frees when they are closed.

use std::fs::File;
use std::io::Write;
use std::path::Path;
use std::sync::Arc;

use super::{Error, Result};

/// Writes `parts` to a new file in the directory `near`, or else in its closest existing ancestor.
///
/// # Errors
/// [`Error::Io`], even for a full disk, because nothing waits for space to be freed.
pub fn write_unnamed(near: &Path, parts: &[&[u8]]) -> Result<File> {
    let dir = near.ancestors().find(|path| path.is_dir()).unwrap_or(Path::new("."));
    let written = tempfile::tempfile_in(dir).and_then(|mut file| {
        parts.iter().try_for_each(|part| file.write_all(part))?;
        // Dirty pages would count against a container's memory limit.
        file.sync_data().map(|()| file)
    });
    let op = "write a temporary file in";
    written.map_err(|source| Error::Io { op, path: dir.to_owned(), source: Arc::new(source) })
}

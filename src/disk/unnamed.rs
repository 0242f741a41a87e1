//! Temporary files without a name, which the kernel frees when they are closed.

use std::io::{self, Write};
use std::path::Path;
use std::sync::Arc;

use super::os::OsFile;
use super::{File, process};

/// Writes `bytes` to a new file in the directory `near`, or else in its closest existing ancestor.
///
/// # Errors
/// I/O errors. A nearly full disk counts as full, because other programs may be using it.
pub fn write_unnamed(near: &Path, bytes: &[u8]) -> io::Result<Arc<dyn File>> {
    let dir = near.ancestors().find(|path| path.is_dir()).unwrap_or(Path::new("."));
    if process::space(dir).is_ok_and(|it| it.free_bytes < FREE_BYTES_MIN.min(it.size_bytes / 16)) {
        return Err(io::Error::new(io::ErrorKind::StorageFull, "the disk is nearly full"));
    }
    let mut file = tempfile::tempfile_in(dir)?;
    file.write_all(bytes)?;
    // Dirty pages would count against a container's memory limit.
    file.sync_data()?;
    Ok(Arc::new(OsFile::new(file, dir)))
}

const FREE_BYTES_MIN: u64 = 128 << 20;

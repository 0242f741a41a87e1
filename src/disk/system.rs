//! Safe wrappers for system calls that our dependencies do not wrap.

use std::fs::File;
use std::io;
use std::os::fd::AsRawFd;

/// Writes a file range back from the page cache to the device, and waits for completion. The data
/// can still be lost in a power failure. Unlike fsync, this does not flush the device's cache,
/// which would delay the fsyncs of other files.
pub(super) fn write_back(file: &File, offset: u64, bytes: u64) -> io::Result<()> {
    let out_of_range = |_| io::Error::from(io::ErrorKind::InvalidInput);
    let offset = i64::try_from(offset).map_err(out_of_range)?;
    let bytes = i64::try_from(bytes).map_err(out_of_range)?;
    let all = libc::SYNC_FILE_RANGE_WAIT_BEFORE
        | libc::SYNC_FILE_RANGE_WRITE
        | libc::SYNC_FILE_RANGE_WAIT_AFTER;
    // SAFETY: the descriptor is open as long as `file` is borrowed, and no pointers are passed.
    let done = unsafe { libc::sync_file_range(file.as_raw_fd(), offset, bytes, all) };
    match (done, io::Error::last_os_error()) {
        (0, _) => Ok(()),
        // Some file systems and sandboxes do not support sync_file_range.
        (_, error) if is_unsupported(&error) => file.sync_data(),
        (_, error) => Err(error),
    }
}

fn is_unsupported(error: &io::Error) -> bool {
    let codes = [libc::ENOSYS, libc::EOPNOTSUPP, libc::EINVAL, libc::ESPIPE, libc::EPERM];
    error.raw_os_error().is_some_and(|code| codes.contains(&code))
}

/// Whether this is the only open handle to the file, in any process.
pub(super) fn is_only_handle(file: &File) -> bool {
    // The kernel grants a write lease only if no other descriptor has the file open.
    let set = |lease: libc::c_int| {
        // SAFETY: the descriptor is open as long as `file` is borrowed, and no pointers are passed.
        unsafe { libc::fcntl(file.as_raw_fd(), libc::F_SETLEASE, lease) }
    };
    set(libc::F_WRLCK) == 0 && set(libc::F_UNLCK) == 0
}

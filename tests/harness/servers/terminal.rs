//! A pseudo-terminal, for output that a program prints only for a person.

use std::fs::File;
use std::io;
use std::os::fd::{AsRawFd, FromRawFd};
use std::os::unix::fs::OpenOptionsExt;

/// Returns the end from which a test reads, and the end that a process gets as its output. It is
/// no controlling terminal, so closing it sends no signal.
pub(crate) fn open() -> (File, File) {
    let mut options = File::options();
    let reader = options.read(true).write(true).custom_flags(libc::O_NOCTTY).open("/dev/ptmx");
    let reader = reader.unwrap();
    let flags = libc::O_RDWR | libc::O_NOCTTY | libc::O_CLOEXEC;
    // SAFETY: Both calls take an open descriptor, and access no memory of this process.
    let peer = unsafe {
        libc::unlockpt(reader.as_raw_fd());
        libc::ioctl(reader.as_raw_fd(), libc::TIOCGPTPEER, flags)
    };
    assert!(peer >= 0, "cannot open a terminal: {}", io::Error::last_os_error());
    // SAFETY: The descriptor is new, and has no other owner.
    (reader, unsafe { File::from_raw_fd(peer) })
}

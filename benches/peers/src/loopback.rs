//! The MTU of the loopback interface.

use std::net::UdpSocket;
use std::os::fd::AsRawFd;
use std::{io, mem};

/// Asks the kernel through a socket, because `/sys` may describe another network namespace.
pub fn mtu() -> io::Result<i32> {
    let socket = UdpSocket::bind("127.0.0.1:0")?;
    // SAFETY: An `ifreq` consists of integers and a pointer, for which zero is valid.
    let mut request: libc::ifreq = unsafe { mem::zeroed() };
    request.ifr_name[..2].copy_from_slice(&b"lo".map(|byte| byte as libc::c_char));

    // SAFETY: The request outlives the call, and its name ends with a zero byte.
    if unsafe { libc::ioctl(socket.as_raw_fd(), libc::SIOCGIFMTU as _, &raw mut request) } != 0 {
        return Err(io::Error::last_os_error());
    }
    // SAFETY: The call has set this field of the union.
    Ok(unsafe { request.ifr_ifru.ifru_mtu })
}

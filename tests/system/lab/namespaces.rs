//! The Linux namespaces that separate a run from its host, and its machines from each other.

use std::fs::File;
use std::io;
use std::net::Ipv4Addr;
use std::os::fd::AsRawFd;
use std::os::unix::fs::OpenOptionsExt;
use std::os::unix::process::CommandExt;
use std::process::Command;

use harness::mounts::run;

pub(super) const DEVICE: &str = "eth0";

pub(super) struct NetworkNamespace(File);

impl NetworkNamespace {
    /// Moves the calling thread to a new namespace. Its only link is the returned TUN device.
    pub(super) fn enter_new(ip: Ipv4Addr) -> io::Result<(NetworkNamespace, File)> {
        // SAFETY: the call takes no pointer, and moves only this thread.
        check(unsafe { libc::unshare(libc::CLONE_NEWNET) })?;
        let device = create_device()?;
        for words in [
            "link set lo up".to_owned(),
            format!("address add {ip}/24 dev {DEVICE}"),
            format!("link set {DEVICE} up txqueuelen 10000"),
        ] {
            run(Command::new("ip").args(words.split(' ')));
        }
        Ok((NetworkNamespace(File::open("/proc/thread-self/ns/net")?), device))
    }

    /// Makes the command's process start in this namespace.
    pub(super) fn confine(&self, command: &mut Command) {
        let namespace = self.0.try_clone().unwrap();
        // SAFETY: the closure only calls `setns`, which is async-signal-safe, on a file it owns.
        unsafe {
            command.pre_exec(move || check(libc::setns(namespace.as_raw_fd(), libc::CLONE_NEWNET)))
        };
    }
}

fn create_device() -> io::Result<File> {
    let mut options = File::options();
    let device =
        options.read(true).write(true).custom_flags(libc::O_NONBLOCK).open("/dev/net/tun")?;
    // `struct ifreq` starts with the name and the flags.
    let mut request = [0; size_of::<libc::ifreq>()];
    request[..DEVICE.len()].copy_from_slice(DEVICE.as_bytes());
    let flags = (libc::IFF_TUN | libc::IFF_NO_PI | libc::IFF_VNET_HDR) as u16;
    request[libc::IFNAMSIZ..][..2].copy_from_slice(&flags.to_ne_bytes());
    // SAFETY: TUNSETIFF accesses one `ifreq` through the pointer, which refers to a live local.
    check(unsafe { libc::ioctl(device.as_raw_fd(), libc::TUNSETIFF, request.as_mut_ptr()) })?;
    // With segmentation offload, one packet carries many segments. For UDP, it needs Linux 6.2.
    let tcp = libc::TUN_F_CSUM | libc::TUN_F_TSO4;
    let udp = libc::TUN_F_USO4 | libc::TUN_F_USO6;
    set_offloads(&device, tcp | udp).or_else(|_| set_offloads(&device, tcp))?;
    Ok(device)
}

fn set_offloads(device: &File, flags: libc::c_uint) -> io::Result<()> {
    let flags = libc::c_ulong::from(flags);
    // SAFETY: TUNSETOFFLOAD takes its flags by value.
    check(unsafe { libc::ioctl(device.as_raw_fd(), libc::TUNSETOFFLOAD, flags) })
}

fn check(result: libc::c_int) -> io::Result<()> {
    if result == 0 { Ok(()) } else { Err(io::Error::last_os_error()) }
}

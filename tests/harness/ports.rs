//! Allocates ports for test nodes.
//!
//! The ports are below Linux's ephemeral range, which starts at 32768, so a node's port stays free
//! while the node is down. The tests of `quicraft cluster` use a still lower range.

use std::fs;
use std::io::{Seek, Write};
use std::net::Ipv4Addr;
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};

use tokio::net::TcpSocket;

/// Returns a client port and a peer port for each of `n` nodes. All were free when checked.
pub fn free_ports(n: usize) -> Vec<(u16, u16)> {
    (0..n).map(|_| (free_port(), free_port())).collect()
}

/// Returns a port that is currently free for UDP and TCP, and that no test has received recently.
pub fn free_port() -> u16 {
    let next = || FIRST + (next_number("ports") % u64::from(PORTS)) as u16;
    (0..PORTS).map(|_| next()).find(|&port| is_free(port)).expect("no free port")
}

/// Finds a base port for `quicraft cluster`: five consecutive ports are currently free at each of
/// the offsets 0, 100 and 200.
pub fn base_port() -> u16 {
    (0..100)
        // Stay below the range of `free_port`.
        .map(|_| next_number("port-ranges") * 210 % 7800)
        .map(|offset| 20_000 + offset as u16)
        .find(|&port| (0..5).all(|n| [0, 100, 200].iter().all(|more| is_free(port + n + more))))
        .expect("no free port range")
}

/// Increments a counter that this user's test programs share, because they may run concurrently.
/// The counter is the length of a file, and its inode gives each user a different start.
fn next_number(counter: &str) -> u64 {
    let name = format!("quicraft-test-{counter}-{}", rustix::process::geteuid().as_raw());
    let mut options = fs::File::options();
    options.append(true).create(true).custom_flags(libc::O_NOFOLLOW);
    let mut file = options.open(std::env::temp_dir().join(name)).unwrap();
    file.write_all(b".").unwrap();
    file.metadata().unwrap().ino() % 1000 * 500 + file.stream_position().unwrap()
}

/// Whether a port is free for UDP and TCP.
///
/// The check must not occupy the port, because a child that another thread is spawning keeps a copy
/// of every socket until its `exec`. With `SO_REUSEADDR`, only a listener occupies a TCP port.
pub fn is_free(port: u16) -> bool {
    let tcp = TcpSocket::new_v4().unwrap();
    tcp.set_reuseaddr(true).unwrap();
    let suffix = format!(":{port:04X}");
    let has_port = |table: &str| {
        let text = fs::read_to_string(table).unwrap_or_default();
        let mut addresses = text.lines().filter_map(|line| line.split_whitespace().nth(1));
        addresses.any(|local| local.ends_with(&suffix))
    };
    tcp.bind((Ipv4Addr::LOCALHOST, port).into()).is_ok()
        && !["/proc/net/udp", "/proc/net/udp6"].into_iter().any(has_port)
}

const FIRST: u16 = 28_100;
const PORTS: u16 = 4600;

//! Neighbors without power, which do not respond to ARP.
//!
//! The kernel holds the datagrams for such a neighbor, and charges them to the sender's socket. A
//! TUN device has no ARP, so their addresses are routed to an Ethernet link that leads nowhere.

use std::{fs, io};

use harness::mounts::run;
use rustix::net::{SocketType, sockopt};
use rustix::process::{Pid, PidfdFlags, PidfdGetfdFlags, pidfd_getfd, pidfd_open};

use super::machine::Machine;
use crate::plan::machine_set::MachineSet;

/// Less than the kernel holds for one neighbor. No namespace can lower `net.core.wmem_max`.
const SEND_BUFFER_BYTES: usize = 64 << 10;

impl Machine {
    pub(super) fn lose_neighbors(&self, neighbors: MachineSet) {
        self.ip("link add nowhere type veth peer name silent");
        self.ip("link set silent up");
        self.ip("link set nowhere up");
        neighbors.iter().for_each(|id| self.ip(&format!("route add {} dev nowhere", id.ip())));
    }

    pub(super) fn regain_neighbors(&self) {
        self.ip("link delete nowhere");
    }

    fn ip(&self, words: &str) {
        run(self.command("ip").args(words.split(' ')));
    }

    /// Undoes the growth of the UDP send buffers of the running server.
    pub(crate) fn shrink_send_buffers(&self) -> io::Result<()> {
        let pid = self.pid().expect("the server is running");
        let process = pidfd_open(Pid::from_raw(pid as i32).unwrap(), PidfdFlags::empty())?;
        let mut shrunk = 0;
        for entry in fs::read_dir(format!("/proc/{pid}/fd"))? {
            let number = entry?.file_name().to_string_lossy().parse().map_err(io::Error::other)?;
            // The server may have closed the descriptor in the meantime.
            let Ok(copy) = pidfd_getfd(&process, number, PidfdGetfdFlags::empty()) else {
                continue;
            };
            if sockopt::socket_type(&copy) == Ok(SocketType::DGRAM) {
                // Linux doubles the requested size.
                let bytes = (sockopt::socket_send_buffer_size(&copy)? / 2).min(SEND_BUFFER_BYTES);
                sockopt::set_socket_send_buffer_size(&copy, bytes)?;
                shrunk += 1;
            }
        }
        assert!(shrunk > 0, "cannot access the sockets of process {pid}");
        Ok(())
    }
}

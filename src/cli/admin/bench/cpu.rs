//! Measures the CPU time of the benchmark client, of each local node, and of the whole machine.
//!
//! The machine's times include work that is charged to no process (interrupts, kernel threads) and
//! time stolen by the hypervisor. Only Linux and nodes on this machine are supported; values that
//! cannot be measured are omitted, never estimated.

use std::array::from_fn;
use std::collections::BTreeSet;
use std::net::{SocketAddr, ToSocketAddrs};

use procfs::process::{FDTarget, Process, all_processes};
use procfs::{CpuTime, CurrentSI, KernelStats, ProcResult, net};

use crate::client::MemberInfo;

/// How many times the socket table is searched for a port. The kernel resumes each `read` at a line
/// number, so the file skips a line whenever another socket closes in between.
const SOCKET_TABLE_READS: usize = 20;

/// Samples CPU time. Holds the name and PID of each node that runs on this machine.
#[derive(Debug)]
pub(super) struct CpuSampler {
    nodes: Vec<(String, i32)>,
}

/// CPU times in microseconds, either cumulative or between two samples.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct CpuUsage {
    /// CPU time of the benchmark process.
    pub(super) client: Option<u64>,
    /// CPU time of each local node's process, by node name.
    pub(super) nodes: Vec<(String, u64)>,
    /// CPU time of the whole machine.
    pub(super) machine: Option<Machine>,
}

/// CPU time summed over all cores: busy, idle (including I/O wait), and stolen by the hypervisor.
pub(super) type Machine = [u64; 3];

impl CpuSampler {
    /// Finds the local node processes by looking up the owners of the members' UDP ports.
    pub(super) fn find(members: &[MemberInfo]) -> CpuSampler {
        let mut nodes = Vec::new();
        for member in members {
            // A member with etcd's flags binds a UDP port only for its peer URLs.
            let peer_url = member.peer_address.split(',').find_map(|url| url.split_once("://"));
            let address = peer_url.map_or(&*member.client_address, |(_, address)| address);
            let Ok(mut addresses) = address.to_socket_addrs() else { continue };
            let inodes = addresses.find(|address| address.ip().is_loopback()).map(sockets);
            if let Some(pid) = inodes.and_then(|inodes| holder(&inodes)) {
                nodes.push((member.name.clone(), pid));
            }
        }
        CpuSampler { nodes }
    }

    /// Returns the cumulative CPU times.
    pub(super) fn sample(&self) -> CpuUsage {
        let nodes = self.nodes.iter();
        let nodes =
            nodes.filter_map(|(name, pid)| Some((name.clone(), process_us(Process::new(*pid))?)));
        CpuUsage {
            client: process_us(Process::myself()),
            nodes: nodes.collect(),
            machine: KernelStats::current().ok().and_then(|stats| machine(&stats.total)),
        }
    }
}

impl CpuUsage {
    /// Returns the CPU time used since the sample `before`.
    pub(super) fn since(&self, before: &CpuUsage) -> CpuUsage {
        let nodes = self.nodes.iter().filter_map(|(name, now)| {
            let (_, then) = before.nodes.iter().find(|(other, _)| other == name)?;
            Some((name.clone(), now.saturating_sub(*then)))
        });
        let machine = self.machine.zip(before.machine);
        CpuUsage {
            client: self.client.zip(before.client).map(|(now, then)| now.saturating_sub(then)),
            nodes: nodes.collect(),
            machine: machine.map(|(now, then)| from_fn(|at| now[at].saturating_sub(then[at]))),
        }
    }
}

/// Returns the inodes of the UDP sockets bound to the port of `address` on any local interface.
fn sockets(address: SocketAddr) -> BTreeSet<u64> {
    let read = |_| -> BTreeSet<u64> {
        let table = if address.is_ipv4() { net::udp() } else { net::udp6() };
        let all = table.into_iter().flatten();
        all.filter(|it| it.local_address.port() == address.port()).map(|it| it.inode).collect()
    };
    (0..SOCKET_TABLE_READS).map(read).find(|inodes| !inodes.is_empty()).unwrap_or_default()
}

/// Returns the PID that owns a socket with one of these inodes, if this user may inspect it.
fn holder(inodes: &BTreeSet<u64>) -> Option<i32> {
    let holds_socket = |process: &Process| {
        let mut files = process.fd().into_iter().flatten().flatten();
        files.any(|file| matches!(file.target, FDTarget::Socket(inode) if inodes.contains(&inode)))
    };
    all_processes().ok()?.flatten().find(holds_socket).map(|process| process.pid)
}

/// Reads the user and system CPU time of a process.
fn process_us(process: ProcResult<Process>) -> Option<u64> {
    let stat = process.ok()?.stat().ok()?;
    Some(ticks_us(stat.utime + stat.stime))
}

fn machine(time: &CpuTime) -> Option<Machine> {
    let busy = time.user + time.nice + time.system + time.irq? + time.softirq?;
    Some([busy, time.idle + time.iowait?, time.steal?].map(ticks_us))
}

fn ticks_us(ticks: u64) -> u64 {
    ticks * 1_000_000 / procfs::ticks_per_second()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn this_process_is_found_by_its_port() {
        let socket = std::net::UdpSocket::bind("127.0.0.1:0").unwrap();
        let member = |address: String| MemberInfo {
            id: 1,
            name: "n1".into(),
            peer_address: address.clone(),
            client_address: address,
            kind: crate::client::MemberKind::Voter,
        };
        let here = CpuSampler::find(&[member(socket.local_addr().unwrap().to_string())]);
        assert_eq!(here.nodes, [("n1".to_owned(), std::process::id().cast_signed())]);
        let elsewhere = CpuSampler::find(&[member("192.0.2.1:7001".into()), member("no".into())]);
        assert!(elsewhere.nodes.is_empty());
    }

    #[test]
    fn sockets_are_found_while_other_sockets_close() {
        // On this address, the sockets cannot take a port that another test is about to bind.
        let bind = |_| std::net::UdpSocket::bind("127.0.0.2:0").unwrap();
        let open = [(); 8].map(bind);
        std::thread::scope(|scope| {
            let closer = scope.spawn(|| (0..10_000).for_each(|_| drop([(); 2].map(bind))));
            for socket in open.iter().cycle() {
                assert!(!sockets(socket.local_addr().unwrap()).is_empty());
                if closer.is_finished() {
                    break;
                }
            }
        });
    }

    #[test]
    fn busy_time_shows() {
        let sampler = CpuSampler { nodes: vec![("n1".into(), std::process::id().cast_signed())] };
        let before = sampler.sample();
        let started = std::time::Instant::now();
        let mut used = sampler.sample().since(&before);
        while used.client < Some(50_000) && started.elapsed().as_secs() < 20 {
            used = sampler.sample().since(&before);
        }
        assert!(used.client >= Some(50_000) && used.machine.unwrap()[0] > 0, "{used:?}");
        assert_eq!(used.nodes.len(), 1);
    }
}

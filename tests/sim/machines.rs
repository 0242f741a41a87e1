//! Draws each node's memory, disk size and fsync time separately, and delivers the reports in which
//! nodes tell each other about them.

use harness::rng::Rng;
use quicraft::proto::peer::ResourceReport;
use quicraft::raft::NodeId;
use quicraft::wal::{Ordinal, Record};

use crate::host::SMALL_DISK_BYTES;
use crate::options::{JOINERS_MAX, Options};
use crate::wire::host_index;
use crate::world::World;

/// The hardware of one node.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Machine {
    pub(crate) store_bytes_max: u64,
    /// The size of the disk; `None` if it is unlimited.
    pub(crate) disk_bytes: Option<u64>,
    pub(crate) sync_us: u64,
}

impl Options {
    /// The hardware of a node. Without `machines`, all nodes are alike.
    pub(crate) fn machine(&self, node: usize) -> Machine {
        self.machines.get(node).copied().unwrap_or(Machine {
            store_bytes_max: self.protocol.store_bytes_max,
            disk_bytes: None,
            sync_us: self.disk.sync_us,
        })
    }
}

/// The machines of a run with injected faults.
pub(crate) fn draw(options: &Options) -> Vec<Machine> {
    let mut rng = Rng::new(options.seed ^ 0x4D41_4348);
    let differ = rng.coin();
    let has_slow_disks = rng.permille(100);
    // With less than 3, the disks are full before the store is.
    let stores_per_disk = 1 + Rng::new(options.seed ^ 0x4449_534B).below(3);
    let machine = |_| {
        let mut factor = || if differ { *rng.pick(&[1, 1, 2, 4]) } else { 1 };
        // Only a store that the clients fill varies: the simulator's arenas hold 32 MiB.
        let is_filled = options.protocol.padding > 0;
        let store_bytes_max =
            options.protocol.store_bytes_max * if is_filled { factor() } else { 1 };
        let least =
            SMALL_DISK_BYTES + if is_filled { stores_per_disk * store_bytes_max } else { 0 };
        let disk_bytes = options.has_small_disks.then_some(least * factor());
        let usual_us = options.disk.sync_us * factor();
        let sync_us = if has_slow_disks && rng.coin() { slow_sync_us(&mut rng) } else { usual_us };
        Machine { store_bytes_max, disk_bytes, sync_us }
    };
    (0..options.nodes + JOINERS_MAX).map(machine).collect()
}

/// The fsync time of a throttled disk.
pub(crate) fn slow_sync_us(rng: &mut Rng) -> u64 {
    *rng.pick(&[400_000, 600_000, 1_000_000, 3_000_000])
}

/// The time to make these records durable. On a throttled disk, every fsync takes at least 2/3 of
/// `sync_us`, and a vote needs a second one for the mark file.
pub(crate) fn write_us(sync_us: u64, records: &[(Ordinal, Record)], rng: &mut Rng) -> u64 {
    if sync_us < 400_000 {
        return rng.spread(sync_us);
    }
    let has_vote = records.iter().any(|(_, record)| matches!(record, Record::Hard(_)));
    (0..=u8::from(has_vote)).map(|_| rng.between(sync_us / 3 * 2, sync_us)).sum()
}

impl World {
    /// Delivers a node's resource reports to the running, reachable peers for their next turn.
    pub(crate) fn send_resources(&mut self, from: usize, reports: Vec<(NodeId, ResourceReport)>) {
        let sender = &self.hosts[from];
        if sender.is_misconfigured || sender.was_wiped {
            return;
        }
        for (to, report) in reports {
            let to = host_index(to);
            let Some(host) = self.hosts.get_mut(to) else { continue };
            let listens = !self.network.is_cut(from, to);
            if let Some(process) = host.process.as_mut().filter(|_| listens) {
                process.input.resources.push((NodeId(from as u64 + 1), report));
                if report.resources.receiver_needs_bytes.is_some() {
                    self.coverage.count("machines: member too small");
                }
            }
        }
    }
}

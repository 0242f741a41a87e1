//! The simulation parameters derived from a seed, which are printed when the seed fails.
//!
//! Every option is a separate draw. Arithmetic on the seed, such as `seed % 8`, would correlate the
//! options, and some combinations would never run.

use harness::rng::Rng;
use quicraft::raft::MemberKey;
use quicraft::store;
use quicraft::wal::LogIo;

use crate::host::SMALL_DISK_BYTES;
use crate::machines::{self, Machine};
use crate::work::Work;

/// The parameters of one run. Times are in microseconds, and probabilities are per mille.
#[derive(Clone, Debug)]
pub(crate) struct Options {
    pub(crate) seed: u64,
    pub(crate) nodes: usize,
    /// Whether n1 bootstraps alone, and the other nodes join, as with join tokens or kubeadm.
    pub(crate) starts_alone: bool,
    pub(crate) member_key: MemberKey,
    /// The number of initial members that start late, if a majority may bootstrap.
    pub(crate) late_members: usize,
    /// Whether values are long enough to be compressed, and dictionaries are added.
    pub(crate) compresses: bool,
    /// The size of the value cache. Snapshots evict the long values that exceed it.
    pub(crate) cache_bytes: u64,
    pub(crate) clients: usize,
    /// The number of clients that run the lock workload.
    pub(crate) lockers: usize,
    /// The number of machines that enroll with join tokens.
    pub(crate) joiners: usize,
    /// Whether the clients with the random workload use leases.
    pub(crate) has_leases: bool,
    pub(crate) watches: usize,
    /// Whether disks are so small that the WAL alone can fill them.
    pub(crate) has_small_disks: bool,
    /// Whether disks are copy-on-write, so that every overwrite needs free space.
    pub(crate) copies_on_write: bool,
    /// The size from which a shard is split.
    pub(crate) shard_bytes: u64,
    pub(crate) keys: u64,
    /// A client's think time between a response and its next request.
    pub(crate) think_us: u64,
    pub(crate) net: Net,
    pub(crate) disk: Disk,
    pub(crate) protocol: Protocol,
    pub(crate) work: Work,
    /// The settings of each node, including nodes that join later.
    pub(crate) tuning: Vec<Tuning>,
    /// The hardware of each node, including nodes that join later.
    pub(crate) machines: Vec<Machine>,
    /// Whether a node's settings may change when it restarts.
    pub(crate) retunes: bool,
    /// The rate of each node's clock, where 1000 is real time.
    pub(crate) clock_permille: Vec<u64>,
    /// The mean interval between two injected faults.
    pub(crate) nemesis_us: u64,
    /// The probability that a fault targets the leader.
    pub(crate) at_leader: u32,
    /// A bit mask of the enabled faults, in the order of `nemesis::Fault`.
    pub(crate) faults: u32,
    /// Whether the followers get a hint that the leader has exited with each fault, true or not.
    pub(crate) has_exit_hints: bool,
    /// The probability of hostile requests against a client's session each time it sends a request.
    pub(crate) hostile: u32,
    /// Whether nodes join and leave. If so, only locally recoverable disk faults are injected.
    pub(crate) changes_members: bool,
    /// Whether some nodes run an older version, and are upgraded and rolled back.
    pub(crate) is_rolling: bool,
    /// A bit mask of the nodes that start a rolling upgrade on the newer version.
    pub(crate) upgraded: u64,
    /// Whether members move to other addresses.
    pub(crate) has_moves: bool,
    /// Whether clones of disks run next to their originals.
    pub(crate) has_clones: bool,
    pub(crate) revokes_certificates: bool,
    /// The node whose configuration and certificates are copied.
    pub(crate) copied_node: usize,
    /// The node that is rolled back to an image of its disk.
    pub(crate) restored_node: usize,
}

#[derive(Clone, Debug)]
pub(crate) struct Net {
    pub(crate) delay_us: u64,
    pub(crate) loss: u32,
    pub(crate) double: u32,
    pub(crate) replay: u32,
    /// The one-way latency between each pair of nodes. If empty, latencies are random.
    pub(crate) distances: Vec<Vec<u64>>,
}

#[derive(Clone, Debug)]
pub(crate) struct Disk {
    pub(crate) sync_us: u64,
    pub(crate) segment_bytes: u64,
    pub(crate) io: LogIo,
}

#[derive(Clone, Debug)]
pub(crate) struct Protocol {
    pub(crate) heartbeat_ticks: u32,
    pub(crate) append_bytes_max: u64,
    pub(crate) append_entries_max: usize,
    pub(crate) window_bytes_max: u64,
    pub(crate) uncommitted_bytes_max: u64,
    pub(crate) snapshot_log_bytes: u64,
    /// The number of revisions retained in the history.
    pub(crate) history_revisions: u64,
    /// The store size limit.
    pub(crate) store_bytes_max: u64,
    /// Padding added to some values, so that the store reaches its size limit.
    pub(crate) padding: usize,
}

/// Settings that may differ between nodes.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Tuning {
    pub(crate) election_ticks: u32,
    /// Whether the node uses lease reads. If so, clock drift stays within what leases tolerate.
    pub(crate) has_leases: bool,
}

impl Net {
    fn draw(rng: &mut Rng) -> Net {
        let rough = rng.coin();
        Net {
            delay_us: *rng.pick(&[100, 500, 2000, 10_000, 30_000]),
            loss: if rough { rng.below(300) as u32 } else { 0 },
            double: if rough { rng.below(100) as u32 } else { 0 },
            replay: if rough { rng.below(50) as u32 } else { 0 },
            distances: Vec::new(),
        }
    }
}

impl Disk {
    fn draw(rng: &mut Rng) -> Disk {
        Disk {
            sync_us: *rng.pick(&[100, 500, 2000, 10_000]),
            segment_bytes: *rng.pick(&[16 << 10, 16 << 10, 64 << 10]),
            io: *rng.pick(&[LogIo::Write, LogIo::Map]),
        }
    }
}

impl Protocol {
    /// If `is_tight`, the clients fill the store.
    fn draw(heartbeat_ticks: u32, is_tight: bool, rng: &mut Rng) -> Protocol {
        Protocol {
            heartbeat_ticks,
            append_bytes_max: *rng.pick(&[200, 4 << 10, 64 << 10]),
            append_entries_max: *rng.pick(&[1, 1, 2, 64]),
            window_bytes_max: *rng.pick(&[500, 8 << 10, 1 << 20]),
            uncommitted_bytes_max: *rng.pick(&[300, 64 << 10, 1 << 20]),
            snapshot_log_bytes: *rng.pick(&[500, 2000, 2000, 8000, u64::MAX]),
            history_revisions: *rng.pick(&[40, 200, 2000]),
            store_bytes_max: if is_tight { 512 << 10 } else { 16 << 20 },
            padding: if is_tight { 6000 } else { 0 },
        }
    }
}

impl Tuning {
    /// A random variation of these settings, as a different operator might choose.
    pub(crate) fn randomized(self, rng: &mut Rng) -> Tuning {
        let election_ticks = self.election_ticks * *rng.pick(&[1, 1, 2, 6]);
        Tuning { election_ticks, has_leases: self.has_leases && rng.permille(750) }
    }
}

impl Options {
    /// Whether the nodes read most values from files.
    pub(crate) fn evicts_values(&self) -> bool {
        self.cache_bytes < u64::MAX
    }

    /// Whether the nodes follow etcd's membership rules.
    pub(crate) fn has_peer_urls(&self) -> bool {
        self.member_key == MemberKey::PeerUrls
    }

    /// Small sizes, so that the store splits into several shards and chunks.
    pub(crate) fn store(&self) -> store::Options {
        store::Options {
            shard_bytes: self.shard_bytes,
            cache_bytes: self.cache_bytes,
            chunk_bytes: 4 << 10,
            ..store::Options::new(32 << 20, 7)
        }
    }

    pub(crate) fn generate(seed: u64) -> Options {
        let mut options = Options::any(seed);
        if options.has_small_disks {
            // Cap the snapshot interval, as the real configuration does for a disk of this size.
            let interval = &mut options.protocol.snapshot_log_bytes;
            *interval = (*interval).min(SMALL_DISK_BYTES / 32);
        }
        options.machines = machines::draw(&options);
        options
    }

    fn any(seed: u64) -> Options {
        let mut rng = Rng::new(seed);
        let nodes = *rng.pick(&[1, 2, 3, 3, 3, 3, 4, 5, 5, 7]);
        let net = Net::draw(&mut rng);
        let disk = Disk::draw(&mut rng);
        let heartbeat_ticks = rng.between(1, 4) as u32;
        let election_ticks = heartbeat_ticks * 3 + rng.between(5, 20) as u32;
        let has_leases = rng.permille(300);
        let tuning = Tuning { election_ticks, has_leases };
        let is_tuned = rng.coin();
        let tunings = (0..nodes + JOINERS_MAX).map(|_| tuning);
        let is_tight = rng.permille(150);
        let protocol = Protocol::draw(heartbeat_ticks, is_tight, &mut rng);
        let tuning = match is_tuned {
            true => tunings.map(|tuning| tuning.randomized(&mut rng)).collect(),
            false => tunings.collect(),
        };
        let drifts = rng.coin();
        let (slowest, fastest) = if has_leases { (800, 1250) } else { (500, 2000) };
        let clock_permille =
            (0..nodes).map(|_| if drifts { rng.between(slowest, fastest) } else { 1000 }).collect();
        Options {
            seed,
            nodes,
            starts_alone: rng.permille(333) && nodes > 1,
            member_key: *rng.pick(&[MemberKey::Name, MemberKey::PeerUrls]),
            late_members: rng.below(nodes.div_ceil(2) as u64) as usize,
            compresses: rng.coin(),
            cache_bytes: *rng.pick(&[256, 2 << 10, u64::MAX, u64::MAX]),
            clients: rng.between(1, 6) as usize,
            keys: rng.between(1, 4),
            think_us: *rng.pick(&[100, 3000, 30_000]),
            net,
            disk,
            protocol,
            tuning,
            machines: Vec::new(),
            retunes: is_tuned && rng.coin(),
            clock_permille,
            nemesis_us: *rng.pick(&[50_000, 200_000, 800_000]),
            at_leader: if rng.coin() { 800 } else { 0 },
            has_exit_hints: rng.permille(333),
            faults: rng.next_u64() as u32 | rng.next_u64() as u32,
            changes_members: rng.permille(300),
            // Hostile clients' sessions would fill a small store for an hour.
            hostile: if !is_tight && rng.coin() { rng.between(20, 400) as u32 } else { 0 },
            is_rolling: rng.permille(200),
            upgraded: rng.next_u64() & rng.next_u64(),
            has_moves: rng.permille(333),
            has_clones: rng.permille(125),
            revokes_certificates: rng.coin(),
            copied_node: rng.below(nodes as u64) as usize,
            restored_node: rng.below(nodes as u64) as usize,
            lockers: if rng.permille(300) { rng.between(2, 3) as usize } else { 0 },
            joiners: if rng.permille(250) { 3 } else { 0 },
            has_leases: rng.permille(400),
            watches: if rng.permille(400) { rng.between(1, 3) as usize } else { 0 },
            has_small_disks: rng.permille(200),
            copies_on_write: rng.permille(250),
            shard_bytes: 8 << 10,
            work: Work::draw(&mut rng),
        }
    }
}

/// The maximum number of nodes that join after bootstrap.
pub(crate) const JOINERS_MAX: usize = 4;

//! A simulated machine: its disk, its clock, and the node process that may be running on it.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;

use quicraft::compression::Compressor;
use quicraft::disk::{Disk, MemDisk, SectorFate};
use quicraft::node::run::Checkpointer;
use quicraft::node::{self, Input, OpenOptions, Opening, Promise, Repair, Settings};
use quicraft::proto::level::Levels;
use quicraft::raft::{Bootstrap, Config, Contact, DataId, NodeId, TICK_MS};
use quicraft::store::{self, snapshot};
use quicraft::wal;

use crate::addresses::Location;
use crate::bindings::BindingChecks;
use crate::commit_recovery::CommitBounds;
use crate::coverage::Coverage;
use crate::images::Images;
use crate::options::{JOINERS_MAX, Options, Tuning};
use crate::oracle::NodeProgress;

pub(crate) use crate::process::Process;
use crate::versions;
use crate::watchers::Watches;
use harness::rng::Rng;

pub(crate) const CLUSTER: [u8; 16] = *b"simulated world.";

/// A disk size that the WAL fills unless snapshots allow it to be purged.
pub(crate) const SMALL_DISK_BYTES: u64 = 512 << 10;

/// The wall-clock time at which a simulation starts, in Unix milliseconds.
pub(crate) const START_MS: u64 = 1_700_000_000_000;

pub(crate) struct Host {
    pub(crate) id: usize,
    pub(crate) disk: MemDisk,
    pub(crate) store_options: store::Options,
    pub(crate) dir: PathBuf,
    /// Incremented on each process start and exit. Events for an earlier epoch are dropped.
    pub(crate) epoch: u64,
    pub(crate) process: Option<Process>,
    /// The repair in progress, if the node is fetching lost data from its peers.
    pub(crate) repair: Option<Box<Repair>>,
    /// Whether corruption was injected into the disk, so the node may never start again.
    pub(crate) is_corrupt: bool,
    /// Whether a snapshot was corrupted too, possibly without being detected yet.
    pub(crate) has_bad_snapshot: bool,
    /// Whether the node is permanently down, for example because of unrepairable corruption.
    pub(crate) is_dead: bool,
    /// The time of the node's first start, unless the faults stop earlier.
    pub(crate) absent_until: u64,
    /// Whether the node cannot run until the cluster has bound a member to its data directory.
    pub(crate) is_joining: bool,
    /// Whether an operator is removing the member in order to add its peer URLs again.
    pub(crate) is_added_again: bool,
    /// The snapshot transfers to this host that were broken at random since one last arrived.
    pub(crate) broken_transfers: u32,
    pub(crate) paused_until: u64,
    pub(crate) sync_us: u64,
    pub(crate) wall_ms: u64,
    /// The highest log index that was ever durable on this host.
    pub(crate) durable: u64,
    /// The commit index that the node must recover at its next start.
    pub(crate) commit_bounds: CommitBounds,
    /// The generation of the data directory. Recreating the directory breaks all connections.
    pub(crate) directory: u64,
    /// Whether the member ID is bound to another data directory, or the node was bootstrapped with
    /// different members. The node stays down until an operator replaces the member.
    pub(crate) is_superseded: bool,
    /// Whether the node has ever lost its data directory.
    pub(crate) was_wiped: bool,
    /// Whether the node was bootstrapped with different initial members than its peers.
    pub(crate) is_misconfigured: bool,
    /// The differing initial members of a misconfigured node.
    pub(crate) other_bootstrap: Option<Bootstrap>,
    /// The feature levels of the Quicraft version that the node runs.
    pub(crate) levels: Levels,
    pub(crate) tuning: Tuning,
    pub(crate) snapshot_copies: Option<snapshot::Copies>,
    pub(crate) images: Images,
    pub(crate) location: Location,
}

impl Host {
    pub(crate) fn new(id: usize, options: &Options) -> Host {
        let disk = MemDisk::new();
        if options.copies_on_write {
            disk.copy_on_write();
        }
        Host {
            id,
            store_options: options.store(),
            disk,
            dir: PathBuf::from(format!("n{}", id + 1)),
            epoch: 0,
            process: None,
            repair: None,
            is_corrupt: false,
            has_bad_snapshot: false,
            is_dead: false,
            absent_until: 0,
            is_joining: false,
            is_added_again: false,
            broken_transfers: 0,
            paused_until: 0,
            sync_us: options.machine(id).sync_us,
            wall_ms: START_MS,
            durable: 0,
            commit_bounds: CommitBounds::default(),
            directory: 1,
            is_superseded: false,
            was_wiped: false,
            is_misconfigured: false,
            other_bootstrap: None,
            levels: versions::first(id, options),
            tuning: options.tuning[id],
            snapshot_copies: None,
            images: Images::default(),
            location: Location::original(id, options),
        }
    }

    /// The ID of the host's current data directory.
    pub(crate) fn data(&self) -> DataId {
        DataId(self.directory * 1000 + self.id as u64 + 1)
    }

    /// Whether the quorum cannot rely on this node.
    pub(crate) fn is_unreliable(&self) -> bool {
        self.is_corrupt || self.was_wiped || self.is_joining
    }

    /// Initializes the data directory of an initial member.
    pub(crate) fn init(&self, options: &Options) -> Result<(), String> {
        self.init_as(options, bootstrap_config(options))
    }

    /// Initializes the data directory with the given initial members.
    pub(crate) fn init_as(&self, options: &Options, bootstrap: Bootstrap) -> Result<(), String> {
        node::init(&self.open_options(options), bootstrap).map_err(|error| error.to_string())
    }

    /// Starts the node. Returns false if it cannot start, such as on a corrupt or full disk.
    pub(crate) fn start(
        &mut self,
        options: &Options,
        coverage: &mut Coverage,
    ) -> Result<bool, String> {
        self.note_start();
        let opening = node::open(self.open_options(options));
        self.finish_start(opening, coverage)
    }

    /// Continues startup with the result of opening the data directory.
    pub(crate) fn finish_start(
        &mut self,
        opening: Result<Opening, node::Error>,
        coverage: &mut Coverage,
    ) -> Result<bool, String> {
        self.epoch += 1;
        let opened = match opening {
            Ok(Opening::Ready(opened)) => *opened,
            Ok(Opening::Repair(repair)) => {
                if !self.is_corrupt {
                    return Err(format!("n{} is corrupt: {:?}", self.id + 1, repair.corruptions()));
                }
                coverage.count("repair: started");
                self.repair = Some(repair);
                return Ok(true);
            }
            Err(
                node::Error::Log(wal::Error::NoSpace { .. }) | node::Error::RepairNeedsSpace(_),
            ) => {
                coverage.count("recovery: disk full");
                self.disk.kill();
                return Ok(false);
            }
            Err(
                node::Error::Log(wal::Error::Disk(_))
                | node::Error::Snapshot(store::Error::Disk(_)),
            ) => {
                coverage.count("recovery: the disk failed");
                self.disk.kill();
                return Ok(false);
            }
            Err(node::Error::LevelTooHigh { .. })
                if self.levels.highest == versions::OLD.highest =>
            {
                coverage.count("recovery: rejected data of a newer version");
                self.disk.kill();
                self.levels = versions::NEW;
                return Ok(false);
            }
            // Corruption is injected only into clusters with other nodes to repair from.
            Err(error @ (node::Error::Corrupt { .. } | node::Error::Gap { .. })) => {
                return Err(format!("n{} does not know its peers: {error}", self.id + 1));
            }
            Err(error) if self.is_corrupt && !self.ignores_repaired_wal(&error) => {
                coverage.count("recovery: unrepairable corruption");
                self.is_dead = true;
                return Ok(false);
            }
            Err(error) => return Err(format!("n{} failed to start: {error}", self.id + 1)),
        };
        self.start_process(opened, coverage);
        self.check_recovered_commit()?;
        Ok(true)
    }

    fn start_process(&mut self, opened: node::Opened, coverage: &mut Coverage) {
        count_recovery(&opened, coverage);
        self.durable = self.durable.max(opened.node.core().durable_index().0);
        let snapshots = self.snapshots().with_reserve(opened.writer.reserve());
        // Urgent snapshots evict values before they are complete.
        let urgent = Arc::new(self.id.is_multiple_of(2).into());
        let pace = store::Pace { urgent, ..store::Pace::default() };
        self.process = Some(Process {
            checkpointer: Checkpointer::new(snapshots.clone(), CLUSTER, pace, 0),
            uptime_ns: 0,
            value_repair: Default::default(),
            discard: Default::default(),
            snapshots,
            node: opened.node,
            writer: opened.writer,
            compressor: Compressor::default(),
            input: Input::default(),
            mailboxes: BTreeMap::new(),
            forwarded: BTreeMap::new(),
            turn_is_due: false,
            busy_until: 0,
            writing: Vec::new(),
            work: Vec::new(),
            checkpoint: None,
            compaction: None,
            spare: None,
            transfer: None,
            sender: None,
            seen: NodeProgress::default(),
            admission: None,
            leaderless_ticks: 0,
            bindings: BindingChecks::default(),
            watches: Watches::default(),
            outlasts: ticks_left(opened.promise, coverage),
        });
    }

    fn ignores_repaired_wal(&self, error: &node::Error) -> bool {
        matches!(error, node::Error::Empty(_))
            && self.disk.files().iter().any(|path| path.extension().is_some_and(|it| it == "mend"))
    }

    /// Stops the process. If `power` is set, unsynced writes are lost at random. A torn sector
    /// counts as corruption, because the WAL assumes that sector writes are atomic.
    pub(crate) fn crash(
        &mut self,
        power: bool,
        may_tear: bool,
        rng: &mut Rng,
        coverage: &mut Coverage,
    ) {
        if self.repair.take().is_some() {
            self.epoch += 1;
            self.disk.kill();
            return;
        }
        let Some(mut process) = self.process.take() else { return };
        self.images.on_stop(&process.node);
        if process.node.has_unfinished_command() {
            coverage.count("inside a command: crash");
        }
        self.epoch += 1;
        if power && !process.writing.is_empty() && rng.coin() {
            coverage.count("crash: between two disk operations");
            self.disk.cut_power_after(rng.below(6));
            // The write may fail partway. Its result is lost in the crash either way.
            let _ = process.writer.write_and_sync(std::mem::take(&mut process.writing));
        }
        if power || process.writer.failure().is_some() {
            self.commit_bounds.lose_unsynced();
        }
        drop(process);
        if !power {
            self.disk.kill();
            return;
        }
        let keep_names = rng.coin();
        if !keep_names {
            coverage.count("disk: unsynced name lost");
        }
        let survivors = *rng.pick(&[0, 300, 1000]);
        let tears = may_tear && rng.permille(300);
        let is_corrupt = &mut self.is_corrupt;
        self.disk.crash_with(keep_names, |_, _| {
            if rng.permille(survivors) {
                coverage.count("disk: sector kept");
                SectorFate::Kept
            } else if tears && rng.permille(300) {
                coverage.count("disk: sector torn");
                *is_corrupt = true;
                SectorFate::Torn(rng.below(512) as usize)
            } else {
                coverage.count("disk: sector lost");
                SectorFate::Lost
            }
        });
    }

    pub(crate) fn snapshots(&self) -> snapshot::Dir {
        match &self.process {
            Some(process) => process.snapshots.clone(),
            None => node::snapshots_dir(&self.any_disk(), &self.dir),
        }
    }

    /// Ends a disk-full fault. A small disk stays small, unless a repair may need space for a
    /// second copy of the WAL.
    pub(crate) fn free_disk(&self, options: &Options) {
        let bytes = options.machine(self.id).disk_bytes;
        self.disk.set_capacity(bytes.filter(|_| !self.is_corrupt && !self.was_wiped));
    }

    fn any_disk(&self) -> Arc<dyn Disk> {
        Arc::new(self.disk.clone())
    }

    pub(crate) fn open_options(&self, options: &Options) -> OpenOptions {
        let protocol = &options.protocol;
        let id = NodeId(self.id as u64 + 1);
        let salt_seed = options.seed ^ (self.epoch << 8) ^ self.id as u64;
        let mut name = format!("n{}", self.id + 1);
        let mut configured = self.location.configure(configured(options, self.id));
        let mut seeds = self.location.seeds.clone();
        if options.has_peer_urls() {
            // As in the server, the URLs in the log take precedence over those in the flags.
            name.clone_from(&self.location.contact.name);
            seeds.append(&mut configured);
        }
        OpenOptions {
            dir: self.dir.clone(),
            disk: self.any_disk(),
            identity: wal::Identity { cluster: CLUSTER, node: id, data: self.data() },
            log: wal::Options {
                segment_bytes: options.disk.segment_bytes,
                io: options.disk.io,
                cache_bytes: wal::MEMORY_BYTES,
                prepare_on_thread: false,
                salt_seed,
                entries_retained: 8,
            },
            store: self.store_options,
            raft: Config {
                id,
                data: DataId(0),
                member_key: options.member_key,
                election_ticks: self.tuning.election_ticks,
                heartbeat_ticks: protocol.heartbeat_ticks,
                seed: salt_seed,
                append_bytes_max: protocol.append_bytes_max,
                append_entries_max: protocol.append_entries_max,
                window_bytes_max: protocol.window_bytes_max,
                uncommitted_bytes_max: protocol.uncommitted_bytes_max,
                has_leases: self.tuning.has_leases,
            },
            settings: Settings {
                quota_bytes: None,
                name,
                cluster: "simulated".to_owned(),
                configured,
                seeds,
                value_bytes_max: 1 << 20,
                txn_operations_max: 128,
                slice_keys: options.work.slice_keys,
                store_bytes_max: options.machine(self.id).store_bytes_max,
                memory: node::MemoryLimits::default(),
                snapshot_log_bytes: protocol.snapshot_log_bytes,
                // Nodes with different policies must work together.
                replay_bytes: (self.id % 3 == 2).then_some(protocol.snapshot_log_bytes / 2),
                snapshot_copies: self.snapshot_copies,
                retention: node::Retention {
                    revisions: protocol.history_revisions,
                    interval_ms: 0,
                    age_ms: 60_000,
                },
                levels: self.levels,
            },
            initial_members: bootstrap_config(options).members,
            has_peers: if options.starts_alone { self.id > 0 } else { options.nodes > 1 },
        }
    }
}

fn count_recovery(opened: &node::Opened, coverage: &mut Coverage) {
    coverage.count(how_recovered(&opened.notes));
    if opened.node.newest_snapshot().is_some() {
        coverage.count("recovery: snapshot and log");
    }
}

fn how_recovered(notes: &[String]) -> &'static str {
    let is_torn = notes.iter().any(|note| !note.contains(".snap"));
    let is_older = notes.iter().any(|note| note.contains(".snap"));
    match (is_torn, is_older) {
        (_, true) => "recovery: older snapshot used",
        (true, _) => "recovery: torn tail discarded",
        (false, false) => "recovery: clean",
    }
}

impl Host {
    /// The process's monotonic clock, offset differently for each host and each restart.
    pub(crate) fn monotonic_ms(&self, now_ms: u64) -> u64 {
        now_ms + (self.id as u64 * 7919 + self.epoch * 104_729) % 1_000_003 * 1000
    }

    /// The running process, if it is still in the given epoch.
    pub(crate) fn alive(&mut self, epoch: u64) -> Option<&mut Process> {
        let is_same = self.epoch == epoch;
        self.process.as_mut().filter(|_| is_same)
    }
}

/// The ticks until lease promises from before a restart expire, if they exceed the new setting.
fn ticks_left(promise: Promise, coverage: &mut Coverage) -> Option<(u64, Promise)> {
    let rest = promise.shorten_after()?;
    coverage.count("promise: longer one from before restart");
    Some((rest.as_millis() as u64 / TICK_MS + 1, promise))
}

/// The initial members of the cluster.
pub(crate) fn bootstrap_config(options: &Options) -> Bootstrap {
    let initial = if options.starts_alone { 1 } else { options.nodes as u64 };
    Bootstrap::of((1..=initial).map(|id| (NodeId(id), format!("n{id}"))))
}

/// The addresses in a node's configuration. If n1 starts alone, it lists no node that joined later.
fn configured(options: &Options, node: usize) -> BTreeMap<String, Contact> {
    let all = 0..if options.starts_alone { node + 1 } else { options.nodes + JOINERS_MAX };
    let contact = |host| {
        let contact = Location::original(host, options).contact;
        (contact.name.clone(), contact)
    };
    all.map(contact).collect()
}

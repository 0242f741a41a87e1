//! Fault injection.
//!
//! Corruption that a node cannot recover from locally is injected into fewer than half of the
//! nodes, and only into records that later ones attest to be durable, because a corrupt last write
//! before a crash is indistinguishable from a torn one (`docs/guarantees.md`). A truncation is
//! always detectable, so it may remove any records.

use std::io::ErrorKind;
use std::path::PathBuf;

use crate::host::START_MS;
use crate::machines::slow_sync_us;
use crate::oracle::Violation;
use crate::world::World;

/// The kinds of injected faults. Each has one bit in `Options::faults`.
#[derive(Clone, Copy, Debug)]
enum Fault {
    CrashOne,
    CrashLeader,
    CrashAll,
    Pause,
    Split,
    CutLeaderOff,
    CutOneWay,
    Clog,
    Heal,
    JumpClock,
    SlowDisk,
    FullDisk,
    FailSync,
    Rot,
    Misdirect,
    Transfer,
    Add,
    Remove,
    Wipe,
    Misconfigure,
    Forge,
    SleepAll,
    ChangeVersion,
    CloneNode,
    CloneDisk,
    RollBack,
    RotEarly,
    TruncateWal,
}

const FAULTS: [Fault; 28] = [
    Fault::CrashOne,
    Fault::CrashLeader,
    Fault::CrashAll,
    Fault::Pause,
    Fault::Split,
    Fault::CutLeaderOff,
    Fault::CutOneWay,
    Fault::Clog,
    Fault::Heal,
    Fault::JumpClock,
    Fault::SlowDisk,
    Fault::FullDisk,
    Fault::FailSync,
    Fault::Rot,
    Fault::Misdirect,
    Fault::Transfer,
    Fault::Add,
    Fault::Remove,
    Fault::Wipe,
    Fault::Misconfigure,
    Fault::Forge,
    Fault::SleepAll,
    Fault::ChangeVersion,
    Fault::CloneNode,
    Fault::CloneDisk,
    Fault::RollBack,
    Fault::RotEarly,
    Fault::TruncateWal,
];

const DAY_MS: u64 = 24 * 3_600_000;
/// The limit on total suspend time, because clients do not handle session expiry (one hour).
const SLEPT_US_MAX: u64 = 50 * 60 * 1_000_000;

impl World {
    pub(crate) fn inject_fault(&mut self) -> Result<(), Violation> {
        let suspect = self.leader().filter(|_| self.options.has_exit_hints);
        self.inject_random_fault()?;
        if let Some(leader) = suspect {
            self.hint_exit(leader, 800);
        }
        Ok(())
    }

    /// Injects a random fault, if the seed enables it.
    fn inject_random_fault(&mut self) -> Result<(), Violation> {
        let fault = self.rng.below(FAULTS.len() as u64) as usize;
        // Healing is always allowed, or no run would make progress.
        if self.options.faults & 1 << fault == 0 && !matches!(FAULTS[fault], Fault::Heal) {
            return Ok(());
        }
        let anyone = self.rng.below(self.hosts.len() as u64) as usize;
        let aims = self.rng.permille(self.options.at_leader);
        let target = self.leader().filter(|_| aims).unwrap_or(anyone);
        match FAULTS[fault] {
            Fault::CrashOne => self.crash_one(target, "crash: one node"),
            Fault::CrashLeader => {
                if let Some(leader) = self.leader() {
                    self.crash_one(leader, "crash: leader");
                }
            }
            Fault::CrashAll => {
                self.coverage.count("crash: all nodes");
                for node in 0..self.hosts.len() {
                    self.crash(node, true);
                    self.restart_later(node);
                }
            }
            Fault::Pause => {
                self.coverage.count("clock: paused");
                self.hosts[target].paused_until = self.now + self.rng.between(50_000, 1_500_000);
            }
            Fault::Split | Fault::CutLeaderOff | Fault::CutOneWay | Fault::Clog | Fault::Heal => {
                self.change_network(FAULTS[fault], target);
            }
            Fault::JumpClock | Fault::SleepAll => self.change_clocks(FAULTS[fault], target),
            Fault::SlowDisk => {
                self.coverage.count("disk: slow");
                let usual = self.options.machine(target).sync_us;
                let slow = if self.rng.coin() { 300_000 } else { slow_sync_us(&mut self.rng) };
                let host = &mut self.hosts[target];
                host.sync_us = if host.sync_us > usual { usual } else { slow };
            }
            Fault::FullDisk => self.fill_disk(target),
            Fault::FailSync => {
                let kind = if self.rng.coin() { ErrorKind::Other } else { ErrorKind::StorageFull };
                self.hosts[target].commit_bounds.was_full |= kind == ErrorKind::StorageFull;
                self.hosts[target].disk.fail_sync_with(1 + self.rng.below(3), kind);
            }
            Fault::Rot | Fault::Misdirect => self.corrupt(FAULTS[fault], anyone),
            Fault::Transfer => {
                if let Some(leader) = self.leader() {
                    self.coverage.count("transfer: requested");
                    let process = self.hosts[leader].process.as_mut().expect("leader is up");
                    process.input.transfer = true;
                }
            }
            Fault::Add => self.request_add(),
            Fault::Remove => self.request_remove(anyone),
            Fault::Wipe => self.wipe(target)?,
            Fault::Misconfigure => self.misconfigure(anyone)?,
            Fault::Forge => self.forge_everywhere()?,
            Fault::ChangeVersion => self.change_version(anyone),
            Fault::CloneNode => self.copy_node(),
            Fault::CloneDisk => self.clone_disk(anyone)?,
            Fault::RollBack => self.take_older_image(),
            Fault::RotEarly => self.corrupt_early_entry(anyone)?,
            Fault::TruncateWal => self.truncate_wal(anyone),
        }
        Ok(())
    }

    fn fill_disk(&mut self, node: usize) {
        self.coverage.count("disk: filled");
        let free_bytes = self.rng.below(40_000);
        let disk = &self.hosts[node].disk;
        disk.set_capacity(Some(disk.used_bytes() + free_bytes));
        let until = self.rng.between(100_000, 1_000_000);
        self.schedule(until, crate::event::Event::Free { node });
    }

    fn change_clocks(&mut self, fault: Fault, target: usize) {
        if matches!(fault, Fault::SleepAll) {
            // Suspend long enough for sessionless writes to be forgotten (one minute of log time),
            // but not for sessions to expire (one hour).
            if self.slept_us < SLEPT_US_MAX {
                self.coverage.count("clock: all machines suspended");
                self.slept_us += self.rng.between(50_000_000, 90_000_000);
            }
            return;
        }
        // A wall-clock jump must not expire sessions, which clients would not handle.
        let days = self.rng.between(0, 14);
        self.coverage.count(if days < 7 { "clock: days back" } else { "clock: days ahead" });
        self.hosts[target].wall_ms = START_MS - 7 * DAY_MS + days * DAY_MS;
    }

    fn crash_one(&mut self, node: usize, name: &'static str) {
        self.coverage.count(name);
        let power = self.rng.coin();
        self.crash(node, power);
        self.restart_later(node);
    }

    fn change_network(&mut self, fault: Fault, target: usize) {
        let nodes = self.hosts.len();
        match fault {
            Fault::Split => {
                self.coverage.count("network: split in two");
                let side: Vec<_> = (0..nodes).map(|_| self.rng.coin()).collect();
                self.network.split(&side);
            }
            Fault::CutLeaderOff => {
                self.coverage.count("network: leader partitioned");
                let leader = self.leader().unwrap_or(target);
                // Sometimes one other node is partitioned together with the leader.
                let companion = self.rng.below(nodes as u64) as usize;
                let has_company = self.rng.coin();
                let side = (0..nodes).map(|n| n == leader || has_company && n == companion);
                self.network.split(&side.collect::<Vec<_>>());
            }
            Fault::CutOneWay => {
                self.coverage.count("network: one-way partition");
                for _ in 0..self.rng.between(1, 3) {
                    let other = self.rng.below(nodes as u64) as usize;
                    let (from, to) =
                        if self.rng.coin() { (target, other) } else { (other, target) };
                    self.network.cut(from, to);
                }
            }
            Fault::Clog => {
                self.coverage.count("network: clogged");
                let other = self.rng.below(nodes as u64) as usize;
                let until = self.now + self.rng.below(2_000_000);
                self.network.clog(target, other, until);
            }
            _ => {
                self.coverage.count("network: healed");
                self.network.heal();
            }
        }
    }

    /// Whether the cluster can tolerate corruption on this node.
    pub(crate) fn may_corrupt(&self, node: usize) -> bool {
        if self.options.changes_members {
            return false;
        }
        // Until bootstrap completes, the cluster needs every initial member.
        let lost = self.hosts.iter().filter(|host| host.is_unreliable()).count();
        let is_spare = self.hosts[node].is_corrupt || lost < (self.options.nodes - 1) / 2;
        self.oracle.is_bootstrapped() && is_spare
    }

    /// Cuts a node's power, and truncates its newest WAL segment within the records.
    fn truncate_wal(&mut self, node: usize) {
        const SEGMENT_HEADER_BYTES: u64 = 4096;
        if self.hosts[node].process.is_none() || !self.may_corrupt(node) {
            return;
        }
        self.coverage.count("disk: WAL truncated");
        self.crash(node, true);
        self.restart_later(node);
        let host = &mut self.hosts[node];
        let files = host.disk.files();
        let newest = files.iter().rfind(|path| path.extension().is_some_and(|e| e == "wal"));
        host.disk.tamper(newest.expect("a node has a WAL"), |bytes| {
            let last = bytes.iter().rposition(|byte| *byte != 0).expect("a segment has records");
            bytes.truncate(self.rng.between(SEGMENT_HEADER_BYTES, last as u64) as usize);
        });
        host.is_corrupt = true;
    }

    /// Silently corrupts a file on a node's disk.
    fn corrupt(&mut self, fault: Fault, node: usize) {
        if !self.may_corrupt(node) {
            return;
        }
        let host = &self.hosts[node];
        let files = host.disk.files();
        // Spare the newest WAL segment, whose tail may not be known to be durable.
        let mut logs: Vec<_> =
            files.iter().filter(|path| path.extension().is_some_and(|e| e == "wal")).collect();
        logs.pop();
        let of = |kind: &'static str| {
            files.iter().filter(move |path| path.extension().is_some_and(|e| e == kind))
        };
        // The many shared files count as one choice. Skip those emptied by earlier corruption.
        let has_bytes = |path: &&PathBuf| host.disk.dump(path).is_some_and(|it| !it.is_empty());
        let shared: Vec<_> = of("values").filter(has_bytes).collect();
        let shared = (!shared.is_empty()).then(|| *self.rng.pick(&shared));
        let choices: Vec<_> = logs.into_iter().chain(of("snap")).chain(shared).collect();
        if choices.is_empty() {
            return;
        }
        let path = (*self.rng.pick(&choices)).clone();
        let is_snapshot = path.extension().is_some_and(|e| e != "wal");
        let rng = &mut self.rng;
        let is_rot = matches!(fault, Fault::Rot);
        host.disk.tamper(&path, |bytes| {
            let offset = rng.below(bytes.len() as u64) as usize;
            if is_rot {
                bytes[offset] ^= 1 << rng.below(8);
                return;
            }
            let sectors = bytes.len() as u64 / 512;
            if sectors > 1 {
                let from = rng.below(sectors) as usize;
                let to = rng.below(sectors) as usize;
                bytes.copy_within(from * 512..from * 512 + 512, to * 512);
            }
        });
        self.coverage.count(if is_rot { "disk: bit rot" } else { "disk: misdirected write" });
        self.hosts[node].is_corrupt = true;
        self.hosts[node].has_bad_snapshot |= is_snapshot;
        // Otherwise the parity, a second copy or the older snapshot would always suffice.
        if shared == Some(&path) && self.rng.permille(800) {
            self.lose_files(node);
        }
    }
}

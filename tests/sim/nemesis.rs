//! Fault injection.
//!
//! Corruption that a node cannot recover from locally is injected into fewer than half of the
//! nodes, and only into records that later ones attest to be durable, because a corrupt last write
//! before a crash is indistinguishable from a torn one (`docs/guarantees.md`).

use std::io::ErrorKind;
use std::path::PathBuf;

use crate::cell::START_MS;
use crate::truth::Broken;
use crate::world::World;

/// The kinds of injected faults. Each has one bit in `Options::faults`.
#[derive(Clone, Copy, Debug)]
enum Deed {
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
    FoundOtherwise,
    Forge,
    SleepAll,
    ChangeVersion,
    Copy,
}

const DEEDS: [Deed; 24] = [
    Deed::CrashOne,
    Deed::CrashLeader,
    Deed::CrashAll,
    Deed::Pause,
    Deed::Split,
    Deed::CutLeaderOff,
    Deed::CutOneWay,
    Deed::Clog,
    Deed::Heal,
    Deed::JumpClock,
    Deed::SlowDisk,
    Deed::FullDisk,
    Deed::FailSync,
    Deed::Rot,
    Deed::Misdirect,
    Deed::Transfer,
    Deed::Add,
    Deed::Remove,
    Deed::Wipe,
    Deed::FoundOtherwise,
    Deed::Forge,
    Deed::SleepAll,
    Deed::ChangeVersion,
    Deed::Copy,
];

const DAY_MS: u64 = 24 * 3_600_000;
/// The limit on total suspend time, because clients do not handle session expiry (one hour).
const SLEPT_US_MAX: u64 = 50 * 60 * 1_000_000;

impl World {
    /// Injects a random fault, if the seed enables it.
    pub(crate) fn act(&mut self) -> Result<(), Broken> {
        let deed = self.rng.below(DEEDS.len() as u64) as usize;
        // Healing is always allowed, or no run would make progress.
        if self.options.deeds & 1 << deed == 0 && !matches!(DEEDS[deed], Deed::Heal) {
            return Ok(());
        }
        let anyone = self.rng.below(self.cells.len() as u64) as usize;
        let aims = self.rng.permille(self.options.at_leader);
        let target = self.leader().filter(|_| aims).unwrap_or(anyone);
        match DEEDS[deed] {
            Deed::CrashOne => self.crash_one(target, "crash: one node"),
            Deed::CrashLeader => {
                if let Some(leader) = self.leader() {
                    self.crash_one(leader, "crash: leader");
                }
            }
            Deed::CrashAll => {
                self.coverage.count("crash: all nodes");
                for node in 0..self.cells.len() {
                    self.crash(node, true);
                    self.restart_later(node);
                }
            }
            Deed::Pause => {
                self.coverage.count("clock: paused");
                self.cells[target].paused_until = self.now + self.rng.between(50_000, 1_500_000);
            }
            Deed::Split | Deed::CutLeaderOff | Deed::CutOneWay | Deed::Clog | Deed::Heal => {
                self.change_network(DEEDS[deed], target);
            }
            Deed::JumpClock | Deed::SleepAll => self.change_clocks(DEEDS[deed], target),
            Deed::SlowDisk => {
                self.coverage.count("disk: slow");
                let usual = self.options.disk.sync_us;
                let cell = &mut self.cells[target];
                cell.sync_us = if cell.sync_us > usual { usual } else { 300_000 };
            }
            Deed::FullDisk => {
                self.coverage.count("disk: filled");
                let room = self.rng.below(40_000);
                let disk = &self.cells[target].disk;
                disk.set_capacity(Some(disk.used_bytes() + room));
                let (node, until) = (target, self.rng.between(100_000, 1_000_000));
                self.schedule(until, crate::event::Event::Free { node });
            }
            Deed::FailSync => {
                let kind = if self.rng.coin() { ErrorKind::Other } else { ErrorKind::StorageFull };
                self.cells[target].known.was_full |= kind == ErrorKind::StorageFull;
                self.cells[target].disk.fail_sync_with(1 + self.rng.below(3), kind);
            }
            Deed::Rot | Deed::Misdirect => self.damage(DEEDS[deed], anyone),
            Deed::Transfer => {
                if let Some(leader) = self.leader() {
                    self.coverage.count("transfer: requested");
                    let running = self.cells[leader].running.as_mut().expect("leader is up");
                    running.input.transfer = true;
                }
            }
            Deed::Add => self.ask_for_another(),
            Deed::Remove => self.ask_to_remove(anyone),
            Deed::Wipe => self.wipe(target)?,
            Deed::FoundOtherwise => self.found_otherwise(anyone)?,
            Deed::Forge => self.forge_everywhere()?,
            Deed::ChangeVersion => self.change_version(anyone),
            Deed::Copy => self.copy_node(),
        }
        Ok(())
    }

    fn change_clocks(&mut self, deed: Deed, target: usize) {
        if matches!(deed, Deed::SleepAll) {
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
        self.cells[target].wall_ms = START_MS - 7 * DAY_MS + days * DAY_MS;
    }

    fn crash_one(&mut self, node: usize, name: &'static str) {
        self.coverage.count(name);
        let power = self.rng.coin();
        self.crash(node, power);
        self.restart_later(node);
    }

    fn change_network(&mut self, deed: Deed, target: usize) {
        let nodes = self.cells.len();
        match deed {
            Deed::Split => {
                self.coverage.count("network: split in two");
                let side: Vec<_> = (0..nodes).map(|_| self.rng.coin()).collect();
                self.network.split(&side);
            }
            Deed::CutLeaderOff => {
                self.coverage.count("network: leader partitioned");
                let leader = self.leader().unwrap_or(target);
                // Sometimes one other node is partitioned together with the leader.
                let companion = self.rng.below(nodes as u64) as usize;
                let has_company = self.rng.coin();
                let side = (0..nodes).map(|n| n == leader || has_company && n == companion);
                self.network.split(&side.collect::<Vec<_>>());
            }
            Deed::CutOneWay => {
                self.coverage.count("network: one-way partition");
                for _ in 0..self.rng.between(1, 3) {
                    let other = self.rng.below(nodes as u64) as usize;
                    let (from, to) =
                        if self.rng.coin() { (target, other) } else { (other, target) };
                    self.network.cut(from, to);
                }
            }
            Deed::Clog => {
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
    pub(crate) fn may_damage(&self, node: usize) -> bool {
        if self.options.changes_members {
            return false;
        }
        // Until bootstrap completes, the cluster needs every initial member.
        let lost = self.cells.iter().filter(|cell| cell.is_damaged || cell.has_lost).count();
        let is_spare = self.cells[node].is_damaged || lost < (self.options.nodes - 1) / 2;
        self.truth.is_founded() && is_spare
    }

    /// Silently corrupts a file on a node's disk.
    fn damage(&mut self, deed: Deed, node: usize) {
        if !self.may_damage(node) {
            return;
        }
        let cell = &self.cells[node];
        let files = cell.disk.files();
        // Spare the newest WAL segment, whose tail may not be known to be durable.
        let mut logs: Vec<_> =
            files.iter().filter(|path| path.extension().is_some_and(|e| e == "wal")).collect();
        logs.pop();
        let of = |kind: &'static str| {
            files.iter().filter(move |path| path.extension().is_some_and(|e| e == kind))
        };
        // The many shared files count as one choice. Skip those emptied by earlier corruption.
        let has_bytes = |path: &&PathBuf| cell.disk.dump(path).is_some_and(|it| !it.is_empty());
        let shared: Vec<_> = of("values").filter(has_bytes).collect();
        let shared = (!shared.is_empty()).then(|| *self.rng.pick(&shared));
        let choices: Vec<_> = logs.into_iter().chain(of("snap")).chain(shared).collect();
        if choices.is_empty() {
            return;
        }
        let path = (*self.rng.pick(&choices)).clone();
        let is_snapshot = path.extension().is_some_and(|e| e != "wal");
        // Wipe other shared files too, or a second copy or the older snapshot would always suffice.
        for other in of("values").filter(|it| shared == Some(&path) && **it != path) {
            if self.rng.permille(600) {
                cell.disk.tamper(other, Vec::clear);
            }
        }
        let rng = &mut self.rng;
        let is_rot = matches!(deed, Deed::Rot);
        cell.disk.tamper(&path, |bytes| {
            let place = rng.below(bytes.len() as u64) as usize;
            if is_rot {
                bytes[place] ^= 1 << rng.below(8);
                return;
            }
            let sectors = bytes.len() as u64 / 512;
            if sectors > 1 {
                let (from, to) = (rng.below(sectors) as usize, rng.below(sectors) as usize);
                bytes.copy_within(from * 512..from * 512 + 512, to * 512);
            }
        });
        self.coverage.count(if is_rot { "disk: bit rot" } else { "disk: misdirected write" });
        self.cells[node].is_damaged = true;
        self.cells[node].has_bad_snapshot |= is_snapshot;
    }
}

//! Fixed scenarios for the maintenance of snapshot files. The random runs have other ways to
//! recover from these faults, so they would not notice that one of these mechanisms is broken.

use std::path::{Path, PathBuf};

use quicraft::disk::Disk;
use quicraft::node::{Node, Request, RequestBody, Responder};
use quicraft::proto::command::Op;
use quicraft::proto::level::FLOOR;
use quicraft::store::snapshot::Copies;

use crate::coverage::Coverage;
use crate::liveness;
use crate::machines::Machine;
use crate::options::Options;
use crate::oracle::Violation;
use crate::world::World;

type Result<T = ()> = std::result::Result<T, Violation>;

/// Runs each sole voter's scenario with the options and timing of `variants` different seeds.
pub(crate) fn check(variants: usize) -> Result<Coverage> {
    let mut coverage = Coverage::default();
    for options in candidates(1).take(variants) {
        for scenario in [full_sole_voter, cached_store, sole_voter_with_one_copy] {
            let run = scenario(options.clone())
                .map_err(|it| format!("maintenance scenario with seed {}: {it}", options.seed))?;
            coverage.add(&run.world.coverage);
        }
    }
    for scenario in [full_follower_with_other_files, full_follower_with_the_same_files] {
        coverage.add(&scenario()?.world.coverage);
    }
    Ok(coverage)
}

fn candidates(nodes: usize) -> impl Iterator<Item = Options> {
    (1..).map(liveness::options).filter(move |it| it.nodes == nodes && !it.compresses)
}

fn cached_store(options: Options) -> Result<Scenario> {
    let mut run = Scenario::start(options, u64::MAX)?;
    run.put_and_save(8)?;
    run.world.hosts[0].disk.remove(&run.largest_file(".a.values")).unwrap();
    run.expect_repair("files: missing file found", 15)?;

    run.world.hosts[0].disk.tamper(&run.largest_file(".a.values"), |bytes| bytes.fill(0));
    run.expect_repair("files: corrupt file found by the scrubber", 130)?;

    let copy = run.largest_file(".b.values");
    run.world.hosts[0].disk.remove(&copy).unwrap();
    run.until("a lost key copy to be replaced", 15, |world| exists(world, &copy))?;

    run.put(1)?;
    run.add_unused_file();
    run.request_snapshots();
    run.expect("snapshot: unused files removed first", 5)?;
    run.expect_recovery(0).map(|()| run)
}

/// A snapshot that cannot fit is not attempted, but it still frees the space of unused files.
fn full_sole_voter(options: Options) -> Result<Scenario> {
    let mut run = Scenario::start(options, u64::MAX)?;
    run.put_and_save(8)?;
    run.put(48)?;
    let unused = run.add_unused_file();
    run.leave_free(0, 0);
    run.request_snapshots();
    // A node that has already measured its full disk attempts the snapshot in order to free space.
    run.world.wake(0, 0);
    run.expect("snapshot: refused for lack of space", 15)?;
    if exists(&run.world, &unused) {
        return Err("a snapshot was refused for lack of space, but an unused file remains".into());
    }
    run.world.hosts[0].disk.set_capacity(None);
    run.expect("snapshot: written", 70)?;
    run.expect_recovery(0).map(|()| run)
}

/// Only the WAL still has the values.
fn sole_voter_with_one_copy(options: Options) -> Result<Scenario> {
    let mut run = Scenario::start(options, 0)?;
    run.put_and_save(1)?;
    run.put_and_save(8)?;
    run.world.hosts[0].disk.tamper(&run.largest_file(".a.values"), |bytes| bytes.fill(0));
    run.world.hosts[0].has_bad_snapshot = true;
    run.world.leader_node().unwrap().reader().verify_files();
    run.expect_repair("snapshot: reverted to an intact one", 15).map(|()| run)
}

/// The leader's snapshot fits only in the place of the follower's.
fn full_follower_with_other_files() -> Result<Scenario> {
    let mut run = Scenario::start(candidates(3).next().unwrap(), 0)?;
    let follower = (run.world.leader().unwrap() + 1) % 3;
    run.put(24)?;
    // A snapshot ends the current value file.
    run.request_snapshot(follower);
    run.pause(2)?;
    run.put_and_save(24)?;
    run.leave_behind_with_a_full_disk(follower)?;
    run.expect("snapshot: own files discarded", 30)?;
    run.expect_recovery(follower).map(|()| run)
}

/// Only the files that the follower lacks need space.
fn full_follower_with_the_same_files() -> Result<Scenario> {
    let mut run = Scenario::start(candidates(3).next().unwrap(), 0)?;
    let follower = (run.world.leader().unwrap() + 1) % 3;
    run.put_and_save(48)?;
    run.leave_behind_with_a_full_disk(follower)?;
    run.expect("snapshot: installed", 30)?;
    if run.world.coverage.get("snapshot: own files discarded") > 0 {
        return Err("a follower has discarded files that the leader's snapshot uses".into());
    }
    run.expect_recovery(follower).map(|()| run)
}

struct Scenario {
    world: World,
    keys: u8,
}

impl Scenario {
    fn start(mut options: Options, cache_bytes: u64) -> Result<Scenario> {
        options.machines.fill(Machine {
            store_bytes_max: 16 << 20,
            disk_bytes: None,
            sync_us: 100,
        });
        options.cache_bytes = cache_bytes;
        options.disk.segment_bytes = 64 << 10;
        options.protocol.snapshot_log_bytes = 8 << 20;
        let mut world = World::new(options)?;
        world.is_healed = true;
        for at in 0..world.hosts.len() {
            world.crash(at, false);
            world.hosts[at].snapshot_copies = Some(Copies::One);
            world.start(at)?;
        }
        let mut run = Scenario { world, keys: 0 };
        run.until("an election", 10, |world| world.leader().is_some())?;
        run.until("the feature level", 10, |world| all(world, |node| node.level() >= FLOOR))?;
        run.put(1).map(|()| run)
    }

    fn until(&mut self, what: &str, seconds: u64, is_done: impl Fn(&World) -> bool) -> Result {
        let deadline = self.world.now + seconds * 1_000_000;
        self.world.connect_all();
        while !is_done(&self.world) {
            if self.world.now > deadline {
                return Err(format!("timed out waiting for {what:?}: {}", self.world.summary()));
            }
            self.world.step()?;
        }
        Ok(())
    }

    fn pause(&mut self, seconds: u64) -> Result {
        let end = self.world.now + seconds * 1_000_000;
        self.until("a pause", seconds, |world| world.now > end)
    }

    fn expect(&mut self, event: &str, seconds: u64) -> Result {
        let before = self.world.coverage.get(event);
        self.until(event, seconds, |world| world.coverage.get(event) > before)
    }

    /// Checks that the first node recovers within `seconds`, and by means of `event`.
    fn expect_repair(&mut self, event: &str, seconds: u64) -> Result {
        let before = self.world.coverage.get(event);
        // Verifying the snapshot after every event would be slow.
        for _ in 0..seconds {
            self.pause(1)?;
            if is_intact(&self.world, 0, self.keys) {
                self.until(event, seconds, |world| world.coverage.get(event) > before)?;
                return self.expect_recovery(0);
            }
        }
        Err(format!("the newest snapshot is still corrupt after {seconds} s: expected {event:?}"))
    }

    /// Waits until a node has all values and an intact snapshot.
    fn expect_recovery(&mut self, at: usize) -> Result {
        let keys = self.keys;
        self.until("a recovery", 30, |world| is_intact(world, at, keys))?;
        let node = &self.world.hosts[at].process.as_ref().unwrap().node;
        self.world.oracle.check_content(at, node)
    }

    fn put(&mut self, count: u8) -> Result {
        for _ in 0..count {
            self.keys += 1;
            let keys = self.keys;
            self.world.submit(Op::Put { key: &[keys], value: &[keys; 8 << 10] });
            self.until("a put", 5, |world| {
                all(world, |node| node.status().keys == u64::from(keys))
            })?;
        }
        Ok(())
    }

    fn put_and_save(&mut self, count: u8) -> Result {
        self.put(count)?;
        let index = self.world.oracle.committed();
        self.request_snapshots();
        self.until("snapshots", 5, |world| all(world, |node| node.status().snapshot_index >= index))
    }

    fn leave_behind_with_a_full_disk(&mut self, follower: usize) -> Result {
        // Purging its WAL must not make enough space on the follower.
        self.put_and_save(1)?;
        self.pause(6)?;
        self.world.crash(follower, false);
        // The leader retains its log for a follower until that follower is overdue.
        self.pause(3)?;
        (0..2).try_for_each(|_| self.put_and_save(1))?;
        self.leave_free(follower, 100 << 10);
        self.world.start(follower)
    }

    fn request_snapshots(&mut self) {
        (0..self.world.hosts.len()).for_each(|at| self.request_snapshot(at));
    }

    fn request_snapshot(&mut self, at: usize) {
        if let Some(process) = &mut self.world.hosts[at].process {
            let responder = Responder::oneshot().0;
            process.input.requests.push(Request { responder, body: RequestBody::Snapshot });
        }
    }

    fn leave_free(&self, at: usize, bytes: u64) {
        let disk = &self.world.hosts[at].disk;
        disk.set_capacity(Some(disk.used_bytes() + bytes));
    }

    fn add_unused_file(&self) -> PathBuf {
        let path = self.largest_file(".a.values").with_file_name("unused.a.values");
        self.world.hosts[0].disk.create(&path).unwrap();
        path
    }

    fn largest_file(&self, suffix: &str) -> PathBuf {
        let disk = &self.world.hosts[0].disk;
        let files = disk.files().into_iter().filter(|it| it.to_string_lossy().ends_with(suffix));
        files.max_by_key(|path| disk.dump(path).unwrap().len()).unwrap()
    }
}

fn is_intact(world: &World, at: usize, keys: u8) -> bool {
    let dir = world.hosts[at].snapshots();
    world.hosts[at].process.as_ref().is_some_and(|it| it.node.status().keys == u64::from(keys))
        && dir.verify(&dir.list().unwrap()[0].1).is_ok()
}

fn exists(world: &World, path: &Path) -> bool {
    world.hosts[0].disk.dump(path).is_some()
}

fn all(world: &World, holds: impl Fn(&Node) -> bool) -> bool {
    world.hosts.iter().filter_map(|host| host.process.as_ref()).all(|it| holds(&it.node))
}

//! Kills each multi-step operation before each of its renames and fsyncs, and then runs each start
//! command. No command may serve without the data, and the interrupted command must still succeed.
//!
//! Modes: both, through the start commands of each mode.

use std::collections::BTreeSet;

use harness::etcd_dir::EtcdDir;
use quicraft::datadir;
use rustix::fs::{Mode, OFlags};

use super::machine::Outcome::{self, Backup, Current, Empty, Joining, Killed, Refused};
use super::machine::{Machine, ProcessGroup, READY};
use super::*;

struct Operation<'a> {
    line: &'a str,
    /// What the node serves after the operation.
    result: Outcome,
    /// The command of the node to join.
    seed: Option<&'a str>,
}

impl Operation<'_> {
    /// Restores the files of the machine and of the seed node.
    async fn load(&self, machine: &Machine, name: &str) -> Option<ProcessGroup> {
        machine.load(name);
        self.start_seed(machine).await
    }

    async fn start_seed(&self, machine: &Machine) -> Option<ProcessGroup> {
        if self.seed == Some(SEED_STANDBY) {
            return Some(machine.spawn(SEED_STANDBY, "../seed.log"));
        }
        Some(machine.start_seed(self.seed?).await)
    }

    async fn interrupt(&self, machine: &Machine) {
        machine.save("before");
        let initial = state(machine);
        let (mut seen, mut layouts) = (BTreeSet::new(), BTreeSet::new());
        for step in 1.. {
            let seed = self.load(machine, "before").await;
            let outcome = machine.start(&format!("KILL_AT={step} {}", self.line)).await;
            drop(seed);
            // From here on the node is running, and may be needed for a quorum.
            if outcome != Killed || machine.log().contains(READY) {
                assert!(outcome == Killed || outcome == self.result, "{}", machine.log());
                break;
            }
            // A kill loses no cached data, so most fsyncs leave the same files as the step before.
            let files = machine.shell("find . -name 'seed*' -prune -o ! -name '.*' -print | sort");
            // An operation that has not recorded anything yet leaves all commands available.
            let state = state(machine);
            let has_started = state != initial || initial != "Node(Empty)";
            let is_new_layout = layouts.insert((layout(&files), state.clone()));
            // A standby discards its staged files, and `states` runs the other commands on it.
            let is_standby = self.seed == Some(SEED_STANDBY);
            if seen.insert((files, state)) && (is_new_layout || !is_standby) {
                let runs_all = has_started && is_new_layout && !is_standby;
                // `--wal-dir` changes only `member`, which the other commands refuse as a whole.
                let all = if self.line.contains("--wal-dir") { &[ETCD][..] } else { &COMMANDS };
                let others = if runs_all { all } else { &[] };
                self.check(machine, step, others).await;
            }
        }
        assert!(seen.len() > 3, "only {} states were reached", seen.len());
    }

    async fn check(&self, machine: &Machine, step: u32, others: &[&str]) {
        let context = format!("killed at step {step} in {}", state(machine));
        if !others.is_empty() {
            machine.save("killed");
        }
        let mut seed = self.start_seed(machine).await;
        for command in others {
            let outcome = machine.start(command).await;
            let is_safe = [self.result, Refused, Joining].contains(&outcome);
            // etcd's own data stays in place next to a backup that is restored explicitly.
            let is_requested = *command == SNAPSHOT_RESTORE && context.ends_with("in Etcd");
            assert!(
                is_safe || is_requested,
                "{context}, {command}: {outcome:?}\n{}",
                machine.log()
            );
            // A refusal must leave the files usable, so the next command continues with them.
            if outcome != Refused {
                drop(seed.take());
                seed = self.load(machine, "killed").await;
            }
        }
        let mut outcome = machine.start(self.line).await;
        if outcome == Refused && machine.log().contains("Start that node with `quicraft node`") {
            outcome = machine.start(NODE).await;
        }
        assert_eq!(outcome, self.result, "{context}: {}", machine.log());
    }
}

/// The files without those that only `pki`, `wal` and `store` read, as they do for every command.
fn layout(files: &str) -> String {
    let is_inner = |path: &str| ["certs/", "wal/", "snapshots/"].iter().any(|it| path.contains(it));
    files.lines().filter(|path| !is_inner(path)).collect()
}

fn state(machine: &Machine) -> String {
    format!("{:?}", datadir::inspect(&machine.path("data/n1")).unwrap())
}

async fn interrupt(machine: &Machine, line: &str, result: Outcome) {
    Operation { line, result, seed: None }.interrupt(machine).await;
}

fn machine_with(setup: &str) -> Machine {
    let machine = Machine::new();
    machine.shell(setup);
    machine
}

#[tokio::test]
async fn an_interrupted_bootstrap_is_repeated() {
    for line in [NEW, CLUSTER, ETCD] {
        interrupt(&Machine::new(), line, Empty).await;
    }
    for line in [INIT, INIT_OR_JOIN] {
        interrupt(&machine_with(CERTIFICATES), line, Empty).await;
    }
}

#[tokio::test]
async fn an_interrupted_restore_never_starts_empty() {
    interrupt(&Machine::new(), RESTORE, Backup).await;
    interrupt(&machine_with(CERTIFICATES), SNAPSHOT_RESTORE, Backup).await;
    interrupt(&Machine::new(), &format!("{CLUSTER} --restore $BACKUP"), Backup).await;
}

#[tokio::test]
async fn a_restore_that_stops_while_reading_never_starts_empty_and_a_typo_changes_nothing() {
    let cluster = &format!("{CLUSTER} --restore $BACKUP");
    for (restore, start) in
        [(RESTORE, NEW), (SNAPSHOT_RESTORE, INIT_OR_JOIN), (ETCD_RESTORE, ETCD), (cluster, CLUSTER)]
    {
        let machine = machine_with("head -c 5000 ../etcd/member/snap/db >short && mkfifo slow");
        if restore == SNAPSHOT_RESTORE {
            machine.shell(CERTIFICATES);
        }
        let from = |source| restore.replace("$BACKUP", source);
        for typo in ["missing", "short --revision 1", "s3://"] {
            assert_eq!(machine.start(&from(typo)).await, Refused);
            assert!(!machine.path("data").exists(), "{}", machine.log());
        }
        let assert_reserved = async || {
            assert_eq!(machine.start(start).await, Refused, "{restore}");
            assert!(machine.log().contains("interrupted"), "{}", machine.log());
        };
        let reading = machine.spawn(&from("slow"), "../log");
        // Opening the FIFO fails until it has a reader.
        let open = || {
            rustix::fs::open(machine.path("slow"), OFlags::WRONLY | OFlags::NONBLOCK, Mode::empty())
        };
        let _writer = harness::until("the reader", async || open().ok()).await;
        drop(reading);
        assert_reserved().await;

        machine.shell("rm -r data");
        for source in ["short", "missing"] {
            assert_eq!(machine.start(&from(source)).await, Refused);
            assert_reserved().await;
        }
        assert_eq!(machine.start(restore).await, Backup, "{}", machine.log());
        assert_eq!(machine.start(&from("short")).await, Refused);
        assert_eq!(machine.start(start).await, Backup, "{}", machine.log());
    }
}

#[tokio::test]
async fn an_interrupted_forced_recovery_keeps_all_writes() {
    for (start, force) in [(NEW, FORCE), (ETCD, ETCD_FORCE)] {
        let machine = Machine::new();
        machine.write(start).await;
        interrupt(&machine, force, Current).await;
    }
}

#[tokio::test]
async fn an_interrupted_takeover_keeps_all_writes() {
    interrupt(&machine_with(ETCD_DATA), ETCD, Backup).await;
}

#[tokio::test]
async fn a_refused_takeover_leaves_no_files() {
    let machine = Machine::new();
    EtcdDir { has_corrupt_alarm: true, ..EtcdDir::stopped() }.write(&machine.path("data/n1"));
    let before = machine.shell("find . | sort");
    assert_eq!(machine.start(ETCD).await, Refused);
    assert!(machine.log().contains("CORRUPT alarm"), "{}", machine.log());
    assert_eq!(machine.shell("find . | sort"), before);
}

#[tokio::test]
async fn an_interrupted_standby_completes_the_takeover() {
    let line = &format!("{ETCD} --heartbeat-interval 20");
    let operation = Operation { line, result: Backup, seed: Some(SEED_STANDBY) };
    let [source, voter] =
        ["source", "voter"].map(|role| machine_with(&format!("cp -r ../{role}/. .")));
    tokio::join!(operation.interrupt(&source), operation.interrupt(&voter));
}

#[tokio::test]
async fn an_interrupted_migration_of_the_released_layout_keeps_all_writes() {
    let machine = Machine::new();
    machine.write(ETCD).await;
    machine.shell(FLATTEN);
    interrupt(&machine, ETCD, Current).await;
}

#[tokio::test]
async fn an_interrupted_move_to_a_separate_wal_directory_keeps_all_writes() {
    let machine = Machine::new();
    machine.write(ETCD).await;
    interrupt(&machine, &format!("{ETCD} --wal-dir volume"), Current).await;
}

#[tokio::test]
async fn an_interrupted_conversion_to_etcd_keeps_all_writes() {
    let machine = Machine::new();
    machine.write(ETCD).await;
    interrupt(&machine, "quicraft migrate to-etcd data/n1", Current).await;
}

#[tokio::test]
async fn an_interrupted_cancellation_of_a_takeover_keeps_etcds_data() {
    let machine = machine_with(ETCD_DATA);
    datadir::EtcdDir::new(&machine.path("data/n1")).fence().unwrap();
    interrupt(&machine, "quicraft migrate to-etcd data/n1", Backup).await;
}

#[tokio::test]
async fn an_interrupted_join_is_resumed() {
    let seed = Some("quicraft node $SEED_NODE --init-or-join");
    let certificates = format!("{CERTIFICATES} && quicraft cert node seed");
    Operation { line: JOIN, result: Current, seed }.interrupt(&machine_with(&certificates)).await;

    let machine = machine_with(&certificates);
    machine.write(INIT).await;
    Operation { line: REJOIN, result: Current, seed }.interrupt(&machine).await;
    machine.shell("ls data/n1/lost-1/wal/*.wal data/n1/lost-1/snapshots");
}

#[tokio::test]
async fn an_interrupted_join_by_peer_urls_is_resumed() {
    let (machine, seed) = (Machine::new(), "quicraft etcd $SEED_ETCD");
    let process = machine.start_seed(seed).await;
    machine.add_member().await;
    drop(process);
    Operation { line: ETCD_JOIN, result: Current, seed: Some(seed) }.interrupt(&machine).await;
}

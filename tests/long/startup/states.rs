//! Runs each start command on each state of a data directory.
//!
//! Modes: both, through the start commands of each mode.

use quicraft::datadir;
use quicraft::disk::OsDisk;
use quicraft::wal;

use self::Step::{Fence, Kill, MarkOutdated, Shell, Write};
use super::machine::{Machine, Outcome};
use super::*;

enum Step {
    Shell(&'static str),
    /// Starts a node, and writes a key.
    Write(&'static str),
    /// Kills a command once this file exists in the data directory.
    Kill(&'static str, &'static str),
    MarkOutdated,
    Fence,
}

/// The outcome of each of the [`COMMANDS`], the state, and the steps that create the state. The
/// node serves the `C`urrent data, the `B`ackup or an `E`mpty store, tries to `J`oin, or refuses
/// (`-`).
#[rustfmt::skip]
const TABLE: &[(&str, &str, &[Step])] = &[
    ("-EEEJJ-BBE EJEB", "Node(Empty)", &[]),
    ("-EEEJJ-BBE EJEB", "Node(Empty)", &[Shell("mkdir -p data/n1/member data/n1/lost+found")]),
    ("-EEEJJ-BBE EJEB", "Node(Empty)", &[Kill(INIT, "wal/0000000000000001.wal")]),
    ("C--CCCC--C ----", "Node(Member", &[Write(INIT)]),
    ("C-CCCCC--C ----", "Node(Member", &[Write(NEW)]),
    ("C-CCCCCC-C ----", "Node(Member", &[Write(RESTORE)]),
    ("C--CCCC--C ----", "Node(Member { is_forced: true", &[Write(INIT), Write(FORCE)]),
    ("-----JC--- ----", "Node(Outdated", &[Write(INIT), MarkOutdated]),
    ("-----J---- ----", "Node(LostWal)", &[Write(INIT), Shell("rm -r data/n1/wal")]),
    ("-----J---- ----", "Node(LostWal)", &[Write(INIT), Shell("rm data/n1/wal/*.wal")]),
    ("-----J---- ----", "Node(LostWal)", &[Write(INIT), Shell("rm -r data/n1/*/")]),
    ("-----J---- ----", "Node(LostWal)", &[Write(RESTORE), Shell("rm -r data/n1/*/")]),
    ("-----J---- ----", "Node(LostWal)", &[Shell("mkdir -p data/n1/lost-1")]),
    ("----JJ---- ----", "Node(Interrupted(Join))", &[Kill(JOIN, "joined.toml")]),
    ("-------BB- ----", "Node(Interrupted(Restore))", &[Kill(RESTORE, "snapshots")]),
    ("C--CCJC--- ----", "Node(Interrupted(Force))", &[Write(INIT), Kill(FORCE, "forced")]),
    ("--------B- BBB-", "Etcd", &[Shell(ETCD_DATA)]),
    ("--------B- ----", "Etcd", &[Shell(ETCD_DATA), Shell("rm data/n1/member/snap/db")]),
    ("-EEEJJ-BBE ----", "Parent", &[Write(INIT), Shell("mv data n1 && mkdir data && mv n1 data")]),
    ("---------- ----", "Inside", &[Shell("mkdir data && cp -r ../etcd/member data/n1")]),
    ("--------B- JJB-", "Etcd", &[Shell("cp -r ../voter/data .")]),
    ("---------- JJB-", "Fenced", &[Shell("cp -r ../voter/data ."), Fence]),
    ("---------- BBB-", "Converting", &[Shell(ETCD_DATA), Kill(ETCD, "member/etcd.outdated/wal")]),
    ("---------- CCC-", "EtcdMember(Member", &[Write(ETCD)]),
    ("---------- CCC-", "EtcdMember(Member", &[Write(ETCD), Shell("rm -r data/n1/member/snap")]),
    ("---------- --C-", "EtcdMember(Outdated", &[Write(ETCD), MarkOutdated]),
    ("---------- ----", "EtcdMember(LostWal)", &[Write(ETCD), Shell("rm -r data/n1/*/*/wal")]),
    ("---------- ----", "EtcdMember(LostWal)", &[Write(ETCD), Shell("rm -r data/n1/*/quicraft")]),
    ("---------- -J--", "EtcdMember(Interrupted(Join))",
        &[Kill(ETCD_JOIN, "member.joining/joined.toml"), Shell("test ! -e data/n1/member")]),
    ("---------- ---B", "EtcdMember(Interrupted(Restore))",
        &[Kill(ETCD_RESTORE, "member/quicraft/snapshots")]),
    ("---------- CCC-", "EtcdMember(Interrupted(Force))",
        &[Write(ETCD), Kill(ETCD_FORCE, "member/quicraft/forced")]),
    ("-EEEJJ-BBE EJEB", "Node(Empty)", &[Write(ETCD), Shell("rm -r data/n1/member")]),
    ("--------B- BBB-", "Etcd", &[Write(ETCD), Shell("rm -r data/n1/member"), Shell(ETCD_DATA)]),
    ("---------- ----", "Conflict", &[Write(ETCD), Shell(ETCD_DATA)]),
    ("---------- ----", "Conflict", &[Write(ETCD), Shell(FLATTEN), Shell(ETCD_DATA)]),
    ("---------- ----", "EtcdMember(Outdated", &[Write(ETCD_FORCE), MarkOutdated]),
    ("---------- CCC-", "EtcdMember(Member",
        &[Write(ETCD), Shell("cd data/n1 && mkdir snapshots restored")]),
    ("---------- BBB-", "ReleasedLayout", &[Shell(ETCD_DATA),
        Shell("cd data/n1 && mkdir snapshots && touch etcd-member.toml member-is-old.tmp")]),
    ("---------- CCC-", "ReleasedLayout", &[Write(ETCD), Shell(FLATTEN)]),
    ("---------- ----", "ReleasedLayout",
        &[Write(ETCD), Shell(FLATTEN), Shell("rm -r data/*/wal")]),
];

async fn perform(machine: &Machine, step: &Step) {
    match step {
        Shell(line) => drop(machine.shell(line)),
        Write(line) => machine.write(line).await,
        Kill(line, file) => {
            let outcome = machine.start(&format!("KILL_WHEN=data/n1/{file} {line}")).await;
            assert_eq!(outcome, Outcome::Killed, "{line}: {}", machine.log());
        }
        Fence => datadir::EtcdDir::new(&machine.path("data/n1")).fence().unwrap(),
        MarkOutdated => {
            let dir = datadir::node_dir(&machine.path("data/n1"));
            let owner = wal::identity(&OsDisk, &datadir::wal_dir(&dir)).unwrap();
            datadir::mark_outdated(&OsDisk, &dir, owner.data, "").unwrap();
        }
    }
}

#[tokio::test]
async fn each_command_has_the_expected_outcome_in_each_state() {
    let machine = Machine::new();
    machine.shell(CERTIFICATES);
    machine.save("new");
    let mut wrong = Vec::new();
    for (row, (outcomes, state, steps)) in TABLE.iter().enumerate() {
        machine.load("new");
        for step in *steps {
            perform(&machine, step).await;
        }
        let found = format!("{:?}", datadir::inspect(&machine.path("data/n1")).unwrap());
        assert!(found.starts_with(state), "row {row}: {found}");
        machine.save("state");
        let outcomes = outcomes.replace(' ', "");
        assert_eq!(outcomes.len(), COMMANDS.len());
        for (command, expected) in COMMANDS.iter().zip(outcomes.chars()) {
            machine.load("state");
            let outcome = format!("{:?}", machine.start(command).await).replace("Refused", "-");
            if !outcome.starts_with(expected) {
                wrong.push(format!("row {row}, {state}, {command}: {outcome}\n{}", machine.log()));
            }
        }
    }
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
}

#[tokio::test]
async fn a_local_cluster_does_not_start_on_or_next_to_another_node() {
    let machine = Machine::new();
    machine.write(RESTORE).await;
    for (moved, flags) in [("true", "-n 3"), ("mv data/n1 data/db", ""), ("true", "--data data/db")]
    {
        machine.shell(moved);
        let outcome = machine.start(&format!("quicraft cluster --base-port $BASE {flags}")).await;
        assert_eq!(outcome, Outcome::Refused, "{flags}");
        assert!(machine.log().contains("Start that node with"), "{}", machine.log());
    }
}

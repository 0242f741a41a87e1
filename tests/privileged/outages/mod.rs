//! One member of three is running but cannot serve, while nine Go clients use all members.
//! Only requests that were in flight when the fault began may fail.
//!
//! The variable `LOAD_PROGRAM` names the program built from `load.go`. With `ETCD`, each fault also
//! runs against etcd, whose clients are unaffected only if the member exits or does not listen.

mod load;
mod members;

use std::time::Duration;
use std::{env, fs, panic, thread};

use harness::machines::Node;
use harness::mounts::MEDIUM_EXT4;
use harness::{test_size, until, web};
use libtest_mimic::Trial;
use serde_json::json;

use self::load::{CLIENTS, Load};
use self::members::{FAULTY, Members, Server};
use crate::hung_disks::FreezeGuard;

#[derive(Clone, Copy, PartialEq, Eq)]
enum Fault {
    FullDisk,
    FullDiskOfLeader,
    HungDisk,
    Partition,
    StartWithoutPeers,
    SlowLink,
    SlowCatchUp,
    SlowSnapshot,
    SlowRepair,
    SmallStore,
}

struct Case {
    name: &'static str,
    fault: Fault,
    /// Part of the error that a JSON client receives.
    reason: &'static str,
    is_hidden_by_etcd: bool,
}

const fn case(name: &'static str, fault: Fault, reason: &'static str, is_hidden: bool) -> Case {
    Case { name, fault, reason, is_hidden_by_etcd: is_hidden }
}

static CASES: [Case; 10] = [
    case("full_disk", Fault::FullDisk, "disk is full", true),
    case("full_disk_of_the_leader", Fault::FullDiskOfLeader, "disk is full", true),
    case("hung_disk", Fault::HungDisk, "the node ", false),
    case("partition", Fault::Partition, "no leader", false),
    case("start_without_peers", Fault::StartWithoutPeers, "no leader", true),
    case("slow_link", Fault::SlowLink, "not caught up", false),
    case("slow_catch_up", Fault::SlowCatchUp, "not caught up", true),
    case("slow_snapshot", Fault::SlowSnapshot, "receiving a snapshot", true),
    case("slow_repair", Fault::SlowRepair, "repairing", true),
    case("small_store", Fault::SmallStore, "too small", true),
];

pub(crate) fn trials() -> Vec<Trial> {
    let servers =
        [("etcd", Server::Etcd), ("etcd_flags", Server::EtcdFlags), ("native", Server::Native)];
    let mut trials = Vec::new();
    for case in &CASES {
        for (name, server) in servers {
            let name = format!("outages::{}::{name}", case.name);
            let trial = crate::trial(name, Some(&MEDIUM_EXT4), move || {
                Box::pin(async move { run_on_new_thread(case, server) })
            });
            let is_missing = |variable| env::var_os(variable).is_none();
            let is_ignored =
                is_missing("LOAD_PROGRAM") || server == Server::Etcd && is_missing("ETCD");
            trials.push(trial.with_ignored_flag(is_ignored));
        }
    }
    trials
}

/// The thread moves to the clients' network namespace, so no other test may reuse it.
fn run_on_new_thread(case: &'static Case, server: Server) {
    let test = thread::spawn(move || {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        runtime.block_on(run(case, server));
    });
    test.join().unwrap_or_else(|cause| panic::resume_unwind(cause));
}

async fn run(case: &Case, server: Server) {
    let fault = case.fault;
    let needs_snapshots = matches!(fault, Fault::SlowSnapshot | Fault::SlowRepair);
    let variables = if needs_snapshots { FREQUENT_SNAPSHOTS } else { "" };
    let mut members = Members::start(server, variables).await;
    Members::make_leader(if fault == Fault::FullDiskOfLeader { FAULTY } else { 1 }).await;
    let mut _watch = None;
    if server == Server::Native {
        members.admin("quicraft put native value");
        _watch = Some(Node::spawn(&members.workstation(), NATIVE_WATCH));
        until_watched(&members, 1).await;
    }
    let load = Load::start(&env::var("LOAD_PROGRAM").unwrap(), &members);

    inject(&mut members, server, fault).await;
    let frozen = (fault == Fault::HungDisk).then(|| FreezeGuard::new(&members.disk));
    until_unavailable(server).await;

    let seconds = if fault == Fault::FullDisk { test_size(15, 60) } else { 15 };
    // The smallest voter limits the whole cluster, so every member rejects new data.
    let is_expected =
        |result: &str| result == "ok" || fault == Fault::SmallStore && result.contains("space");
    let (earlier, later) = load.observe(Duration::from_secs(seconds), is_expected);
    if server == Server::Etcd {
        return assert_eq!(later.errors.is_empty(), case.is_hidden_by_etcd, "{later:?}");
    }
    assert!(later.errors.is_empty() && later.succeeded >= 10 * CLIENTS, "{later:?}");
    // These faults begin gradually.
    if !matches!(fault, Fault::HungDisk | Fault::SlowLink) {
        assert!(earlier.errors.len() <= CLIENTS, "a client has failed twice: {earlier:?}");
    }
    check_other_protocols(&members, server, case.reason).await;
    if server == Server::Native {
        until_watched(&members, 2).await;
    }

    drop((load, frozen));
    repair(&mut members, fault);
    until("the recovery", async || Members::serves(FAULTY).then_some(())).await;
}

async fn inject(members: &mut Members, server: Server, fault: Fault) {
    match fault {
        Fault::FullDisk | Fault::FullDiskOfLeader => exhaust_disk(members).await,
        Fault::HungDisk => {}
        Fault::Partition => block_peers(members),
        Fault::StartWithoutPeers => {
            members.stop(FAULTY);
            block_peers(members);
            members.spawn(FAULTY, "");
        }
        Fault::SlowLink => {
            members.machines.limit_rate(FAULTY, SLOW_RATE);
            Members::write_large_values(0..LARGE_VALUES).await;
        }
        Fault::SlowCatchUp | Fault::SlowSnapshot => {
            members.stop(FAULTY);
            // A node does not reject requests for a snapshot of less than 16 MiB.
            let values = if fault == Fault::SlowSnapshot { 64 } else { LARGE_VALUES };
            Members::write_large_values(0..values).await;
            members.machines.limit_rate(FAULTY, SLOW_RATE);
            members.spawn(FAULTY, "");
        }
        Fault::SlowRepair => {
            // The last snapshot has at least half of these.
            Members::write_large_values(0..2 * LARGE_VALUES).await;
            members.stop(FAULTY);
            // In Quicraft's directory, `db` is only a marker that keeps etcd from starting.
            let spared = if server == Server::Etcd { "" } else { "! -name db" };
            let find = format!("find data -type f -path '*/snap*' {spared}");
            members.on_faulty(&format!("{find} -exec shred -n 1 {{}} +"));
            members.machines.limit_rate(FAULTY, SLOW_RATE);
            members.spawn(FAULTY, "");
        }
        Fault::SmallStore => {
            members.stop(FAULTY);
            Members::write_large_values(0..LARGE_VALUES).await;
            members.spawn(FAULTY, "QUICRAFT_STORE_MAX=2MiB ETCD_QUOTA_BACKEND_BYTES=2097152");
        }
    }
}

fn block_peers(members: &Members) {
    let chain = "type filter hook input priority 0; ip saddr { 10.0.0.1, 10.0.0.2 } drop;";
    members.on_faulty(&format!("nft 'table ip t {{ chain i {{ {chain} }}; }}'"));
}

async fn until_unavailable(server: Server) {
    // etcd may not listen at all, and Quicraft takes some seconds to notice that it is behind.
    let has_failed = || match Members::read(FAULTY) {
        None => server == Server::Etcd,
        Some(response) if server == Server::Etcd => response.code != 200,
        Some(response) => response.code == 503 && !response.body.contains("timed out"),
    };
    until("a rejected read", async || has_failed().then_some(())).await;
}

/// Uses up the preallocated part of the WAL, and any space that the member releases.
async fn exhaust_disk(members: &Members) {
    let mut failed = 0;
    for round in 0..400 {
        members.on_faulty(&format!("sh -c 'cat /dev/zero >>{OTHER_FILE}; sync -f .'"));
        Members::write_large_values(round..round + 1).await;

        failed = if Members::serves(FAULTY) { 0 } else { failed + 1 };
        if failed == 4 {
            return;
        }
    }
    panic!("the member still serves");
}

/// JSON clients and load balancers learn of the outage, and native clients use another member.
async fn check_other_protocols(members: &Members, server: Server, reason: &str) {
    // A slow link also delays heartbeats and interrupts transfers, so the reason can vary.
    for method in ["kv/range", "kv/put"] {
        until(&format!("{method} to report `{reason}`"), async || {
            let response = Members::call(FAULTY, method, &json!({"key": "Yg=="})).unwrap();
            assert!(response.code == 503 && !response.body.contains("timed out"), "{response:?}");
            response.body.contains(reason).then_some(())
        })
        .await;
    }

    let rejected = Members::call(1, "kv/range", &json!({"key": "Yg=="})).unwrap();
    assert!(rejected.code == 200 && !rejected.body.contains("kvs"), "{rejected:?}");
    assert_eq!(web::get(Members::address(FAULTY), "/readyz").unwrap().code, 503);

    if server == Server::Native {
        let flags = "--endpoints 10.0.0.3:7001,10.0.0.2:7001,10.0.0.1:7001";
        members.admin(&format!("quicraft get native {flags}; quicraft del native {flags}"));
    }
}

/// Waits until the native watch has reported this many changes: the key's put, and its deletion.
async fn until_watched(members: &Members, changes: usize) {
    let output = || fs::read_to_string(members.workstation().join("watched")).unwrap_or_default();
    until("the watch's output", async || (output().lines().count() == changes).then_some(())).await;
}

fn repair(members: &mut Members, fault: Fault) {
    match fault {
        Fault::FullDisk | Fault::FullDiskOfLeader => {
            fs::remove_file(members.disk.path.join(OTHER_FILE)).unwrap();
        }
        Fault::SmallStore => {
            members.stop(FAULTY);
            members.spawn(FAULTY, "");
        }
        Fault::HungDisk => {}
        Fault::Partition | Fault::StartWithoutPeers => members.on_faulty("nft flush ruleset"),
        Fault::SlowLink | Fault::SlowCatchUp | Fault::SlowSnapshot | Fault::SlowRepair => {
            members.machines.limit_rate(FAULTY, "10gbit");
        }
    }
}

const NATIVE_WATCH: &str = "exec quicraft watch native --present >watched";
const FREQUENT_SNAPSHOTS: &str =
    "QUICRAFT_SNAPSHOT_AFTER=1MiB QUICRAFT_SEGMENT=1MiB ETCD_SNAPSHOT_COUNT=100";
const LARGE_VALUES: usize = 12;
/// The large values need 50 seconds at this rate.
const SLOW_RATE: &str = "1mbit";
const OTHER_FILE: &str = "other-program-data";

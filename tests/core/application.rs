//! Runs the recipes of `docs/application.md` as printed.

use std::fs;
use std::os::unix::fs::PermissionsExt;

use harness::documents::{run, run_until, section, shell};
use harness::programs::ChildGuard;
use harness::{Bootstrap, Cluster, binary, test_native_and_etcd};
use rustix::process::{Pid, Signal, kill_process};

test_native_and_etcd! {
    configuration_is_reloaded_once_per_transaction,
    a_server_is_listed_while_it_runs,
    a_scheduled_job_runs_once_per_day,
}

/// The code block of a section that contains `part`.
fn recipe(heading: &str, part: &str) -> String {
    section("application.md", heading).block(part)
}

fn write_program(cluster: &Cluster, name: &str, body: &str) {
    fs::write(cluster.path(name), format!("#!/bin/sh\n{body}\n")).unwrap();
    fs::set_permissions(cluster.path(name), fs::Permissions::from_mode(0o755)).unwrap();
}

/// Writes a `quicraft` whose `command` fails once, as in an outage, if the file `outage` exists.
fn write_unreliable_client(cluster: &Cluster, command: &str) {
    let fail = format!("[ $1 = {command} ] && rm outage 2> /dev/null && exit 3");
    write_program(cluster, "quicraft", &format!("{fail}\nexec {} \"$@\"", binary()));
}

fn start(cluster: &Cluster, line: &str) -> ChildGuard {
    ChildGuard(shell(&cluster.path(""), &format!("exec {line}")).spawn().unwrap())
}

async fn configuration_is_reloaded_once_per_transaction(mode: Bootstrap) {
    let cluster = Cluster::builder().mode(mode).start().await;
    let dir = cluster.path("");
    write_program(&cluster, "reload", "echo $(cut -f2 db.conf) >> reloads");
    let change = recipe("Configuration", "txn");
    assert!(run(&dir, &change).0);
    write_unreliable_client(&cluster, "scan");
    let watch = recipe("Configuration", "watch");
    let _watch = start(&cluster, &format!("env PATH=$PWD:$PATH {watch}"));
    run_until(&dir, "cat reloads", |text| text == "s3cret app\n");
    assert_eq!(fs::metadata(cluster.path("db.conf")).unwrap().permissions().mode() & 0o077, 0);

    assert!(run(&dir, &change.replace("app", "web").replace("s3cret", "new")).0);
    run_until(&dir, "cat reloads", |text| text.contains("web"));
    assert!(run(&dir, "touch outage; quicraft put config/db/user last").0);
    let reloads = run_until(&dir, "cat reloads", |text| text.contains("last"));
    assert_eq!(reloads, "s3cret app\nnew web\nnew last\n");
    assert!(!cluster.path("outage").exists());
}

async fn a_server_is_listed_while_it_runs(mode: Bootstrap) {
    let cluster = Cluster::builder().mode(mode).start().await;
    let dir = cluster.path("");
    write_program(&cluster, "serve", "exec sleep 600");
    let list = recipe("Service discovery", "scan");
    let mut server = start(&cluster, &recipe("Service discovery", "register"));
    run_until(&dir, &list, |text| text == "10.0.0.1:8080\n");

    kill_process(Pid::from_child(&server.0), Signal::TERM).unwrap();
    server.0.wait().unwrap();
    assert_eq!(run(&dir, &list), (true, String::new()));
}

async fn a_scheduled_job_runs_once_per_day(mode: Bootstrap) {
    let cluster = Cluster::builder().mode(mode).start().await;
    let dir = cluster.path("");
    write_program(&cluster, "report", "echo $LOCK_NAME >> reports");
    // The day must not change during the test.
    write_program(&cluster, "date", "cat today");
    let job = recipe("Scheduled jobs", "lock");
    let three_machines = format!("PATH=$PWD:$PATH; for n in 1 2 3; do {job} & done; wait");
    for (days, today) in [(1, "2027-01-01"), (2, "2027-01-02")] {
        fs::write(cluster.path("today"), today).unwrap();
        assert_eq!(run(&dir, &three_machines), (true, String::new()));
        assert_eq!(fs::read_to_string(cluster.path("reports")).unwrap(), "report\n".repeat(days));
    }

    write_unreliable_client(&cluster, "get");
    assert!(!run(&dir, &format!("touch outage; PATH=$PWD:$PATH; {job}")).0);
    assert_eq!(fs::read_to_string(cluster.path("reports")).unwrap(), "report\n".repeat(2));
}

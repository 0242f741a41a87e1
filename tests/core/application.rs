//! Runs the recipes of `docs/application.md` as printed. Those that need curl or Python are in
//! `long::clients::configuration`.

use std::fs;

use harness::documents::{run, run_until, section, start, write_program};
use harness::{Bootstrap, Cluster, binary, test_native_and_etcd};
use rustix::process::{Pid, Signal, kill_process};

test_native_and_etcd! {
    a_server_is_listed_while_it_is_ready,
    a_scheduled_job_runs_once_per_day,
}

/// The code block of a section that contains `part`.
fn recipe(heading: &str, part: &str) -> String {
    section("application.md", heading).block(part)
}

/// Writes a `quicraft` whose `command` fails once, as in an outage, if the file `outage` exists.
fn write_unreliable_client(cluster: &Cluster, command: &str) {
    let fail = format!("[ $1 = {command} ] && rm outage 2> /dev/null && exit 3");
    write_program(&cluster.path(""), "quicraft", &format!("{fail}\nexec {} \"$@\"", binary()));
}

async fn a_server_is_listed_while_it_is_ready(mode: Bootstrap) {
    let cluster = Cluster::builder().mode(mode).start().await;
    let dir = cluster.path("");
    let list = recipe("Service discovery", "scan");
    let server =
        format!("trap '{list} > listed; exit' TERM; touch started; while sleep 0.1; do :; done");
    write_program(&dir, "serve", &server);
    write_program(&dir, "is-ready", "test -e ready");
    let mut server = start(&dir, &recipe("Service discovery", "register"));
    run_until(&dir, &format!("test -e started && {list}"), str::is_empty);
    for (change, listed) in [("touch", "10.0.0.1:8080\n"), ("rm", ""), ("touch", "10.0.0.1:8080\n")]
    {
        assert!(run(&dir, &format!("{change} ready")).0);
        run_until(&dir, &list, |text| text == listed);
    }

    kill_process(Pid::from_child(&server.0), Signal::TERM).unwrap();
    server.0.wait().unwrap();
    assert_eq!(fs::read_to_string(cluster.path("listed")).unwrap(), "");
}

async fn a_scheduled_job_runs_once_per_day(mode: Bootstrap) {
    let cluster = Cluster::builder().mode(mode).start().await;
    let dir = cluster.path("");
    write_program(&dir, "report", "echo $LOCK_NAME >> reports");
    // The day must not change during the test.
    write_program(&dir, "date", "cat today");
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

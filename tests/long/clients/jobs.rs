//! The jobs of `lock`, `elect`, `register` and `watch`: which of their processes receive a signal,
//! and when they have ended. Perl provides the programs that count signals and fork workers.

use std::fs;
use std::io::{BufRead, BufReader};
use std::os::unix::net::UnixStream;
use std::os::unix::process::{CommandExt, ExitStatusExt};
use std::time::Duration;

use harness::documents::{run, shell};
use harness::programs::ChildGuard;
use harness::{Bootstrap, Cluster, test_native_and_etcd, until};
use rustix::process::{Pid, Signal, kill_process, kill_process_group};

test_native_and_etcd! {
    the_lock_is_held_until_the_workers_of_a_stopped_job_have_exited,
    a_signal_reaches_the_command_once_and_none_of_its_children,
    a_forking_server_reloads_and_drains_its_workers,
    the_workers_of_a_stopped_job_do_not_outlive_a_killed_wrapper,
    orphans_do_not_outlive_a_killed_wrapper,
    a_killed_session_leader_leaves_no_worker,
    a_normal_exit_leaves_background_processes_running,
    a_signal_to_each_process_of_the_binary_is_forwarded,
    a_worker_that_survived_an_interrupt_is_terminated_with_its_job,
    children_that_preceded_the_command_are_not_part_of_the_job,
    a_wait_has_a_limit_and_can_be_quiet,
    a_key_is_registered_again_while_its_command_keeps_running,
    a_former_owner_never_replaces_its_successor,
    a_check_survives_a_reload_and_is_killed_if_it_hangs,
    an_interrupt_stops_the_calling_script,
    a_job_inherits_its_limits_and_keeps_its_exit_code,
    a_job_whose_main_thread_has_exited_is_stopped_with_its_lock,
    a_wrapper_waits_for_a_cluster_that_is_down,
}

/// Appends each signal to the file in its argument, and exits once the file `finish` exists.
const WORKER: &str = r#"
    my $name = shift;
    sub note { open my $file, ">>", $name; print $file "@_\n" }
    $SIG{$_} = sub { note shift } for qw(TERM INT HUP QUIT USR1 USR2 WINCH);
    note $$;
    select undef, undef, undef, 0.02 until -e "finish" or not -e "worker.pl";
    note "done";
"#;

/// A pre-forking server. SIGHUP and SIGTERM are only for its main process, and kill a worker.
const SERVER: &str = r#"
    use IO::Socket::UNIX;
    my $listener = IO::Socket::UNIX->new(Local => "socket", Listen => 8) or die;
    for (1 .. 2) {
        next if fork;
        my $client = $listener->accept;
        print $client "accepted\n";
        select undef, undef, undef, 0.02 until -e "finish" or not -e "server.pl";
        print $client "served\n";
        exit;
    }
    sub note { open my $file, ">>", "server"; print $file "@_\n" }
    $SIG{$_} = sub { note shift } for qw(TERM HUP);
    note $$;
    1 while wait > 0;
"#;

/// Starts `quicraft` in a new process group, without the files of an earlier job.
fn start(cluster: &Cluster, line: &str) -> ChildGuard {
    start_script(cluster, &format!("exec quicraft {line}"))
}

fn start_script(cluster: &Cluster, script: &str) -> ChildGuard {
    for file in ["finish", "main", "worker", "server", "socket"] {
        let _ = fs::remove_file(cluster.path(file));
    }
    fs::write(cluster.path("worker.pl"), WORKER).unwrap();
    fs::write(cluster.path("server.pl"), SERVER).unwrap();
    let mut command = shell(&cluster.path(""), script);
    ChildGuard(command.process_group(0).spawn().unwrap())
}

/// Waits until a program has noted its PID and `count` events, and returns them.
async fn notes(cluster: &Cluster, name: &str, count: usize) -> (Pid, Vec<String>) {
    until(name, async || {
        let text = fs::read_to_string(cluster.path(name)).ok().filter(|it| it.ends_with('\n'))?;
        let mut lines = text.lines().map(str::to_owned);
        let pid = Pid::from_raw(lines.next()?.parse().ok()?)?;
        Some((pid, Vec::from_iter(lines))).filter(|(_, events)| events.len() >= count)
    })
    .await
}

/// Lets the programs exit, and returns the exit code of the wrapper, as a shell reports it.
async fn finish(cluster: &Cluster, wrapper: &mut ChildGuard) -> Option<i32> {
    fs::write(cluster.path("finish"), "").unwrap();
    let status = until("the wrapper exits", async || wrapper.0.try_wait().unwrap()).await;
    status.code().or(status.signal().map(|signal| 128 + signal))
}

async fn exited(pid: Pid) {
    let stat = || fs::read_to_string(format!("/proc/{pid}/stat")).unwrap_or_default();
    let is_running = || stat().rsplit_once(") ").is_some_and(|(_, rest)| !rest.starts_with('Z'));
    until("the process exits", async || (!is_running()).then_some(())).await;
}

#[derive(Clone, Copy, Debug)]
enum Receiver {
    Wrapper,
    Group,
    Command,
}

async fn the_lock_is_held_until_the_workers_of_a_stopped_job_have_exited(mode: Bootstrap) {
    let cluster = Cluster::builder().mode(mode).start().await;
    const SCRIPT: &str = "perl worker.pl worker; :";
    for (wrapper, job, receiver, signal, received) in [
        ("lock job", SCRIPT, Receiver::Wrapper, Signal::TERM, "TERM"),
        ("lock job", SCRIPT, Receiver::Wrapper, Signal::HUP, "TERM"),
        ("lock job", SCRIPT, Receiver::Group, Signal::TERM, "TERM"),
        ("lock job", SCRIPT, Receiver::Command, Signal::KILL, "TERM"),
        ("lock job", "perl worker.pl worker | cat", Receiver::Wrapper, Signal::TERM, "TERM"),
        ("lock job", "setsid perl worker.pl worker & wait", Receiver::Group, Signal::TERM, "TERM"),
        (
            "lock job",
            "sh -c \"perl worker.pl worker; :\"; :",
            Receiver::Wrapper,
            Signal::TERM,
            "TERM",
        ),
        ("lock job", "perl worker.pl worker & wait", Receiver::Group, Signal::INT, "INT"),
        ("elect job me", SCRIPT, Receiver::Wrapper, Signal::TERM, "TERM"),
    ] {
        let case = format!("{wrapper} -- {job}: {signal:?} to {receiver:?}");
        let mut holder = start(&cluster, &format!("{wrapper} -- sh -c 'echo $$ > main; {job}'"));
        notes(&cluster, "worker", 0).await;
        let (command, _) = notes(&cluster, "main", 0).await;
        match receiver {
            Receiver::Wrapper => kill_process(Pid::from_child(&holder.0), signal).unwrap(),
            Receiver::Group => kill_process_group(Pid::from_child(&holder.0), signal).unwrap(),
            Receiver::Command => kill_process(command, signal).unwrap(),
        }
        exited(command).await;
        notes(&cluster, "worker", 1).await;

        let next = cluster.cli(&["lock", "job", "--wait", "500ms", "--", "true"]);
        assert_eq!(next.status.code(), Some(8), "{case}");
        assert_eq!(finish(&cluster, &mut holder).await, Some(128 + signal.as_raw()), "{case}");
        assert_eq!(notes(&cluster, "worker", 0).await.1, [received, "done"], "{case}");
    }
}

async fn a_signal_reaches_the_command_once_and_none_of_its_children(mode: Bootstrap) {
    let cluster = Cluster::builder().mode(mode).start().await;
    cluster.client().await.put("k", "v").await.unwrap();
    let all = [
        (Signal::HUP, "HUP"),
        (Signal::INT, "INT"),
        (Signal::TERM, "TERM"),
        (Signal::QUIT, "QUIT"),
        (Signal::USR1, "USR1"),
        (Signal::USR2, "USR2"),
        (Signal::WINCH, "WINCH"),
    ];
    for (wrapper, signals) in
        [("lock job", &all[..]), ("register s v", &all), ("watch k --present", &all[..4])]
    {
        let job = "setsid perl worker.pl worker & exec perl worker.pl main";
        let mut running = start(&cluster, &format!("{wrapper} -- sh -c '{job}'"));
        notes(&cluster, "worker", 0).await;
        notes(&cluster, "main", 0).await;
        let pid = Pid::from_child(&running.0);
        let mut expected = Vec::new();
        // Each signal goes to the group, and then to the wrapper after a different one.
        for (index, (signal, name)) in signals.iter().enumerate() {
            let (other, other_name) = signals[(index + 2) % signals.len()];
            kill_process_group(pid, *signal).unwrap();
            expected.push(*name);
            notes(&cluster, "main", expected.len()).await;
            kill_process(pid, other).unwrap();
            expected.push(other_name);
            assert_eq!(notes(&cluster, "main", expected.len()).await.1, expected, "{wrapper}");
        }
        assert!(notes(&cluster, "worker", 0).await.1.is_empty(), "{wrapper}");
        // The last signal of a watch is SIGINT.
        let code = if wrapper.starts_with("watch") { 130 } else { 0 };
        assert_eq!(finish(&cluster, &mut running).await, Some(code), "{wrapper}");
        assert_eq!(notes(&cluster, "main", 0).await.1.len(), expected.len() + 1, "{wrapper}");
    }
}

async fn a_forking_server_reloads_and_drains_its_workers(mode: Bootstrap) {
    let cluster = Cluster::builder().mode(mode).start().await;
    for (job, signals, code) in [
        ("perl server.pl", &[Signal::HUP, Signal::TERM][..], 0),
        ("sh -c 'perl server.pl; :'", &[Signal::TERM], 143),
    ] {
        let mut leader = start(&cluster, &format!("elect web a -- {job}"));
        notes(&cluster, "server", 0).await;
        let request = || {
            let mut lines =
                BufReader::new(UnixStream::connect(cluster.path("socket")).unwrap()).lines();
            assert_eq!(lines.next().unwrap().unwrap(), "accepted");
            lines
        };
        let requests = [request(), request()];
        for (index, signal) in signals.iter().enumerate() {
            kill_process(Pid::from_child(&leader.0), *signal).unwrap();
            notes(&cluster, "server", index + 1).await;
        }
        assert_eq!(cluster.cli(&["lock", "web", "--now"]).status.code(), Some(8), "{job}");
        assert_eq!(finish(&cluster, &mut leader).await, Some(code), "{job}");
        for mut lines in requests {
            assert_eq!(lines.next().map(Result::unwrap).as_deref(), Some("served"), "{job}");
        }
    }
}

async fn the_workers_of_a_stopped_job_do_not_outlive_a_killed_wrapper(mode: Bootstrap) {
    let cluster = Cluster::builder().mode(mode).start().await;
    let holder = start(&cluster, "lock job --ttl 4s -- sh -c 'perl worker.pl worker; :'");
    let (worker, _) = notes(&cluster, "worker", 0).await;
    kill_process(Pid::from_child(&holder.0), Signal::TERM).unwrap();
    notes(&cluster, "worker", 1).await;
    drop(holder);
    exited(worker).await;

    let registered = start(&cluster, "register s v -- sh -c 'echo $$ > main; exec sleep 600'");
    let (command, _) = notes(&cluster, "main", 0).await;
    drop(registered);
    exited(command).await;
}

fn watchdog_of(wrapper: Pid) -> Pid {
    let line = |pid: Pid| fs::read_to_string(format!("/proc/{pid}/cmdline")).unwrap_or_default();
    let arguments = format!("lock-guard\0{wrapper}\0");
    children(wrapper).into_iter().find(|pid| line(*pid).contains(&arguments)).unwrap()
}

async fn orphans_do_not_outlive_a_killed_wrapper(mode: Bootstrap) {
    let cluster = Cluster::builder().mode(mode).start().await;
    let _other = start(&cluster, "lock other -- perl worker.pl other");
    notes(&cluster, "other", 0).await;
    for (name, orphan) in [
        ("a", "(perl worker.pl worker &)"),
        ("b", "setsid -f perl worker.pl worker"),
        ("c", "quicraft lock inner -q -- setsid -f perl worker.pl worker"),
    ] {
        let job = format!("{orphan}; echo $$ > main; exec sleep 600");
        let holder = start(&cluster, &format!("lock {name} --ttl 4s -- sh -c '{job}'"));
        let (worker, _) = notes(&cluster, "worker", 0).await;
        let (command, _) = notes(&cluster, "main", 0).await;
        let watchdog = watchdog_of(Pid::from_child(&holder.0));
        for signal in [Signal::TERM, Signal::HUP, Signal::INT, Signal::QUIT] {
            kill_process(watchdog, signal).unwrap();
        }
        kill_process(Pid::from_child(&holder.0), Signal::KILL).unwrap();
        for process in [command, worker, watchdog] {
            exited(process).await;
        }
        assert_eq!(notes(&cluster, "worker", 0).await.1, ["TERM"], "{orphan}");
    }
    assert!(notes(&cluster, "other", 0).await.1.is_empty());
    fs::write(cluster.path("finish"), "").unwrap();
}

/// The kernel sends SIGHUP to the job, which ends its shell before the watchdog looks for workers.
async fn a_killed_session_leader_leaves_no_worker(mode: Bootstrap) {
    let cluster = Cluster::builder().mode(mode).start().await;
    let job = "echo $PPID > main; perl worker.pl worker; :";
    fs::write(cluster.path("job.sh"), job).unwrap();
    let lock = "exec quicraft lock job --ttl 4s -- sh job.sh";
    // The pipe keeps the input of `script` open.
    let script = format!("mkfifo input; SHELL=/bin/sh exec script -qc '{lock}' /dev/null <> input");
    let _terminal = start_script(&cluster, &format!("{script} > output"));
    let (worker, _) = notes(&cluster, "worker", 0).await;
    let (wrapper, _) = notes(&cluster, "main", 0).await;
    // This decides the race. The kernel resumes the watchdog when its process group is orphaned.
    let watchdog = watchdog_of(wrapper);
    kill_process(watchdog, Signal::STOP).unwrap();
    let stat = || fs::read_to_string(format!("/proc/{watchdog}/stat")).unwrap();
    until("the watchdog stops", async || stat().contains(") T ").then_some(())).await;
    kill_process(wrapper, Signal::KILL).unwrap();
    exited(worker).await;
}

async fn a_normal_exit_leaves_background_processes_running(mode: Bootstrap) {
    let cluster = Cluster::builder().mode(mode).start().await;
    let mut holder = start(&cluster, "lock job -- sh -c 'perl worker.pl worker & exit 3'");
    let status = until("the wrapper exits", async || holder.0.try_wait().unwrap()).await;
    assert_eq!(status.code(), Some(3));
    notes(&cluster, "worker", 0).await;
    finish(&cluster, &mut holder).await;
    assert_eq!(notes(&cluster, "worker", 1).await.1, ["done"]);
}

/// The children of a process, including those that it has not reaped.
fn children(parent: Pid) -> Vec<Pid> {
    let child = |entry: fs::DirEntry| {
        let status = fs::read_to_string(entry.path().join("status")).ok()?;
        let pid = Pid::from_raw(entry.file_name().to_str()?.parse().ok()?)?;
        status.contains(&format!("\nPPid:\t{parent}\n")).then_some(pid)
    };
    fs::read_dir("/proc").unwrap().flatten().filter_map(child).collect()
}

/// `start-stop-daemon --exec` selects processes in this way.
async fn a_signal_to_each_process_of_the_binary_is_forwarded(mode: Bootstrap) {
    let cluster = Cluster::builder().mode(mode).start().await;
    cluster.client().await.put("k", "v").await.unwrap();
    let binary = |pid: Pid| fs::read_link(format!("/proc/{pid}/exe")).ok();
    for wrapper in ["lock job", "register s v", "watch k --present"] {
        let mut running = start(&cluster, &format!("{wrapper} -- perl worker.pl main"));
        notes(&cluster, "main", 0).await;
        let pid = Pid::from_child(&running.0);
        let before = children(pid);
        for helper in before.iter().filter(|child| binary(**child) == binary(pid)) {
            kill_process(*helper, Signal::TERM).unwrap();
        }
        kill_process(pid, Signal::TERM).unwrap();
        assert_eq!(notes(&cluster, "main", 1).await.1, ["TERM"], "{wrapper}");
        assert!(children(pid).len() <= before.len(), "{wrapper} has not reaped a helper");
        assert_eq!(finish(&cluster, &mut running).await, Some(0), "{wrapper}");
    }
}

async fn a_worker_that_survived_an_interrupt_is_terminated_with_its_job(mode: Bootstrap) {
    let cluster = Cluster::builder().mode(mode).start().await;
    let job = r#"trap "sleep 3; exit 130" INT; perl worker.pl worker & wait"#;
    let mut holder = start(&cluster, &format!("lock job -- sh -c '{job}'"));
    notes(&cluster, "worker", 0).await;
    kill_process_group(Pid::from_child(&holder.0), Signal::INT).unwrap();
    assert_eq!(notes(&cluster, "worker", 2).await.1, ["INT", "TERM"]);
    assert_eq!(finish(&cluster, &mut holder).await, Some(130));
}

async fn children_that_preceded_the_command_are_not_part_of_the_job(mode: Bootstrap) {
    let cluster = Cluster::builder().mode(mode).start().await;
    let script = "sh -c 'perl worker.pl worker; :' &
        exec quicraft lock job --ttl 4s -- sh -c 'echo $$ > main; exec sleep 600'";
    // After SIGSTOP, the watchdog kills the job.
    for signal in [Signal::TERM, Signal::STOP] {
        let mut holder = start_script(&cluster, script);
        let (sidecar, _) = notes(&cluster, "worker", 0).await;
        let (command, _) = notes(&cluster, "main", 0).await;
        kill_process(Pid::from_child(&holder.0), signal).unwrap();
        exited(command).await;
        kill_process(Pid::from_child(&holder.0), Signal::CONT).unwrap();
        until("the wrapper exits", async || holder.0.try_wait().unwrap()).await;

        finish(&cluster, &mut holder).await;
        exited(sidecar).await;
        assert_eq!(notes(&cluster, "worker", 0).await.1, ["done"], "{signal:?}");
    }
}

async fn a_wait_has_a_limit_and_can_be_quiet(mode: Bootstrap) {
    let cluster = Cluster::builder().mode(mode).start().await;
    let client = cluster.client().await;
    let lock = |flags: &str| {
        run(&cluster.path(""), &format!("quicraft lock job {flags} -- echo ran; echo $?")).1
    };
    assert_eq!(lock("--quiet --wait 1ms"), "ran\n0\n");

    // The orphan outlasts the delay after which it would be reported.
    let orphan = r#"sh -c 'trap "" TERM; sleep 3 & exit 143'"#;
    let line = format!("quicraft lock job --quiet -- {orphan}; echo $?");
    assert_eq!(run(&cluster.path(""), &line).1, "143\n");

    let held = client.lock("job").await.unwrap();
    assert_eq!([lock("--quiet --now"), lock("--quiet --wait 1500ms")], ["8\n", "8\n"]);
    assert!(lock("--wait 100ms").starts_with("error: lock job is held by another client"));
    let mut waiter = start(&cluster, "lock job --wait 1h -- true");
    held.release().await.unwrap();
    assert_eq!(finish(&cluster, &mut waiter).await, Some(0));
    assert_eq!(client.leader_of("job").await, Ok(None));
}

async fn a_key_is_registered_again_while_its_command_keeps_running(mode: Bootstrap) {
    let cluster = Cluster::builder().mode(mode).start().await;
    let client = cluster.client().await;
    let mut service = start(&cluster, "register s address --ttl 2s -- perl worker.pl main 2> log");
    notes(&cluster, "main", 0).await;
    let registered = async |former| {
        let value = async || client.get("s").await.ok()?.filter(|value| value.lease != former);
        until("the key is registered", value).await.lease
    };
    let first = registered(Default::default()).await;

    cluster.pause(0).await;
    let log = || fs::read_to_string(cluster.path("log")).unwrap();
    until("the lease is lost", async || log().contains("lost").then_some(())).await;
    // The next grant waits for longer than its TTL.
    tokio::time::sleep(Duration::from_secs(3)).await;
    cluster.resume(0);
    let second = registered(first).await;
    client.leases().revoke(second).await.unwrap();
    let third = registered(second).await;
    client.delete("s").await.unwrap();
    registered(third).await;

    assert_eq!(finish(&cluster, &mut service).await, Some(0));
    assert_eq!(notes(&cluster, "main", 0).await.1, ["done"]);
    assert_eq!(client.get("s").await, Ok(None));
    assert_eq!(log().matches("registering again").count(), 3, "{}", log());
}

async fn logged(cluster: &Cluster, name: &str, part: &str) {
    let text = || fs::read_to_string(cluster.path(name)).unwrap_or_default();
    until(part, async || text().contains(part).then_some(())).await;
}

async fn a_former_owner_never_replaces_its_successor(mode: Bootstrap) {
    let cluster = Cluster::builder().mode(mode).start().await;
    let client = cluster.client().await;
    let owner = async |name: &str| {
        until(name, async || client.get("s").await.ok()?.filter(|value| value.bytes == name)).await
    };
    let mut former = start(&cluster, "register s former --ttl 2s > /dev/null 2> log");
    let lease = owner("former").await.lease;
    let successor = start(&cluster, "register s successor > /dev/null");
    let written = owner("successor").await;
    client.leases().revoke(lease).await.unwrap();
    logged(&cluster, "log", "has another owner").await;
    assert_eq!(client.get("s").await, Ok(Some(written)));

    kill_process(Pid::from_child(&successor.0), Signal::TERM).unwrap();
    owner("former").await;
    client.put("s", "permanent").await.unwrap();
    kill_process(Pid::from_child(&former.0), Signal::TERM).unwrap();
    assert_eq!(finish(&cluster, &mut former).await, Some(0));
    assert_eq!(client.get("s").await.unwrap().unwrap().bytes, "permanent");
}

async fn a_check_survives_a_reload_and_is_killed_if_it_hangs(mode: Bootstrap) {
    let cluster = Cluster::builder().mode(mode).start().await;
    let client = cluster.client().await;
    let check = "echo >> checks; if [ -e hang ]; then perl worker.pl worker; fi";
    let flags = format!("--check '{check}' --check-interval 10ms --check-timeout 3s");
    let mut service =
        start(&cluster, &format!("register s v {flags} -- perl worker.pl main 2> log"));
    let listed = until("the key", async || client.get("s").await.unwrap()).await;
    notes(&cluster, "main", 0).await;
    kill_process_group(Pid::from_child(&service.0), Signal::HUP).unwrap();
    notes(&cluster, "main", 1).await;
    fs::remove_file(cluster.path("checks")).unwrap();
    logged(&cluster, "checks", "\n\n\n").await;
    assert_eq!(client.get("s").await, Ok(Some(listed)));

    fs::write(cluster.path("hang"), "").unwrap();
    exited(notes(&cluster, "worker", 0).await.0).await;
    until("no key", async || client.get("s").await.unwrap().is_none().then_some(())).await;
    logged(&cluster, "log", "took longer than 3s").await;
    assert_eq!(finish(&cluster, &mut service).await, Some(0));
}

async fn an_interrupt_stops_the_calling_script(mode: Bootstrap) {
    let cluster = Cluster::builder().mode(mode).start().await;
    let client = cluster.client().await;
    client.put("p/k", "v").await.unwrap();
    let _held = client.lock("held").await.unwrap();
    const JOB: &str = r#"-- sh -c "echo started; exec sleep 600""#;
    for line in [
        format!("lock job -q {JOB}"),
        format!("elect job me -q {JOB}"),
        format!("register s v {JOB}"),
        format!("watch p/k --present {JOB}"),
        format!("export --prefix p/ --dir out --watch {JOB}"),
        format!("lock held {JOB}"),
        "lock job -q".to_owned(),
        "watch p/k --present".to_owned(),
    ] {
        let _ = fs::remove_file(cluster.path("log"));
        let script = format!("exec bash -c 'quicraft {line} > log 2>&1; touch next'");
        let mut script = start_script(&cluster, &script);
        logged(&cluster, "log", "\n").await;
        kill_process_group(Pid::from_child(&script.0), Signal::INT).unwrap();
        assert_eq!(finish(&cluster, &mut script).await, Some(130), "{line}");
        assert!(!cluster.path("next").exists(), "{line}");
    }
}

async fn a_job_inherits_its_limits_and_keeps_its_exit_code(mode: Bootstrap) {
    let cluster = Cluster::builder().mode(mode).start().await;
    let job = "sh -c 'ulimit -n; kill -INT $$; kill -USR1 $$; exit 7'";
    let ignoring = r#"perl -e '$SIG{$_} = "IGNORE" for qw(CHLD INT USR1); exec @ARGV'"#;
    for wrapper in ["lock job -q", "register s v"] {
        let line = format!("{ignoring} quicraft {wrapper} -- {job}; echo $?");
        let repeated = format!("ulimit -Sn 512; for n in 1 2 3 4 5; do {line}; done");
        assert_eq!(run(&cluster.path(""), &repeated).1, "512\n7\n".repeat(5), "{wrapper}");
    }
}

async fn a_job_whose_main_thread_has_exited_is_stopped_with_its_lock(mode: Bootstrap) {
    let cluster = Cluster::builder().mode(mode).start().await;
    let program = "import ctypes, os, threading, time
threading.Thread(target=time.sleep, args=[600]).start()
print(os.getpid(), file=open('main', 'w'), flush=True)
ctypes.CDLL(None).pthread_exit(None)";
    fs::write(cluster.path("job.py"), program).unwrap();
    for kills_wrapper in [false, true] {
        let holder = start(&cluster, "lock job --ttl 4s -- python3 job.py");
        let (job, _) = notes(&cluster, "main", 0).await;
        exited(job).await;
        if kills_wrapper {
            kill_process(Pid::from_child(&holder.0), Signal::KILL).unwrap();
        } else {
            assert!(run(&cluster.path(""), "quicraft del --prefix job/ --yes").0);
        }
        let threads = || fs::read_dir(format!("/proc/{job}/task")).map_or(0, Iterator::count);
        until("the last thread exits", async || (threads() <= 1).then_some(())).await;
    }
}

async fn a_wrapper_waits_for_a_cluster_that_is_down(mode: Bootstrap) {
    let mut cluster = Cluster::builder().mode(mode).start().await;
    cluster.client().await.put("p/k", "v").await.unwrap();
    cluster.kill9(0);
    let lock = cluster.cli(&["lock", "job", "--wait", "1s", "--timeout", "200ms", "--", "true"]);
    assert_eq!(lock.status.code(), Some(3));

    let wrappers = [
        "lock job --wait 1h",
        "register s v",
        "watch p/k --present",
        "export --prefix p/ --dir out --watch",
    ];
    let mut running = Vec::new();
    for (index, wrapper) in wrappers.iter().enumerate() {
        running.push(start(
            &cluster,
            &format!("{wrapper} --timeout 1s -- echo ran > log{index} 2>&1"),
        ));
        logged(&cluster, &format!("log{index}"), "waiting for the cluster").await;
    }
    cluster.spawn(0);
    for index in 0..wrappers.len() {
        logged(&cluster, &format!("log{index}"), "ran\n").await;
    }
}

//! Commands run by `quicraft lock`: with and without a terminal, in a pipeline, and in a separate
//! session. `script` provides the terminal.

use std::fs;
use std::io::Write;
use std::process::{Child, ChildStdin, Stdio};

use harness::{Bootstrap, Cluster, binary, test_native_and_etcd, until};
use quicraft::client::{Client, prefix};
use rustix::process::{Pid, Signal, kill_process};

test_native_and_etcd! {
    losing_the_lock_kills_all_descendants_of_the_command,
    the_command_is_killed_even_if_quicraft_lock_is_killed_or_suspended,
    a_command_is_supervised_from_its_start,
    a_command_stopped_for_missed_keep_alives_reports_a_lost_lock,
    a_command_under_a_lock_can_use_the_terminal,
    signals_are_forwarded_to_the_command_with_or_without_a_terminal,
    terminal_settings_are_restored_if_the_command_is_killed,
    a_suspended_command_never_resumes_without_its_lock,
}

/// A long-running script that spawns processes in various ways. Each appends its PID to `pids`.
const JOB: &str = "\
    echo 'echo $$ >> pids; exec sleep 600' > sleep.sh
    sh sleep.sh &
    setsid sh sleep.sh &
    (trap '' TERM; sh sleep.sh) &
    (sh sleep.sh &)
    echo $$ >> pids
    wait";
/// Number of processes in `JOB` that record their PID.
const PROCESSES: usize = 5;

/// A shell that runs one command line in the cluster's directory.
struct Shell {
    process: Child,
    input: ChildStdin,
}

impl Shell {
    /// Starts the shell. With `on_terminal`, it runs on a pseudo-terminal that accepts typed input.
    fn start(cluster: &Cluster, on_terminal: bool, line: &str) -> Shell {
        let _ = fs::remove_file(cluster.path("code"));
        let _ = fs::remove_file(cluster.path("pids"));
        fs::write(cluster.path("job.sh"), JOB).unwrap();
        fs::write(cluster.path("line.sh"), line.replace("quicraft", binary())).unwrap();
        let mut command = cluster.command_of(if on_terminal { "script" } else { "sh" });
        match on_terminal {
            true => command.args(["-qec", "sh line.sh", "/dev/null"]).env("SHELL", "/bin/sh"),
            false => command.arg("line.sh"),
        };
        command.stdin(Stdio::piped());
        command.stdout(fs::File::create(cluster.path("output")).unwrap()).stderr(Stdio::null());
        let mut process = command.spawn().unwrap();
        let input = process.stdin.take().unwrap();
        Shell { process, input }
    }

    fn send_keys(&mut self, text: &str) {
        self.input.write_all(text.as_bytes()).unwrap();
    }
}

impl Drop for Shell {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

/// Waits until the file `name` has at least `count` complete lines, and returns them.
async fn lines(cluster: &Cluster, name: &str, count: usize) -> Vec<String> {
    until(name, async || {
        let text = fs::read_to_string(cluster.path(name)).unwrap_or_default();
        let lines: Vec<_> = text.lines().map(str::to_owned).collect();
        (lines.len() >= count && text.ends_with('\n')).then_some(lines)
    })
    .await
}

fn is_running(pid: &str) -> bool {
    let stat = fs::read_to_string(format!("/proc/{pid}/stat")).unwrap_or_default();
    stat.rsplit_once(") ").is_some_and(|(_, rest)| !rest.starts_with('Z'))
}

/// Makes the holder lose the lock by deleting its key.
async fn break_lock(client: &Client) {
    client.delete_keys(prefix("job/")).await.unwrap();
}

async fn losing_the_lock_kills_all_descendants_of_the_command(mode: Bootstrap) {
    let cluster = Cluster::builder().mode(mode).start().await;
    let client = cluster.client().await;
    const LOCK: &str = "quicraft lock job -- sh job.sh";
    for (on_terminal, line) in [
        (false, format!("{LOCK}; echo $? > code")),
        (true, format!("{LOCK}; echo $? > code")),
        (true, format!("{LOCK} < /dev/null; echo $? > code")),
        (true, format!("({LOCK}; echo $? > code) 2>&1 | cat")),
        (true, format!("nohup {LOCK}; echo $? > code")),
        (true, format!("setsid -w {LOCK}; echo $? > code")),
    ] {
        let _shell = Shell::start(&cluster, on_terminal, &line);
        let pids = lines(&cluster, "pids", PROCESSES).await;
        assert!(pids.iter().all(|pid| is_running(pid)));
        break_lock(&client).await;
        assert_eq!(lines(&cluster, "code", 1).await, ["9"], "{line}");
        let survivors: Vec<_> = pids.iter().filter(|pid| is_running(pid)).collect();
        assert!(survivors.is_empty(), "{line}: {survivors:?}");
    }
}

async fn the_command_is_killed_even_if_quicraft_lock_is_killed_or_suspended(mode: Bootstrap) {
    let cluster = Cluster::builder().mode(mode).start().await;
    let client = cluster.client().await;
    let line = "quicraft lock job --ttl 2s -- sh job.sh & echo $! > lock; wait $!; echo $? > code";
    for signal in [Signal::KILL, Signal::STOP] {
        let _shell = Shell::start(&cluster, false, line);
        let pids = lines(&cluster, "pids", PROCESSES).await;
        let lock = lines(&cluster, "lock", 1).await[0].parse().unwrap();
        let lock = Pid::from_raw(lock).unwrap();
        kill_process(lock, signal).unwrap();
        // The next waiter acquires the lock when the holder's lease expires.
        client.lock("job").await.unwrap().release().await.unwrap();
        until("the command exits", async || {
            (!pids.iter().any(|pid| is_running(pid))).then_some(())
        })
        .await;
        let _ = kill_process(lock, Signal::CONT);
        let code = if signal == Signal::KILL { "137" } else { "9" };
        assert_eq!(lines(&cluster, "code", 1).await, [code]);
    }
}

async fn a_command_is_supervised_from_its_start(mode: Bootstrap) {
    let cluster = Cluster::builder().mode(mode).start().await;
    let job = "echo $$ >> pids; kill -KILL $PPID; exec sleep 60";
    let line = format!("for n in $(seq 20); do quicraft lock job$n -- sh -c '{job}'; done");
    let _shell = Shell::start(&cluster, false, &line);
    let pids = lines(&cluster, "pids", 20).await;
    until("the commands exit", async || (!pids.iter().any(|pid| is_running(pid))).then_some(()))
        .await;
}

async fn a_command_stopped_for_missed_keep_alives_reports_a_lost_lock(mode: Bootstrap) {
    let cluster = Cluster::builder().mode(mode).start().await;
    let plain = "sh -c 'echo $$ > pids; exec sleep 600'";
    let polite = "sh -c 'trap \"exit 0\" TERM; echo $$ > pids; sleep 600 & wait'";
    // Use two lock names, because the first lock is still held for a while after the node resumes.
    for (name, command) in [("job", plain), ("polite", polite)] {
        let line = format!("quicraft lock {name} --ttl 2s -- {command}; echo $? > code");
        let _shell = Shell::start(&cluster, false, &line);
        lines(&cluster, "pids", 1).await;
        cluster.pause(0).await;
        assert_eq!(lines(&cluster, "code", 1).await, ["9"], "{command}");
        cluster.resume(0);
    }
}

async fn a_command_under_a_lock_can_use_the_terminal(mode: Bootstrap) {
    let cluster = Cluster::builder().mode(mode).start().await;
    // Standard input is not the terminal. Ctrl-C must be delivered exactly once, whenever it comes.
    let prompt = "trap 'echo int >> ints' INT; read answer < /dev/tty; echo $answer > answer; \
               echo > pids; until [ -e ints ]; do sleep 0.1; done; sleep 0.2; exit 3";
    fs::write(cluster.path("ask.sh"), prompt).unwrap();
    let line = "trap : INT; quicraft lock job -- sh ask.sh < /dev/null; echo $? > code";
    let mut shell = Shell::start(&cluster, true, line);
    shell.send_keys("secret\n");
    assert_eq!(lines(&cluster, "answer", 1).await, ["secret"]);
    lines(&cluster, "pids", 1).await;
    shell.send_keys("\x03");
    assert_eq!(lines(&cluster, "code", 1).await, ["3"]);
    assert_eq!(lines(&cluster, "ints", 1).await, ["int"]);
}

async fn signals_are_forwarded_to_the_command_with_or_without_a_terminal(mode: Bootstrap) {
    let cluster = Cluster::builder().mode(mode).start().await;
    for on_terminal in [false, true] {
        for signal in [Signal::INT, Signal::HUP, Signal::QUIT, Signal::TERM] {
            let job = "echo $PPID > lock; echo > pids; exec sleep 600";
            fs::write(cluster.path("command.sh"), job).unwrap();
            let line = "quicraft lock job -- sh command.sh; echo $? > code";
            let _shell = Shell::start(&cluster, on_terminal, line);
            lines(&cluster, "pids", 1).await;
            let lock = lines(&cluster, "lock", 1).await[0].parse().unwrap();
            kill_process(Pid::from_raw(lock).unwrap(), signal).unwrap();
            let code = (128 + signal.as_raw()).to_string();
            assert_eq!(lines(&cluster, "code", 1).await, [code], "on a terminal: {on_terminal}");
        }
    }
}

async fn terminal_settings_are_restored_if_the_command_is_killed(mode: Bootstrap) {
    let cluster = Cluster::builder().mode(mode).start().await;
    let client = cluster.client().await;
    // An interactive shell makes itself the terminal's foreground process group.
    let line = "stty -a > before; quicraft lock job -- bash --norc -i; echo $? > code; \
                stty -a > after; read answer; echo $answer > answer";
    let mut shell = Shell::start(&cluster, true, line);
    shell.send_keys("stty raw -echo; echo $$ > pids\n");
    lines(&cluster, "pids", 1).await;
    break_lock(&client).await;
    assert_eq!(lines(&cluster, "code", 1).await, ["9"]);
    let before = lines(&cluster, "before", 1).await;
    assert_eq!(lines(&cluster, "after", before.len()).await, before);
    shell.send_keys("mine\n");
    assert_eq!(lines(&cluster, "answer", 1).await, ["mine"]);
}

async fn a_suspended_command_never_resumes_without_its_lock(mode: Bootstrap) {
    let cluster = Cluster::builder().mode(mode).start().await;
    let client = cluster.client().await;
    let mut shell = Shell::start(&cluster, true, "exec bash --norc -i");
    let line = format!("{} lock job --ttl 2s -- sh job.sh\n", binary());
    shell.send_keys(&line);
    let pids = lines(&cluster, "pids", PROCESSES).await;
    shell.send_keys("\x1a");
    let next = client.lock("job").await.unwrap();
    until("the command exits", async || (!pids.iter().any(|pid| is_running(pid))).then_some(()))
        .await;
    shell.send_keys("fg; echo $? > code\n");
    assert_eq!(lines(&cluster, "code", 1).await, ["9"]);
    assert!(next.is_held());
    // A command that is resumed before its lease expires runs to completion.
    next.release().await.unwrap();
    let job = "echo > started; until [ -e suspended ]; do sleep 0.1; done; exit 5";
    shell.send_keys(&format!("{} lock job -- sh -c '{job}'\n", binary()));
    lines(&cluster, "started", 1).await;
    shell.send_keys("\x1a");
    shell.send_keys("echo > suspended; fg; echo $? > second\n");
    assert_eq!(lines(&cluster, "second", 1).await, ["5"]);
    // Suspending also works while `quicraft lock` is still spawning its processes.
    for round in 0..10 {
        let job = format!("{} lock job -- sh -c 'kill -TSTP 0; exit 6'", binary());
        shell.send_keys(&format!("{job}\nfg; echo $? > round-{round}\n"));
        assert_eq!(lines(&cluster, &format!("round-{round}"), 1).await, ["6"]);
    }
}

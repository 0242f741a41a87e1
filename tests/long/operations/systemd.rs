//! A node's systemd notifications (`sd_notify`), received on a socket that the test owns.

use std::fs;
use std::os::unix::net::UnixDatagram;
use std::process::Command;
use std::time::{Duration, Instant};

use harness::s3::{FakeS3, Fault};
use harness::suspend::SuspendedThread;
use harness::{Bootstrap, Cluster, Process, WAIT_TIMEOUT, binary, test_native_and_etcd, until};
use quicraft::client::LogLevel;
use rustix::process::Signal;

test_native_and_etcd! {
    a_node_is_ready_after_recovery_even_without_quorum,
    a_slow_start_extends_the_startup_timeout,
    watchdog_pings_stop_while_the_event_loop_hangs,
    a_node_keeps_running_if_its_stderr_is_not_read,
}

/// A node running under a simulated service manager. It is killed on drop.
struct Service {
    socket: UnixDatagram,
    node: Process,
}

impl Service {
    /// Starts the first node with the given watchdog timeout.
    fn start(cluster: &Cluster, watchdog: Duration) -> Service {
        let path = cluster.path("notify");
        let socket = UnixDatagram::bind(&path).unwrap();
        let mut command = cluster.node_command(0);
        command.env("NOTIFY_SOCKET", path).env("WATCHDOG_USEC", watchdog.as_micros().to_string());
        Service { socket, node: Process::spawn(&mut command, &cluster.log_path(0)) }
    }

    /// Returns the next notification, or `None` on timeout.
    fn next(&self, timeout: Duration) -> Option<String> {
        let mut message = [0; 4096];
        self.socket.set_read_timeout(Some(timeout)).unwrap();
        let length = loop {
            match self.socket.recv(&mut message) {
                Err(error) if error.kind() == std::io::ErrorKind::Interrupted => {}
                received => break received.ok()?,
            }
        };
        Some(String::from_utf8(message[..length].to_vec()).unwrap())
    }

    /// Waits for a notification with a line that starts with `line`. Returns all those received.
    fn wait_for(&self, line: &str) -> Vec<String> {
        let deadline = Instant::now() + WAIT_TIMEOUT;
        let mut received = Vec::new();
        while Instant::now() < deadline {
            received.extend(self.next(WAIT_TIMEOUT));
            if received.last().is_some_and(|message| message.lines().any(|it| it.starts_with(line)))
            {
                return received;
            }
        }
        panic!("{line} was not received: {received:?}");
    }
}

async fn a_node_is_ready_after_recovery_even_without_quorum(mode: Bootstrap) {
    let cluster = Cluster::builder().mode(mode).size(3).prepare();
    let mut service = Service::start(&cluster, Duration::from_secs(8));
    let ready = service.wait_for("READY=1").pop().unwrap();
    assert!(ready.contains("\nSTATUS=no leader, term "), "{ready}");
    service.wait_for("WATCHDOG=1");
    service.node.signal(Signal::TERM);
    service.wait_for("STOPPING=1");
    assert_eq!(service.node.exit().await, mode.exit_status(0));
}

// Modes: native only, because `--restore` is a flag of `quicraft node`.
#[test]
fn a_slow_restore_extends_the_startup_timeout() {
    let (dir, s3) = (tempfile::tempdir().unwrap(), FakeS3::start());
    s3.set_fault(Fault::Stall);
    let path = dir.path().join("notify");
    let socket = UnixDatagram::bind(&path).unwrap();
    let mut command = Command::new(binary());
    command.args(["node", "--new", "--host", "127.0.0.1", "--restore", &s3.url("prod")]);
    command.current_dir(&dir).envs(s3.env()).env("NOTIFY_SOCKET", path);
    let service = Service { socket, node: Process::spawn(&mut command, &dir.path().join("log")) };
    s3.wait_for_stalled_request();
    for _ in 0..2 {
        assert!(
            service.wait_for("STATUS=restoring").pop().unwrap().contains("EXTEND_TIMEOUT_USEC")
        );
    }
}

async fn a_slow_start_extends_the_startup_timeout(mode: Bootstrap) {
    let mut cluster = Cluster::builder().mode(mode).start().await;
    cluster.kill9(0);
    // Opening a FIFO without a writer blocks forever, which simulates a long WAL replay.
    let lock = cluster.node_path(0, "wal/LOCK");
    fs::remove_file(&lock).unwrap();
    assert!(Command::new("mkfifo").arg(&lock).status().unwrap().success());
    let service = Service::start(&cluster, Duration::from_secs(8));
    let mut received = service.wait_for("EXTEND_TIMEOUT_USEC=");
    received.extend(service.wait_for("EXTEND_TIMEOUT_USEC="));
    assert!(
        received[0].contains("STATUS=is loading its data") && !received.concat().contains("READY")
    );
}

async fn watchdog_pings_stop_while_the_event_loop_hangs(mode: Bootstrap) {
    let watchdog = Duration::from_secs(2);
    let cluster = Cluster::builder().mode(mode).prepare();
    let service = Service::start(&cluster, watchdog);
    service.wait_for("STATUS=leader of 1, term");
    (0..3).for_each(|_| drop(service.wait_for("WATCHDOG=1")));
    let suspended = SuspendedThread::new(service.node.pid(), "quicraft");
    until("watchdog pings stop", async || service.next(watchdog).is_none().then_some(())).await;
    drop(suspended);
    service.wait_for("WATCHDOG=1");
}

async fn a_node_keeps_running_if_its_stderr_is_not_read(mode: Bootstrap) {
    let cluster = Cluster::builder().mode(mode).prepare();
    assert!(Command::new("mkfifo").arg(cluster.log_path(0)).status().unwrap().success());
    let _unread = fs::File::options().read(true).write(true).open(cluster.log_path(0)).unwrap();
    let service = Service::start(&cluster, Duration::from_secs(2));
    service.wait_for("STATUS=leader of 1, term");
    let client = cluster.client().await;
    client.set_log_level(1, None, LogLevel::Trace, 2 * WAIT_TIMEOUT).await.unwrap();
    // Each put logs several lines, which overflows both the stderr pipe and the log queue.
    for _ in 0..5000 {
        client.put("key", "value").await.unwrap();
    }
    while service.next(Duration::from_millis(1)).is_some() {}
    service.wait_for("WATCHDOG=1");
}

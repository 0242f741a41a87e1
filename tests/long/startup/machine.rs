//! A machine on which all start commands use the same data directory, `data/n1`.

use std::fs::{self};
use std::net::Ipv4Addr;
use std::os::unix::process::{CommandExt, ExitStatusExt};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::OnceLock;

use harness::etcd_dir::EtcdDir;
use harness::ports::{base_port, is_free};
use harness::preload::dynamic_binary;
use harness::{Process, clear_env, open_log, until, web};
use rustix::process::{Pid, Signal, kill_process_group};
use tempfile::TempDir;

use super::NODE;

/// C source of an `LD_PRELOAD` library that kills the process before the rename or fsync with the
/// number `KILL_AT`, or before the first one at which the file `KILL_WHEN` exists. The tests do not
/// cut the power, so the fsyncs themselves are skipped.
const KILLER: &str = r#"
#define _GNU_SOURCE
#include <fcntl.h>
#include <signal.h>
#include <stdlib.h>
#include <stdio.h>
#include <sys/stat.h>
#include <unistd.h>
static const char *at, *when;
__attribute__((constructor)) static void configure(void) {
    at = getenv("KILL_AT"), when = getenv("KILL_WHEN");
    unsetenv("KILL_AT");
}
/* The inode of the file that the last step has synced. */
static _Atomic ino_t synced;
static void step(void) {
    static _Atomic int count;
    synced = 0;
    if ((at && ++count == atoi(at)) || (when && !access(when, F_OK))) kill(0, SIGKILL);
}
int rename(const char *from, const char *to) {
    struct stat file;
    /* A kill between the fsync of a file and its rename would repeat the previous state. */
    if (when || lstat(from, &file) || file.st_ino != synced) step();
    synced = 0;
    return renameat(AT_FDCWD, from, AT_FDCWD, to);
}
int fsync(int fd) {
    struct stat file;
    step();
    if (!fstat(fd, &file) && S_ISREG(file.st_mode)) synced = file.st_ino;
    return 0;
}
int fdatasync(int fd) { return fsync(fd); }
int msync(void *at, size_t bytes, int how) { step(); return 0; }
"#;

/// What a start command led to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Outcome {
    /// The node serves the acknowledged write of [`Machine::write`].
    Current,
    /// The node serves the keys of [`EtcdDir`], which is also the backup, without that write.
    Backup,
    Empty,
    /// The node waits for a cluster that is not running.
    Joining,
    Refused,
    Killed,
}

pub(super) struct Machine {
    root: TempDir,
    base: u16,
}

/// A process group, which is killed on drop.
pub(super) struct ProcessGroup(Process);

impl Drop for ProcessGroup {
    fn drop(&mut self) {
        let _ =
            kill_process_group(Pid::from_raw(self.0.pid().cast_signed()).unwrap(), Signal::KILL);
    }
}

impl Machine {
    pub(super) fn new() -> Machine {
        let root = tempfile::tempdir().unwrap();
        fs::create_dir(root.path().join("home")).unwrap();
        EtcdDir::stopped().write(&root.path().join("etcd"));
        let machine = Machine { root, base: base_port() };
        // Two clusters of this machine and the seed node. The last member becomes the source.
        let member =
            |name: &str, offset| (name.to_owned(), format!("http://{}", machine.address(offset)));
        for (role, own) in [("voter", 0), ("source", 1)] {
            let mut members = vec![member("n1", 100), member("seed", 100 + SEED)];
            members.rotate_left(own);
            for (data, own) in [("data/n1", own), ("seed", 1 - own)] {
                let dir = EtcdDir { members: members.clone(), own, ..EtcdDir::stopped() };
                dir.write(&machine.root.path().join(role).join(data));
            }
        }
        static LIBRARY: OnceLock<Vec<u8>> = OnceLock::new();
        let library = LIBRARY.get_or_init(|| {
            fs::write(machine.path("../killer.c"), KILLER).unwrap();
            machine.shell("cc -shared -fPIC -o ../killer.so ../killer.c");
            fs::read(machine.path("../killer.so")).unwrap()
        });
        fs::write(machine.path("../killer.so"), library).unwrap();
        machine
    }

    pub(super) fn path(&self, name: &str) -> PathBuf {
        self.root.path().join("home").join(name)
    }

    fn address(&self, offset: u16) -> String {
        format!("127.0.0.1:{}", self.base + offset)
    }

    /// The flags of `node` and of `etcd`, for the node whose ports start at `offset`.
    fn flags(&self, name: &str, data: &str, offset: u16) -> [String; 2] {
        let [client, etcd, peer] = [0, 1, 100].map(|more| self.address(offset + more));
        [
            format!(
                "--name {name} --data {data} --client-listen {client} --peer-listen {peer} \
                 --etcd-listen http://{etcd} --http-listen off"
            ),
            format!(
                "--name {name} --data-dir {data} --listen-client-urls http://{etcd} \
                 --advertise-client-urls http://{etcd} --listen-peer-urls http://{peer} \
                 --initial-advertise-peer-urls http://{peer}"
            ),
        ]
    }

    fn command(&self, line: &str) -> Command {
        let bin = Path::new(dynamic_binary()).parent().unwrap().display();
        let [own, seed] = [100, 100 + SEED].map(|offset| self.address(offset));
        let members = format!("--initial-cluster n1=http://{own},seed=http://{seed}");
        let mut command = Command::new("/bin/sh");
        clear_env(&mut command);
        command.args(["-c", line]).current_dir(self.path("")).stdin(Stdio::null());
        command.envs(["NODE", "ETCD"].into_iter().zip(self.flags("n1", "data/n1", 0)));
        command.envs(["SEED_NODE", "SEED_ETCD"].into_iter().zip(self.flags("seed", "seed", SEED)));
        command.envs([
            ("PATH", format!("{bin}:{}", std::env::var("PATH").unwrap())),
            ("BASE", self.base.to_string()),
            ("SEED", self.address(SEED)),
            ("PEER_URL", format!("http://{own}")),
            ("EXISTING", format!("--initial-cluster-state existing {members}")),
            ("BACKUP", "../etcd/member/snap/db --skip-hash-check".to_owned()),
            ("RELEASED", format!("{}/tests/released", env!("CARGO_MANIFEST_DIR"))),
            ("QUICRAFT_SEGMENT", "64KiB".to_owned()),
        ]);
        command
    }

    /// Runs a shell command that must succeed, and returns its output.
    pub(super) fn shell(&self, line: &str) -> String {
        let output = self.command(line).output().unwrap();
        assert!(output.status.success(), "{line}: {output:?}");
        String::from_utf8(output.stdout).unwrap()
    }

    pub(super) fn save(&self, name: &str) {
        self.shell(&format!("rm -rf ../{name} && cp -a . ../{name}"));
    }

    pub(super) fn load(&self, name: &str) {
        self.shell(&format!("find . -mindepth 1 -delete && cp -a ../{name}/. ."));
    }

    /// The output of the latest start command.
    pub(super) fn log(&self) -> String {
        fs::read_to_string(self.path("../log")).unwrap()
    }

    pub(super) fn spawn(&self, line: &str, log: &str) -> ProcessGroup {
        let log = self.path(log);
        fs::write(&log, "").unwrap();
        let mut command = self.command(&format!("exec env LD_PRELOAD=../killer.so {line}"));
        command.stdout(open_log(&log)).process_group(0);
        ProcessGroup(Process::spawn(&mut command, &log))
    }

    /// Runs a start command until its outcome is known, and kills the node. `quicraft node` follows
    /// a command that only creates the data.
    pub(super) async fn start(&self, line: &str) -> Outcome {
        let (process, outcome) = self.run(line).await;
        self.stop(process).await;
        outcome
    }

    /// Starts a node, writes a key, and kills the node.
    pub(super) async fn write(&self, line: &str) {
        let (process, outcome) = self.run(line).await;
        assert_ne!(outcome, Outcome::Refused, "{line}: {}", self.log());
        until("a write", async || self.call(&self.etcd_ports(), "kv/put", PUT)).await;
        self.stop(process).await;
    }

    /// Starts the only member of the cluster that the join commands refer to, with the key of
    /// [`Machine::write`].
    pub(super) async fn start_seed(&self, line: &str) -> ProcessGroup {
        let process = self.spawn(line, "../seed.log");
        until("the seed node", async || self.call(&[self.base + SEED + 1], "kv/put", PUT)).await;
        process
    }

    /// Adds this machine's peer URL to the cluster of the seed node.
    pub(super) async fn add_member(&self) {
        let body = format!(r#"{{"peerURLs":["http://{}"]}}"#, self.address(100));
        until("member add", async || {
            self.call(&[self.base + SEED + 1], "cluster/member/add", &body)
        })
        .await;
    }

    async fn run(&self, line: &str) -> (ProcessGroup, Outcome) {
        let mut process = self.spawn(line, "../log");
        let is_alone = !self.path("seed").exists();
        let outcome = until(line, async || match process.0.try_exit() {
            Some(status) if status.success() => {
                let is_etcd = line.contains("to-etcd") || line.contains("--data-dir");
                let next = if is_etcd { super::ETCD } else { NODE };
                process = self.spawn(next, "../log");
                None
            }
            Some(status) if status.signal() == Some(libc::SIGKILL) => Some(Outcome::Killed),
            Some(status) => {
                assert!(status.code().is_some_and(|code| code < 100), "{line}: {}", self.log());
                Some(Outcome::Refused)
            }
            None if is_alone && self.log().contains("not yet joined") => Some(Outcome::Joining),
            None if is_alone && self.log().contains("in standby") => Some(Outcome::Joining),
            // The port is bound earlier, and a request would wait.
            None if self.log().contains(READY) => self.read(),
            None => None,
        })
        .await;
        (process, outcome)
    }

    async fn stop(&self, process: ProcessGroup) {
        drop(process);
        // The node of `quicraft cluster` is not a child of this process.
        if self.path("data/n1.log").exists() {
            let is_stopped = || [0, 100, 200].iter().all(|offset| is_free(self.base + offset));
            until("a stopped node", async || is_stopped().then_some(())).await;
        }
    }

    fn read(&self) -> Option<Outcome> {
        let keys =
            self.call(&self.etcd_ports(), "kv/range", r#"{"key":"AA==","range_end":"AA=="}"#)?;
        Some(match keys {
            _ if keys.contains(r#""key":"a2VwdA==""#) => Outcome::Current,
            _ if keys.contains(r#""kvs""#) => Outcome::Backup,
            _ => Outcome::Empty,
        })
    }

    /// The etcd port in the flags, and the one that `quicraft cluster` derives from its base port.
    fn etcd_ports(&self) -> [u16; 2] {
        [self.base + 1, self.base - (7001 - 2379)]
    }

    /// Calls the JSON gateway at the first of the ports that responds.
    fn call(&self, ports: &[u16], method: &str, body: &str) -> Option<String> {
        let request = format!(
            "POST /v3/{method} HTTP/1.1\r\nhost: localhost\r\nconnection: close\r\n\
             content-length: {}\r\n\r\n{body}",
            body.len()
        );
        let send = |port: &u16| web::send((Ipv4Addr::LOCALHOST, *port).into(), &request);
        ports.iter().find_map(send).filter(|it| it.code == 200).map(|it| it.body)
    }
}

/// Part of the line that a node logs once it has opened its data.
pub(super) const READY: &str = "ready: last log index";
/// The offset of the seed node's ports.
const SEED: u16 = 2;
/// Puts the key `kept`.
const PUT: &str = r#"{"key":"a2VwdA=="}"#;

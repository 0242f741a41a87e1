//! A node of the current build, accessed through the interfaces that programs and scripts use.

use std::fs::{self, File};
use std::net::SocketAddr;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Output};

use harness::programs::{ChildGuard, first_line};
use harness::storage::SMALL_CACHE_BYTES;
use harness::web::{self, Response, free_address};
use harness::{Cluster, binary, clear_env, open_log, test_size, until};
use serde_json::Value as Json;

/// A single-node cluster with the native, etcd and HTTP ports enabled.
pub(crate) struct Node {
    pub(crate) cluster: Cluster,
    pub(crate) etcd: SocketAddr,
    http: SocketAddr,
}

impl Node {
    /// Prepares a node without data.
    pub(crate) fn prepare() -> Node {
        let etcd = free_address();
        let http = free_address();
        let extra = format!(
            "segment = \"64KiB\"\netcd_listen = \"{etcd}\"\netcd_tls = \"off\"\n\
             http_listen = \"{http}\"\n"
        );
        let cluster = Cluster::builder().settings(&extra).configure();
        fs::write(cluster.path("order.txt"), ORDER).unwrap();
        Node { cluster, etcd, http }
    }

    /// Bootstraps a cluster with `quicraft node --new`, which generates the CA, the certificates
    /// and `node.toml`. The low `store_max` makes the node split even a small store into shards.
    pub(crate) async fn bootstrap() -> Node {
        Node::prepare().start_new(&[]).await
    }

    /// Like [`Node::bootstrap`], with the data of a backup file and the CA in `certs`.
    pub(crate) async fn bootstrap_from(backup: &Path, certs: &Path) -> Node {
        let node = Node::prepare();
        copy(backup, &node.cluster.path("source"));
        for file in ["ca.crt", "ca.key"] {
            copy(&certs.join(file), &node.cluster.path("ca").join(file));
        }
        node.start_new(&["--restore", "source", "--ca-from", "ca"]).await
    }

    async fn start_new(mut self, args: &[&str]) -> Node {
        let cluster = &mut self.cluster;
        fs::remove_dir_all(cluster.path("certs")).unwrap();
        let flags = format!(
            "node --new --name n1 --host 127.0.0.1 --client-listen {} --peer-listen {} \
             --etcd-listen {} --etcd-tls off --http-listen {} --segment 64KiB --store-max 2MiB \
             --certificate-life 10years",
            cluster.endpoint(0),
            cluster.peer_endpoint(0),
            self.etcd,
            self.http,
        );
        let mut command = Command::new(binary());
        clear_env(&mut command);
        command.args(flags.split(' ')).args(args).current_dir(cluster.path(""));
        cluster.spawn_command(0, command.stdout(open_log(&cluster.log_path(0))));
        let is_member = async || cluster.log(0).contains("`quicraft token node`").then_some(());
        until("the advice on adding a node", is_member).await;
        fs::copy(cluster.path("node.toml"), cluster.path("n1.toml")).unwrap();
        self
    }

    pub(crate) fn data(&self) -> PathBuf {
        self.cluster.path("data/n1")
    }

    /// Uses the settings of a generated `node.toml`, except for the addresses.
    pub(crate) fn configure_from(&self, file: &Path) {
        let read = |path: &Path| fs::read_to_string(path).unwrap().parse::<toml::Table>().unwrap();
        let path = self.cluster.path("n1.toml");
        let mut settings = read(file);
        settings.extend(read(&path));
        fs::write(path, settings.to_string()).unwrap();
    }

    /// Starts the node, and waits until it is the leader.
    pub(crate) async fn start(&mut self) {
        self.start_with("").await;
    }

    /// Like [`Node::start`], with additional settings in TOML.
    pub(crate) async fn start_with(&mut self, settings: &str) {
        let before = self.cluster.log(0).len();
        self.cluster.spawn_with_settings(0, settings);
        let is_leader = || self.cluster.log(0)[before..].contains("became leader");
        until("a leader", async || is_leader().then_some(())).await;
    }

    /// Enables backups to the directory `backups`, and waits for the first one.
    pub(crate) async fn enable_backups(&self) {
        // The path is replicated, and must stay valid for a copy of the node in another directory.
        fs::create_dir(self.cluster.path("backups")).unwrap();
        self.cluster.backup(&["enable", "/proc/self/cwd/backups"]).await;
        self.cluster.until_backups("a backup", |status| status["last_backup"].is_object()).await;
    }

    /// Restores a backup file or a data directory as the data of a new cluster.
    pub(crate) fn restore(&self, from: &str) {
        let output = self.cluster.cli(&["snapshot", "restore", from, "--config", "n1.toml"]);
        checked_stdout(from, &output);
    }

    /// Runs a command that must succeed, and returns its JSON output.
    pub(crate) fn run(&self, command: &str) -> String {
        self.run_plain(&format!("--output json {command}"))
    }

    /// Like [`Node::run`] for each command. At the quick size, consecutive data commands share one
    /// shell, because starting a process and connecting cost more than most commands.
    pub(crate) fn run_all(&self, commands: &[&str]) -> Vec<String> {
        let verbs = ["append", "compact", "del", "get", "history", "lease", "put", "scan", "txn"];
        let is_shared = |it: &str| verbs.contains(&it.split(' ').next().unwrap());
        let mut outputs = Vec::new();
        for batch in commands.chunk_by(|a, b| test_size(is_shared(a) && is_shared(b), false)) {
            if let [command] = batch {
                outputs.push(self.run(command));
                continue;
            }
            // This command prints the line `0`, which separates the outputs.
            let output = self.script(&batch.join("\nscan --prefix absent/ --count -o text\n"));
            let lines = Vec::from_iter(output.lines());
            outputs.extend(lines.split(|line| *line == "0").map(|lines| lines.join("\n")));
        }
        assert_eq!(outputs.len(), commands.len(), "{outputs:?}");
        outputs
    }

    /// Runs a command that must succeed, and returns its standard output.
    pub(crate) fn run_plain(&self, command: &str) -> String {
        let run = |attempt: u32| {
            let longer = format!("--duration {}ms", 100 << attempt);
            let command = command.replace("--duration 100ms", &longer);
            self.cluster.cli(&command.split(' ').collect::<Vec<_>>())
        };
        // On a busy machine, a short benchmark can end before its first operation does.
        let is_too_short =
            |output: &Output| output.stderr.ends_with(b"no operation completed in time\n");
        let output = (0..9).map(run).find(|output| !is_too_short(output));
        checked_stdout(command, &output.expect("no benchmark completed an operation"))
    }

    /// Returns the first JSON line of a command that may run indefinitely, then kills the command.
    pub(crate) fn run_first_line(&self, command: &str) -> String {
        let mut process = Command::new(binary());
        clear_env(&mut process);
        let process = process.args(["--output", "json"]).args(command.split(' '));
        first_line(&mut ChildGuard::start(process.current_dir(self.cluster.path(""))))
    }

    /// Runs a script in `quicraft shell`, and returns its JSON output.
    pub(crate) fn script(&self, lines: &str) -> String {
        let path = self.cluster.path("script");
        fs::write(&path, lines).unwrap();
        let mut shell = Command::new(binary());
        clear_env(&mut shell);
        let shell = shell.args(["shell", "-o", "json"]).current_dir(self.cluster.path(""));
        checked_stdout(lines, &shell.stdin(File::open(path).unwrap()).output().unwrap())
    }

    /// Sends a GET request to the HTTP port.
    pub(crate) fn get(&self, path: &str) -> Response {
        web::get(self.http, path).unwrap_or_else(|| panic!("no response to {path}"))
    }

    /// Calls the etcd JSON gateway. Removes the response header, which varies from run to run.
    pub(crate) fn post(&self, path: &str, body: &Json, token: &str) -> Json {
        let body = body.to_string();
        let lines = format!(
            "POST {path} HTTP/1.1\r\nhost: {}\r\nauthorization: {token}\r\n\
             connection: close\r\ncontent-length: {}\r\n\r\n{body}",
            self.etcd,
            body.len()
        );
        let response =
            web::send(self.etcd, &lines).unwrap_or_else(|| panic!("no response to {path}"));
        let mut json: Json = serde_json::from_str(&response.body).unwrap();
        assert_eq!(response.code, 200, "{path} {body}: {json}");
        json.as_object_mut().unwrap().remove("header");
        json
    }
}

/// Asserts that a command succeeded, and returns its standard output.
fn checked_stdout(command: &str, output: &Output) -> String {
    let errors = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{command}: {errors}");
    String::from_utf8(output.stdout.clone()).unwrap()
}

/// Copies a file or a directory. Files get mode 0600, which private keys need and Git does not
/// preserve. Like Git, omits empty directories.
pub(crate) fn copy(from: &Path, to: &Path) {
    if from.is_dir() {
        for entry in fs::read_dir(from).unwrap().map(Result::unwrap) {
            copy(&entry.path(), &to.join(entry.file_name()));
        }
    } else {
        fs::create_dir_all(to.parent().unwrap()).unwrap();
        fs::copy(from, to).unwrap_or_else(|error| panic!("{}: {error}", from.display()));
        fs::set_permissions(to, fs::Permissions::from_mode(0o600)).unwrap();
    }
}

/// The setting with which a snapshot evicts the values of a small store.
pub(crate) fn small_cache() -> String {
    format!("value_cache = \"{}KiB\"", SMALL_CACHE_BYTES >> 10)
}

const ORDER: &str = "if exists one/ann\nthen\n  put one/new 4 --prev\n  get one/ann\n  \
                     del one/stock --prev\nelse\n  scan --prefix two/\nend\n";

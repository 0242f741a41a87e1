//! A server that is started with etcd's flags, and accessed through the JSON gateway: the current
//! build, an earlier release, or etcd itself.

mod membership;

use std::fs;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitStatus, Stdio};

use base64::Engine;
use base64::engine::general_purpose::STANDARD as BASE64;
use rustix::process::Signal;
use serde_json::{Value as Json, json};
use tempfile::TempDir;

use crate::web::{self, free_address};
use crate::{Printed, Process, binary, clear_env, until, until_output};

/// One member, with its own directory and ports. Dropping it kills its process.
pub struct DropIn {
    /// The latest process, which may have exited.
    process: Option<Process>,
    root: TempDir,
    pub name: String,
    pub client: SocketAddr,
    /// The advertised peer URLs, separated by commas. The member listens on the first.
    pub peer_url: String,
    pub initial_cluster: String,
    /// Additional flags for every start.
    pub flags: Vec<String>,
    /// Additional environment variables.
    pub env: Vec<(&'static str, String)>,
    /// The etcd auth token that requests carry.
    token: Option<String>,
}

impl DropIn {
    /// Prepares a member whose initial cluster contains only itself.
    pub fn new(name: &str) -> DropIn {
        let peer_url = format!("http://{}", free_address());
        DropIn {
            process: None,
            root: tempfile::tempdir().unwrap(),
            name: name.to_owned(),
            client: free_address(),
            initial_cluster: format!("{name}={peer_url}"),
            peer_url,
            flags: Vec::new(),
            env: Vec::new(),
            token: None,
        }
    }

    /// Prepares the initial members of a cluster.
    pub fn cluster<const N: usize>() -> [DropIn; N] {
        let members: [_; N] = std::array::from_fn(|i| DropIn::new(&format!("n{}", i + 1)));
        let all = members.each_ref().map(|member| &*member.initial_cluster).join(",");
        members.map(|member| DropIn { initial_cluster: all.clone(), ..member })
    }

    /// Resolves a path in the member's working directory.
    pub fn path(&self, name: &str) -> PathBuf {
        self.root.path().join(name)
    }

    pub fn peer_urls(&self) -> Vec<&str> {
        self.peer_url.split(',').collect()
    }

    /// The port of the first peer URL.
    pub fn peer_port(&self) -> u16 {
        self.peer_urls()[0].rsplit_once(':').unwrap().1.parse().unwrap()
    }

    /// The `--data-dir`.
    pub fn data(&self) -> PathBuf {
        self.path("data")
    }

    /// Starts `binary`, which is etcd if that is its file name, and Quicraft otherwise.
    pub fn start(&mut self, binary: impl AsRef<Path>) {
        self.start_with(binary, |_| ());
    }

    /// Like [`DropIn::start`], but lets `adjust` change the command.
    pub fn start_with(&mut self, binary: impl AsRef<Path>, adjust: impl FnOnce(&mut Command)) {
        let mut command = self.minimal_command(binary);
        command.env("QUICRAFT_SEGMENT", "64KiB").env("QUICRAFT_SNAPSHOT_AFTER", "512KiB");
        command.args(["--name", &self.name, "--initial-cluster", &self.initial_cluster]);
        command.args(["--initial-advertise-peer-urls", &self.peer_url]);
        adjust(command.args(&self.flags).envs(self.env.clone()));
        self.spawn(&mut command);
    }

    /// A command with only the data directory, the client URL and the peer listen URL.
    pub fn minimal_command(&self, binary: impl AsRef<Path>) -> Command {
        let client = format!("http://{}", self.client);
        let mut command = Command::new(binary.as_ref());
        clear_env(&mut command);
        command.args((!binary.as_ref().ends_with("etcd")).then_some("etcd"));
        command.args(["--data-dir=data", "--listen-peer-urls", self.peer_urls()[0]]);
        command.args(["--listen-client-urls", &client, "--advertise-client-urls", &client]);
        command.current_dir(self.root.path()).stdin(Stdio::null());
        command
    }

    /// Runs any command as this member, with an empty log.
    pub fn spawn(&mut self, command: &mut Command) {
        assert!(!self.is_running(), "{} is already running", self.name);
        fs::write(self.path("log"), "").unwrap();
        self.process = Some(Process::spawn(command, &self.path("log")));
        self.token = None;
    }

    pub fn is_running(&mut self) -> bool {
        self.process.as_mut().is_some_and(|process| process.try_exit().is_none())
    }

    pub fn pid(&self) -> u32 {
        self.process.as_ref().expect("the member was not started").pid()
    }

    pub fn signal(&self, signal: Signal) {
        self.process.as_ref().expect("the member was not started").signal(signal);
    }

    /// Kills the process with SIGKILL, if it is running.
    pub fn kill9(&mut self) {
        self.process.iter_mut().for_each(Process::kill9);
    }

    /// Sends a signal, and waits for the process to exit.
    pub async fn stop(&mut self, signal: Signal) -> ExitStatus {
        self.signal(signal);
        self.exit().await
    }

    /// Waits for the process to exit.
    pub async fn exit(&mut self) -> ExitStatus {
        self.process.as_mut().expect("the member was not started").exit().await
    }

    /// What the latest process has written to standard error.
    pub fn log(&self) -> String {
        self.process.as_ref().map(Process::log).unwrap_or_default()
    }

    /// Waits until the log contains `text`.
    pub async fn logs(&self, text: &str) {
        until(text, async || self.log().contains(text).then_some(())).await;
    }

    /// Runs a command line that must succeed, and returns its output. `$0` is the binary.
    pub fn shell(&self, line: &str) -> String {
        let mut command = Command::new("sh");
        let output =
            command.args(["-c", line, binary()]).current_dir(self.path("")).output().unwrap();
        assert!(output.status.success(), "{line}: {output:?}");
        String::from_utf8(output.stdout).unwrap()
    }

    /// Repeats `quicraft status` with these flags until its result is accepted.
    pub async fn until_status(&self, flags: &[&str], accept: impl Fn(&Printed) -> bool) -> Printed {
        let mut command = Command::new(binary());
        clear_env(&mut command);
        let url = format!("http://{}", self.client);
        command.args(["status", "--timeout=60s", "--endpoints", &url]).args(flags);
        until_output(command.current_dir(self.root.path()), accept).await
    }

    /// The text of an HTTP request to the JSON gateway.
    pub fn request(&self, path: &str, body: &Json) -> String {
        let body = body.to_string();
        let token = self.token.iter().map(|token| format!("authorization: {token}\r\n"));
        format!(
            "POST /v3/{path} HTTP/1.0\r\nhost: localhost\r\n{}content-length: {}\r\n\r\n{body}",
            token.collect::<String>(),
            body.len()
        )
    }

    /// Sends a request until the member is available. Returns the response, or the error message.
    pub async fn try_call(&self, path: &str, body: &Json) -> Result<Json, String> {
        let request = self.request(path, body);
        let send = || web::send(self.client, &request);
        let response =
            until(path, async || send().filter(|it| ![429, 503, 504].contains(&it.code))).await;
        let json: Json = serde_json::from_str(&response.body).map_err(|_| response.body.clone())?;
        if response.code == 200 { Ok(json) } else { Err(json["message"].as_str().unwrap().into()) }
    }

    pub async fn call(&self, path: &str, body: Json) -> Json {
        self.try_call(path, &body).await.unwrap_or_else(|error| panic!("{path} {body}: {error}"))
    }

    /// Returns the revision of the write.
    pub async fn put(&self, key: &str, value: &str) -> u64 {
        let body = json!({"key": BASE64.encode(key), "value": BASE64.encode(value)});
        revision(&self.call("kv/put", body).await)
    }

    pub async fn has(&self, key: &str) -> bool {
        self.call("kv/range", json!({"key": BASE64.encode(key)})).await["count"] == "1"
    }

    /// Writes keys below `PART/` with history, a transaction and the lease `PART`, and compacts the
    /// history to revision `PART` + 2.
    pub async fn fill(&self, part: u64) {
        let key = |name: &str| BASE64.encode(format!("{part}/{name}"));
        for (name, value) in [("ann", "guest"), ("bob", "guest"), ("ann", "admin"), ("empty", "")] {
            self.put(&format!("{part}/{name}"), value).await;
        }
        let put = json!({"request_put": {"key": key("binary"), "value": "AP8K"}});
        let delete = json!({"request_delete_range": {"key": key("bob")}});
        self.call("kv/txn", json!({"success": [put, delete]})).await;
        self.call("lease/grant", json!({"ID": part, "TTL": 1_000_000_000})).await;
        self.call("kv/put", json!({"key": key("leased"), "lease": part})).await;
        self.call("kv/compaction", json!({"revision": part + 2, "physical": true})).await;
    }

    /// Adds the users `root` and `ann`, and enables authentication.
    pub async fn enable_auth(&mut self) {
        for (path, body) in [
            ("user/add", json!({"name": "root", "password": "of root"})),
            ("user/grant", json!({"user": "root", "role": "root"})),
            ("role/add", json!({"name": "reader"})),
            ("role/grant", json!({"name": "reader", "perm": {"key": "MQ==", "range_end": "Mg=="}})),
            ("user/add", json!({"name": "ann", "password": "of ann"})),
            ("user/grant", json!({"user": "ann", "role": "reader"})),
            ("enable", json!({})),
        ] {
            self.call(&format!("auth/{path}"), body).await;
        }
        self.login("root").await;
    }

    /// Sends the following requests as a user from [`DropIn::enable_auth`].
    pub async fn login(&mut self, user: &str) {
        self.token = None;
        let body = json!({"name": user, "password": format!("of {user}")});
        let response = self.call("auth/authenticate", body).await;
        self.token = Some(response["token"].as_str().unwrap().to_owned());
    }

    /// Everything that the member stores: the keys at each revision, the leases, users and roles.
    pub async fn content(&self) -> Vec<Json> {
        let all = |revision: u64| json!({"key": "AA==", "range_end": "AA==", "revision": revision});
        let mut content = Vec::new();
        for revision in 1..=revision(&self.call("kv/range", all(0)).await) {
            content.push(match self.try_call("kv/range", &all(revision)).await {
                Ok(range) => json!({"revision": revision, "kvs": range["kvs"]}),
                Err(error) => json!({"revision": revision, "error": error}),
            });
        }
        for lease in self.list("lease/leases", "leases").await {
            let it = self.call("lease/timetolive", json!({"ID": lease["ID"], "keys": true})).await;
            content.push(json!({"lease": it["ID"], "ttl": it["grantedTTL"], "keys": it["keys"]}));
        }
        for name in self.list("auth/user/list", "users").await {
            let user = self.call("auth/user/get", json!({"name": name})).await;
            content.push(json!({"user": name, "roles": user["roles"]}));
        }
        for name in self.list("auth/role/list", "roles").await {
            let role = self.call("auth/role/get", json!({"role": name})).await;
            content.push(json!({"role": name, "permissions": role["perm"]}));
        }
        content
    }

    /// The sorted elements of an array in a response.
    pub async fn list(&self, path: &str, field: &str) -> Vec<Json> {
        let response = self.call(path, json!({})).await;
        let mut list = response[field].as_array().cloned().unwrap_or_default();
        list.sort_by_key(Json::to_string);
        list
    }

    /// The cluster ID and the member ID.
    pub async fn ids(&self) -> Json {
        let header = &self.call("kv/range", json!({"key": "AA=="})).await["header"];
        json!({"cluster_id": header["cluster_id"], "member_id": header["member_id"]})
    }
}

fn revision(response: &Json) -> u64 {
    response["header"]["revision"].as_str().unwrap().parse().unwrap()
}

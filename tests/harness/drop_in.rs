//! A server that is started with etcd's flags, and accessed through the JSON gateway: the current
//! build, an earlier release, or etcd itself.

use std::fs::{self, File};
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use base64::Engine;
use base64::engine::general_purpose::STANDARD as BASE64;
use rustix::process::{Pid, Signal, kill_process};
use serde_json::{Value as Json, json};
use tempfile::TempDir;

use super::programs::ChildGuard;
use super::web::{self, free_address};
use super::{clear_env, until};

/// One member, whose flags are the same for every start. Dropping it kills its process.
pub struct DropIn {
    child: Option<ChildGuard>,
    root: TempDir,
    name: String,
    pub client: SocketAddr,
    pub peer_url: String,
    pub initial_cluster: String,
    /// Additional environment variables.
    pub env: Vec<(&'static str, String)>,
    /// The etcd auth token that requests carry.
    token: Option<String>,
}

impl DropIn {
    /// Prepares the initial members of a cluster.
    pub fn cluster<const N: usize>() -> [DropIn; N] {
        let peers: [_; N] =
            std::array::from_fn(|i| (format!("n{}", i + 1), format!("http://{}", free_address())));
        let initial_cluster = peers.each_ref().map(|(name, url)| format!("{name}={url}")).join(",");
        peers.map(|(name, peer_url)| DropIn {
            child: None,
            root: tempfile::tempdir().unwrap(),
            name,
            client: free_address(),
            peer_url,
            initial_cluster: initial_cluster.clone(),
            env: Vec::new(),
            token: None,
        })
    }

    /// The `--data-dir`.
    pub fn data(&self) -> PathBuf {
        self.root.path().join("data")
    }

    /// Starts `binary`, which is etcd if that is its file name, and Quicraft otherwise.
    pub fn start(&mut self, binary: impl AsRef<Path>) {
        self.start_with(binary, |_| ());
    }

    /// Like [`DropIn::start`], but lets `adjust` change the command.
    pub fn start_with(&mut self, binary: impl AsRef<Path>, adjust: impl FnOnce(&mut Command)) {
        assert!(self.child.is_none(), "{} is already running", self.name);
        let (client, peer) = (format!("http://{}", self.client), &self.peer_url);
        let mut command = Command::new(binary.as_ref());
        clear_env(&mut command);
        command.env("QUICRAFT_SEGMENT", "64KiB").env("QUICRAFT_SNAPSHOT_AFTER", "512KiB");
        command.envs(self.env.clone());
        command.args((!binary.as_ref().ends_with("etcd")).then_some("etcd"));
        command.args(["--data-dir=data", "--name", &self.name]);
        command.args(["--listen-client-urls", &client, "--advertise-client-urls", &client]);
        command.args(["--listen-peer-urls", peer, "--initial-advertise-peer-urls", peer]);
        command.args(["--initial-cluster", &self.initial_cluster]);
        let log = File::create(self.root.path().join("log")).unwrap();
        command.current_dir(self.root.path()).stdin(Stdio::null()).stderr(log);
        adjust(&mut command);
        self.child = Some(ChildGuard(command.spawn().unwrap()));
        self.token = None;
    }

    pub fn pid(&self) -> u32 {
        self.child.as_ref().expect("the member is not running").0.id()
    }

    /// Sends a signal, and waits for the process to exit.
    pub async fn stop(&mut self, signal: Signal) {
        kill_process(Pid::from_child(&self.child.as_ref().unwrap().0), signal).unwrap();
        self.exit().await;
    }

    /// Waits for the process to exit.
    pub async fn exit(&mut self) {
        let mut child = self.child.take().expect("the member is not running");
        until("the exit", async || child.0.try_wait().unwrap()).await;
    }

    /// What the last process has written to standard error.
    pub fn log(&self) -> String {
        fs::read_to_string(self.root.path().join("log")).unwrap_or_default()
    }

    /// Sends a request until the member is available. Returns the response, or the error message.
    pub async fn try_call(&self, path: &str, body: &Json) -> Result<Json, String> {
        let body = body.to_string();
        let token = self.token.iter().map(|token| format!("authorization: {token}\r\n"));
        let request = format!(
            "POST /v3/{path} HTTP/1.0\r\nhost: localhost\r\n{}content-length: {}\r\n\r\n{body}",
            token.collect::<String>(),
            body.len()
        );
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

impl Drop for DropIn {
    fn drop(&mut self) {
        if std::thread::panicking() {
            let log = self.log();
            let lines: Vec<_> = log.lines().collect();
            let last = lines[lines.len().saturating_sub(20)..].join("\n");
            eprintln!("--- last lines of {}\n{last}", self.name);
        }
    }
}

fn revision(response: &Json) -> u64 {
    response["header"]["revision"].as_str().unwrap().parse().unwrap()
}

#![allow(warnings)]
#![cfg_attr(rustfmt, rustfmt_skip)]
//! Starts a throwaway node for an application's own tests. Copy `TestNode` into your test code, and
//! add `tempfile` to your dev-dependencies. Each node has its own ports, certificates and data, so
//! tests can run in parallel.
//!
//! Run `cargo run --example test_node` with `quicraft` in the `PATH`.

use std::error::Error;
use std::fs::{self, File};
use std::net::TcpListener;
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use quicraft::client::Client;
use tempfile::TempDir;

type Result<T> = std::result::Result<T, Box<dyn Error>>;

const START_TIMEOUT: Duration = Duration::from_secs(60);
/// Another process may take one of the ports before the node opens it.
const START_ATTEMPTS: u32 = 5;

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<()> {
    tokio::try_join!(test("ann"), test("bob"))?;
    println!("2 tests passed");
    Ok(())
}

/// In your code, this is a `#[tokio::test]`.
async fn test(owner: &str) -> Result<()> {
    let node = TestNode::start().await?;
    let client = Client::connect_directory(node.certs()).await?;
    assert!(client.get("owner").await?.is_none());
    client.put("owner", owner).await?;
    assert!(client.get("owner").await?.is_some_and(|value| value.bytes == owner));
    client.close().await;
    Ok(())
}

/// A single-node cluster. Dropping it stops the node and deletes its files.
struct TestNode {
    process: Child,
    dir: TempDir,
}

impl TestNode {
    /// Returns once the node serves requests.
    async fn start() -> Result<TestNode> {
        let deadline = Instant::now() + START_TIMEOUT;
        let mut node = TestNode::spawn()?;
        let mut attempts = 1;
        while !node.is_ready().await {
            let has_exited = node.process.try_wait()?.is_some();
            if has_exited && attempts < START_ATTEMPTS {
                node = TestNode::spawn()?;
                attempts += 1;
            } else if has_exited || Instant::now() > deadline {
                let log = fs::read_to_string(node.dir.path().join("log"))?;
                return Err(format!("the node did not start: {log}").into());
            }
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
        Ok(node)
    }

    /// The directory with an admin certificate and `client.toml`.
    fn certs(&self) -> PathBuf {
        self.dir.path().join("certs")
    }

    fn spawn() -> Result<TestNode> {
        let dir = tempfile::tempdir()?;
        let log = File::create(dir.path().join("log"))?;
        let port = TcpListener::bind("127.0.0.1:0")?.local_addr()?.port();
        let process = Command::new("quicraft")
            .args(["cluster", "-n", "1", "--base-port", &port.to_string()])
            .current_dir(&dir)
            // QUICRAFT_* variables may refer to a real cluster.
            .env_clear()
            .env("PATH", std::env::var_os("PATH").unwrap_or_default())
            .stdin(Stdio::null())
            .stdout(log.try_clone()?)
            .stderr(log)
            .spawn()
            .map_err(|error| format!("cannot run quicraft from the PATH: {error}"))?;
        Ok(TestNode { process, dir })
    }

    async fn is_ready(&self) -> bool {
        // Without this file, the client would connect to the default port.
        if !self.certs().join("client.toml").exists() {
            return false;
        }
        let builder = Client::builder().directory(self.certs()).timeout(Duration::from_secs(1));
        let Ok(client) = builder.connect().await else { return false };
        let is_ready = client.get("ready").await.is_ok();
        client.close().await;
        is_ready
    }
}

impl Drop for TestNode {
    fn drop(&mut self) {
        if let Ok(None) = self.process.try_wait() {
            // Unlike `Child::kill`, SIGTERM makes `quicraft cluster` wait for its node to exit.
            let terminate = format!("kill {}", self.process.id());
            if Command::new("sh").args(["-c", &terminate]).status().is_err() {
                let _ = self.process.kill();
            }
            let _ = self.process.wait();
        }
    }
}

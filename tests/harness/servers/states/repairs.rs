//! Counts the retries and leadership transfers that keep a test on course.
//!
//! A busy machine can cause an election, which moves leadership or fails a command. A test repairs
//! that only a few times, so that an unstable leader or an unreliable command fails the test.

use std::time::Duration;

use serde_json::Value as Json;

use super::deployment::Deployment;
use crate::backups::printed;
use crate::until;

/// The most repairs in one test.
const REPAIRS_MAX: usize = 5;
/// The longest election timeout of a deployment, so that one election causes about one retry.
const RETRY_INTERVAL: Duration = Duration::from_secs(2);

impl Deployment {
    pub fn count_repair(&mut self, reason: String) {
        println!("repair: {reason}");
        self.repairs.push(reason);
        assert!(self.repairs.len() <= REPAIRS_MAX, "too many repairs: {:#?}", self.repairs);
    }

    /// Runs a command as the administrator until it succeeds. Each failure counts as a repair.
    pub async fn run_with_retries(&mut self, line: &str) {
        loop {
            let output = self.exec(&self.cluster.path(""), line);
            if output.status.success() {
                return;
            }
            self.count_repair(format!("`{line}` failed: {}", printed(&output).trim()));
            tokio::time::sleep(RETRY_INTERVAL).await;
        }
    }

    pub async fn make_n1_leader(&mut self) {
        self.make_leader("n1").await;
    }

    /// Waits until a node has caught up with a leader, and transfers leadership to that node.
    pub async fn make_leader(&mut self, name: &str) {
        until(&format!("{name} has caught up"), async || {
            let status = self.cluster.cli(&["status", "-o", "json"]);
            let status: Json = serde_json::from_slice(&status.stdout).ok()?;
            let nodes = status["nodes"].as_array()?;
            let leader = nodes.iter().find(|node| node["role"] == "leader")?;
            let node = nodes.iter().find(|node| node["name"] == name)?;
            let follows = ["term", "leader"].iter().all(|field| node[field] == leader[field]);
            (follows && node["applied_index"] == leader["last_log_index"]).then_some(())
        })
        .await;
        self.run_with_retries(&format!("quicraft transfer {name}")).await;
    }
}

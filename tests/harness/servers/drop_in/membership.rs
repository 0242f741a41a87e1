//! Membership changes through the etcd API.

use std::fs;

use serde_json::{Value, json};

use super::DropIn;
use crate::{binary, until, web};

impl DropIn {
    /// Starts or restarts the member with these additional flags, and no implied member list.
    pub fn launch(&mut self, flags: &[&str]) {
        self.kill9();
        let mut command = self.minimal_command(binary());
        command.args(["--name", &self.name, "--initial-advertise-peer-urls", &self.peer_url]);
        command.args(["--log-format=console", "--heartbeat-interval=50", "--election-timeout=300"]);
        // Membership tests are about the leader's own check, which needs no waiting.
        command.arg("--strict-reconfig-check=false");
        self.spawn(command.args(&self.flags).args(flags).envs(self.env.clone()));
    }

    /// Calls a membership method that must fail, and returns the error. Unlike `try_call`, it does
    /// not retry a rejection by the quorum check.
    pub async fn rejection(&self, method: &str, request: &Value) -> String {
        let request = self.request(&format!("cluster/member/{method}"), request);
        let is_final = |it: &web::Response| {
            ![429, 503, 504].contains(&it.code) || it.body.contains("unhealthy cluster")
        };
        let response =
            until(method, async || web::send(self.client, &request).filter(is_final)).await;
        assert_ne!(response.code, 200, "{response:?}");
        response.body
    }

    pub async fn members(&self) -> Vec<Value> {
        let list = self.call("cluster/member/list", json!({"linearizable": true})).await;
        list["members"].as_array().unwrap().clone()
    }

    /// The entry of `other` in this member's list.
    pub async fn entry(&self, other: &DropIn) -> Option<Value> {
        self.members().await.into_iter().find(|it| it["peerURLs"] == json!(other.peer_urls()))
    }

    /// Calls a membership method, tolerating the error that follows an attempt whose response was
    /// lost.
    pub async fn change(&self, method: &str, request: Value, if_repeated: &str) {
        let path = format!("cluster/member/{method}");
        if let Err(error) = self.try_call(&path, &request).await {
            assert!(error.contains(if_repeated), "{error}");
        }
    }

    pub async fn add(&self, new: &DropIn, is_learner: bool) -> Value {
        let request = json!({"peerURLs": new.peer_urls(), "isLearner": is_learner});
        self.change("add", request, "already exists").await;
        self.entry(new).await.unwrap()
    }

    /// Waits until the node counts towards the quorum. The etcd API does not show this, because it
    /// lists a member that was added as a voter as one from the start.
    pub async fn becomes_voter(&self) {
        until("the member's own entry", async || self.entry(self).await).await;
        let address = self.client;
        until("the promotion", async || web::get(address, "/readyz").filter(|it| it.code == 200))
            .await;
    }

    /// Keeps the listen address, but advertises another one.
    pub fn advertise(&mut self, url: String) {
        self.flags.push(format!("--listen-peer-urls={}", self.peer_url));
        self.peer_url = url;
    }

    pub fn wipe(&mut self) {
        self.kill9();
        fs::remove_dir_all(self.path("data")).unwrap();
    }
}

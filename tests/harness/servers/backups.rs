//! Runs `quicraft backup` against a test cluster, and restores from its target.

use std::process::Output;

use serde_json::Value as Json;

use crate::{Bootstrap, Cluster, until};

/// Standard output and standard error of a command.
pub fn printed(output: &Output) -> String {
    String::from_utf8_lossy(&[&output.stdout[..], &output.stderr].concat()).into_owned()
}

impl Cluster {
    /// Runs `quicraft backup` with these arguments until it succeeds, and returns its JSON output.
    pub async fn backup(&self, args: &[&str]) -> Json {
        let args = [&["backup"], args, &["-o", "json"]].concat();
        until(&args.join(" "), async || {
            let output = self.cli(&args);
            if !output.status.success() {
                eprintln!("{args:?}: {}", printed(&output));
                return None;
            }
            Some(serde_json::from_slice(&output.stdout).unwrap())
        })
        .await
    }

    /// Enables backups to a new directory, waits for the first backup, and returns the directory.
    pub async fn enable_backups(&self, flags: &[&str]) -> String {
        let target = self.path("backups").display().to_string();
        std::fs::create_dir(&target).unwrap();
        self.backup(&[&["enable", &target], flags].concat()).await;
        self.until_backups("the first backup", |status| status["last_backup"].is_object()).await;
        target
    }

    /// Waits until the output of `quicraft backup status` meets a condition, and returns it.
    pub async fn until_backups(&self, what: &str, condition: impl Fn(&Json) -> bool) -> Json {
        until(what, async || Some(self.backup(&["status"]).await).filter(&condition)).await
    }

    /// Waits until the archive contains every write that was acknowledged before the call.
    pub async fn until_archived(&self) -> Json {
        let started = std::time::Instant::now();
        until("a complete archive", async || {
            let waited_ms = started.elapsed().as_millis() as u64;
            let status = self.backup(&["status"]).await;
            let is_known = status["archived_index"].is_u64() && status["gap"] == false;
            (is_known && status["archive_lag_ms"].as_u64()? < waited_ms).then_some(status)
        })
        .await
    }

    /// Runs `quicraft snapshot restore` for the data directory of node `i`.
    pub fn restore(&self, i: usize, source: &str, flags: &[&str]) -> Output {
        let name = format!("n{}", i + 1);
        let mut command = self.command();
        command.args(["snapshot", "restore", source]).args(flags);
        if self.bootstrap == Bootstrap::EtcdFlags {
            command.args(["--name", &name, "--data-dir", &format!("data/{name}")]);
            command.arg(self.initial_cluster_flag(self.len())).arg("--segment=4MiB");
        } else {
            command.args(["--config", &format!("{name}.toml")]);
        }
        command.output().unwrap()
    }

    /// Waits until a node is the uploader, and returns its index.
    pub async fn uploader(&self) -> usize {
        let status = self.until_backups("an uploader", |it| it["uploader"].is_string()).await;
        status["uploader"].as_str().unwrap()[1..].parse::<usize>().unwrap() - 1
    }
}

/// Restores a target into a new single-node cluster, or returns the error message.
pub async fn restore_target(target: &str, flags: &[&str]) -> Result<Cluster, String> {
    restore_in(Bootstrap::Configuration, target, flags).await
}

/// Like [`restore_target`], for a backup of a cluster in this mode.
pub async fn restore_in(mode: Bootstrap, target: &str, flags: &[&str]) -> Result<Cluster, String> {
    let mode = if mode == Bootstrap::Tokens { Bootstrap::Configuration } else { mode };
    let restore = |cluster: &Cluster| {
        let output = cluster.restore(0, target, flags);
        if output.status.success() { Ok(()) } else { Err(printed(&output)) }
    };
    Cluster::builder().mode(mode).settings("segment = \"64KiB\"").start_from(restore).await
}

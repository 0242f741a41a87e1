//! A local cluster under `quicraft cluster`.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use quicraft::proto::level::Levels;
use rustix::process::{Pid, Signal, kill_process};

use crate::documents::{START, run_until};
use crate::ports::base_port;
use crate::{Process, binary, clear_env, open_log};

/// A `quicraft cluster` process, which is shut down gracefully on drop.
pub struct Supervisor {
    process: Process,
    /// The working directory.
    pub dir: PathBuf,
}

impl Supervisor {
    /// Starts the cluster for the first time, on free ports.
    pub fn start(dir: &Path) -> Self {
        let port = base_port().to_string();
        Self::start_with(dir, binary(), |command| command.env("QUICRAFT_BASE_PORT", port))
    }

    /// Restarts the cluster with the existing data in `dir`.
    pub fn restart(dir: &Path) -> Self {
        Self::start_with(dir, binary(), |command| command)
    }

    /// Runs the README's command with `binary`, after `adjust` has changed it.
    pub fn start_with(
        dir: &Path,
        binary: impl AsRef<Path>,
        adjust: impl FnOnce(&mut Command) -> &mut Command,
    ) -> Self {
        let log = dir.join("cluster.out");
        let mut command = Command::new(binary.as_ref());
        clear_env(&mut command);
        command.args(START.split(' ').skip_while(|word| *word != "--").skip(1));
        command.current_dir(dir).stdin(Stdio::null()).stdout(open_log(&log));
        Self { process: Process::spawn(adjust(&mut command), &log), dir: dir.to_owned() }
    }

    /// Waits until all nodes have joined, so that the cluster tolerates a failure.
    pub fn wait_until_complete(&self) {
        run_until(&self.dir, "quicraft put ready yes", |_| true);
        // Two nodes suffice for that write, but only a node that has caught up has the level.
        run_until(&self.dir, "quicraft status -o json 2>/dev/null", |status| {
            let status: serde_json::Value = serde_json::from_str(status).unwrap();
            let highest = serde_json::json!(Levels::OWN.highest);
            status["nodes"].as_array().unwrap().iter().all(|node| node["level"] == highest)
        });
    }

    /// The standard output and standard error of every start in this directory.
    pub fn log(&self) -> String {
        self.process.log()
    }

    pub fn pid(&self) -> u32 {
        self.process.pid()
    }

    /// The process IDs of the nodes.
    pub fn nodes(&self) -> Vec<u32> {
        let parent = format!("\nPPid:\t{}\n", self.pid());
        let is_child = |pid: &u32| {
            fs::read_to_string(format!("/proc/{pid}/status")).is_ok_and(|it| it.contains(&parent))
        };
        let all = fs::read_dir("/proc").unwrap().flatten();
        all.filter_map(|it| it.file_name().to_str()?.parse().ok()).filter(is_child).collect()
    }

    /// Kills the nodes before their supervisor, whose exit would shut them down gracefully.
    pub async fn kill(self) {
        let signal = |pid: u32, signal| {
            kill_process(Pid::from_raw(pid.cast_signed()).unwrap(), signal).unwrap()
        };
        signal(self.pid(), Signal::STOP);
        let nodes = self.nodes();
        nodes.iter().for_each(|node| signal(*node, Signal::KILL));
        signal(self.pid(), Signal::KILL);
        // A node holds its ports and its lock until its last thread has exited.
        let has_exited = |pid: &u32| {
            let status = fs::read_to_string(format!("/proc/{pid}/status")).ok();
            status.is_none_or(|it| it.contains("(zombie)") && it.contains("Threads:\t1\n"))
        };
        crate::until("the exit of the nodes", async || nodes.iter().all(has_exited).then_some(()))
            .await;
    }

    /// Sends a signal, and returns the exit code.
    pub fn stop(&mut self, signal: Signal) -> Option<i32> {
        self.process.signal(signal);
        self.process.wait().code()
    }
}

impl Drop for Supervisor {
    fn drop(&mut self) {
        // A second panic would abort. The nodes also exit when their supervisor is killed.
        if !std::thread::panicking() {
            self.stop(Signal::INT);
        }
    }
}

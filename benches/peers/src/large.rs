//! A large Kubernetes cluster: big pods that are updated at a constant rate, with one watch and
//! regular history compactions. Afterwards, one node restarts.

use std::collections::VecDeque;
use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::time::Duration;

use anyhow::{Result, ensure};

use crate::args::LargeOptions;
use crate::cluster::{Cluster, Kind};
use crate::load::{Compaction, Keys, Measurement, Updates, measure};
use crate::report::{Figures, Table, thousands};
use crate::usage;

impl LargeOptions {
    fn interval(&self) -> u64 {
        self.compact_every.unwrap_or(self.history / 5).max(1)
    }

    /// Quicraft's flags: the nodes share the available memory, and only clients compact history.
    /// Fails if the data cannot fit.
    pub fn flags(&self) -> Result<Vec<String>> {
        let budget = usage::available_bytes()? / f64::from(self.nodes);
        let updates = u64::from(self.rate) * self.duration.min(self.history + self.interval());
        let needed = (self.pods + updates) as f64 * f64::from(self.pod_bytes);
        ensure!(
            needed < budget * STORE_SHARE,
            "each node would store {:.1} GB, but the available memory allows {:.1} GB: lower \
             --nodes, --pods or --history",
            needed / 1e9,
            budget * STORE_SHARE / 1e9
        );
        let memory = format!("--memory-max={}MiB", budget as u64 >> 20);
        Ok(vec![memory, "--history-age=unlimited".into(), "--history-revisions=unlimited".into()])
    }
}

pub fn run(cluster: &mut Cluster<'_>, options: &LargeOptions, figures: &mut Figures) -> Result<()> {
    let value_bytes = options.pod_bytes as usize;
    let keys = Keys { prefix: "/registry/pods/default/", count: options.pods, value_bytes };
    let mut updates = Updates::prepare(&cluster.follower(), keys, 1)?;
    let [interval, history, duration] =
        [options.interval(), options.history, options.duration].map(Duration::from_secs);
    updates.compaction = Some(Compaction { interval, history, marks: VecDeque::new(), count: 0 });
    cluster.wait_for_idle(Duration::ZERO)?;
    let run = measure(cluster, || updates.run(Some(options.rate), duration))?;
    figures.table = Table::Large;
    figures.start(&format!("{} pods", thousands(options.pods as f64)), &run);
    figures.show_rate("write", &run);
    figures.show_costs("write", &run)?;
    figures.show("slowest write, ms", run.latency_ms(1.0));
    figures.show_plain("compactions", updates.compaction.take().map_or(0.0, |it| it.count as f64));
    let written = run.usage.written_bytes / f64::from(options.nodes);
    figures.show("disk writes per node, MB/s", written / run.usage.elapsed.as_secs_f64() / 1e6);
    figures.show(
        "leader's disk space, MB",
        disk_bytes(&cluster.dir.join(format!("n{}", cluster.order[0]))) / 1e6,
    );
    for (name, field) in
        [("resident", "VmRSS"), ("peak resident", "VmHWM"), ("anonymous", "RssAnon")]
    {
        let bytes = usage::memory_bytes(&cluster.pids(), field)?;
        figures.show(&format!("{name} memory of a node, MB"), bytes / 1e6);
    }
    // An open watch would delay a graceful shutdown.
    drop(updates);
    for (name, signal) in [("a crash", libc::SIGKILL), ("a shutdown", libc::SIGTERM)] {
        let time = cluster.restart_follower(signal)?;
        figures.show(&format!("restart after {name}, s"), time.as_secs_f64());
    }
    // Go moves goroutines between threads, so etcd's threads have no separate roles.
    if matches!(cluster.system.kind, Kind::Quicraft(_)) {
        show_threads(&run, figures);
    }
    Ok(())
}

/// Adds the threads of the leader, and of the follower that serves the clients. Threads with the
/// same name are added up, and those below 1% of their node are left out.
fn show_threads(run: &Measurement, figures: &mut Figures) {
    figures.table = Table::Threads;
    for (node, (role, total_us)) in ["Leader", "Follower"].iter().zip(&run.usage.cpu_us).enumerate()
    {
        for (name, cpu_us) in run.usage.threads_of(node) {
            if cpu_us > total_us / 100.0 {
                figures.workload = format!("{role}, `{name}`");
                let per_write = run.per_request(cpu_us);
                figures.show_plain("CPU per write, µs", per_write);
                figures.show_plain("writes/s that fill a core (estimate)", 1e6 / per_write);
            }
        }
    }
}

/// The allocated size of a directory. Files that are deleted in the meantime are left out.
fn disk_bytes(path: &Path) -> f64 {
    let own = fs::symlink_metadata(path).map_or(0.0, |metadata| metadata.blocks() as f64 * 512.0);
    let entries = fs::read_dir(path).into_iter().flatten().flatten();
    own + entries.map(|entry| disk_bytes(&entry.path())).sum::<f64>()
}

/// The share of a node's memory budget that the values may take. `store_max` is about 2/3 of it.
const STORE_SHARE: f64 = 0.6;

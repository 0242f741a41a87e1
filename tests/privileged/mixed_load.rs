//! A node in a memory cgroup is rewritten, listed, compacted and backed up at once. Buffers of
//! all sizes are then allocated and freed quickly, and the allocator must not accumulate them.

use std::fs::File;
use std::io::{BufWriter, Write};
use std::net::SocketAddr;
use std::process::Stdio;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::Duration;

use harness::rng::Rng;
use harness::values::incompressible_text;
use harness::{Cluster, web};
use libtest_mimic::{Completion, Trial};
use tokio::runtime::{Builder, Runtime};

use crate::cgroup::Cgroup;
use crate::memory::drain;

/// A memory limit, and a store that fits in it.
#[derive(Clone, Copy)]
struct Size {
    memory_mib: u64,
    /// The values take about 4 kB on average.
    keys: u64,
    value_cache: &'static str,
    rewrites: usize,
}

const SIZES: [Size; 2] = [
    Size { memory_mib: 256, keys: 24_000, value_cache: "auto", rewrites: 5 },
    // With all values in memory, two revisions of each key almost fill the store.
    Size { memory_mib: 1024, keys: 60_000, value_cache: "1GiB", rewrites: 3 },
];

pub(crate) fn trials() -> impl Iterator<Item = Trial> {
    SIZES.into_iter().map(|size| {
        Trial::ignorable_test(format!("mixed_load::{}MiB", size.memory_mib), move || {
            let name = format!("mixed-{}", size.memory_mib);
            match Cgroup::create(&name, size.memory_mib << 20) {
                Ok(group) => run(size, &group),
                Err(why) => {
                    return Ok(Completion::ignored_with(format!("cannot create a cgroup: {why}")));
                }
            }
            Ok(Completion::Completed)
        })
    })
}

fn run(size: Size, group: &Cgroup) {
    let mut cluster = Cluster::builder().prepare();
    let etcd = web::free_address();
    let mut node = cluster.node_command(0);
    node.args(["--segment", "auto", "--value-cache", size.value_cache]);
    node.args(["--etcd-tls", "off", "--etcd-listen", &etcd.to_string()]);
    group.confine(&mut node);
    cluster.spawn_command(0, &mut node);
    new_runtime().block_on(cluster.leader());

    write_rows(&cluster, size.keys);
    let load = Load { cluster: &cluster, etcd, keys: size.keys, is_over: AtomicBool::new(false) };
    assert!(load.cli(&["import", "rows"]), "{}", cluster.log(0));

    let (gauge, mut peak) = (group.memory_gauge(), 0);
    let successes = thread::scope(|scope| {
        let jobs = [Load::list, Load::list_by_value, Load::scan, Load::back_up];
        let jobs = jobs.map(|job| scope.spawn(load.repeat(job)));
        let writer = scope.spawn(|| (0..size.rewrites).filter(|_| load.rewrite()).count());
        while !writer.is_finished() && group.oom_kills() == 0 {
            peak = peak.max(gauge().unwrap());
            thread::sleep(Duration::from_millis(10));
        }
        load.is_over.store(true, Ordering::Relaxed);
        jobs.into_iter().chain([writer]).map(|job| job.join().unwrap_or(0)).collect::<Vec<_>>()
    });

    eprintln!("peak of {} MiB; successes per job: {successes:?}", peak >> 20);
    assert_eq!(group.oom_kills(), 0, "the node was OOM-killed");
    assert!(cluster.is_running(0) && !successes.contains(&0), "{}", cluster.log(0));
    cluster.kill9(0);
}

/// Writes the input of `quicraft import`, with values from 52 bytes to 210 kB.
fn write_rows(cluster: &Cluster, keys: u64) {
    let mut file = BufWriter::new(File::create(cluster.path("rows")).unwrap());
    let mut rng = Rng::new(1);
    for key in 0..keys {
        let value = incompressible_text(match rng.below(1000) {
            0..100 => 52,
            100..700 => 700,
            700..950 => 6000,
            950..997 => 36_000,
            _ => 210_000,
        });
        writeln!(file, r#"{{"key":"k/{key:06}","value":"{value}"}}"#).unwrap();
    }
    file.flush().unwrap();
}

fn new_runtime() -> Runtime {
    Builder::new_current_thread().enable_all().build().unwrap()
}

/// The jobs, which return whether they have succeeded. A node that is short of memory may reject or
/// interrupt some of them.
struct Load<'a> {
    cluster: &'a Cluster,
    etcd: SocketAddr,
    keys: u64,
    is_over: AtomicBool,
}

impl Load<'_> {
    /// Returns a function that repeats a job until the load is over, and counts its successes.
    fn repeat(&self, job: fn(&Self, &mut Rng) -> bool) -> impl FnOnce() -> usize + Send {
        move || {
            let (mut rng, mut successes) = (Rng::new(2), 0);
            while !self.is_over.load(Ordering::Relaxed) {
                successes += usize::from(job(self, &mut rng));
            }
            successes
        }
    }

    fn rewrite(&self) -> bool {
        if self.is_over.load(Ordering::Relaxed) {
            return false;
        }
        let is_imported = self.cli(&["import", "rows"]);
        let revision = String::from_utf8(self.cluster.cli(&["put", "k", "v"]).stdout).unwrap();
        self.cli(&["compact", revision.trim()]);
        self.call("Maintenance/Defragment", String::new()) && is_imported
    }

    fn list(&self, rng: &mut Rng) -> bool {
        let [from, to] = self.bounds(rng);
        self.call("KV/Range", format!(r#"key: "{from}" range_end: "{to}""#))
    }

    fn list_by_value(&self, rng: &mut Rng) -> bool {
        let [from, to] = self.bounds(rng);
        self.call("KV/Range", format!(r#"key: "{from}" range_end: "{to}" sort_target: VALUE"#))
    }

    fn scan(&self, rng: &mut Rng) -> bool {
        let [from, to] = self.bounds(rng);
        self.cli(&["scan", "--from", &from, "--to", &to])
    }

    fn back_up(&self, _: &mut Rng) -> bool {
        self.cli(&["snapshot", "save", "-"])
    }

    fn bounds(&self, rng: &mut Rng) -> [String; 2] {
        let first = rng.below(self.keys);
        let rows = [30, 200, 3000][rng.below(3) as usize];
        [first, first + rows].map(|key| format!("k/{key:06}"))
    }

    fn cli(&self, args: &[&str]) -> bool {
        let mut command = self.cluster.command();
        command.args(args).stdout(Stdio::null()).stderr(Stdio::null());
        command.status().unwrap().success()
    }

    fn call(&self, method: &'static str, request: String) -> bool {
        new_runtime().block_on(drain(self.etcd, method, request)).1 == "0"
    }
}

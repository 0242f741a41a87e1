//! Reads the CPU time, disk traffic and memory of processes from the kernel.

use std::collections::BTreeMap;
use std::fs;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};

/// The resources that the nodes have used, up to one moment or between two.
pub struct Usage {
    taken: Instant,
    pub elapsed: Duration,
    /// The CPU time of each node in microseconds, the leader first.
    pub cpu_us: Vec<f64>,
    /// The CPU time of the load generator.
    pub client_us: f64,
    /// The bytes that all nodes have caused to be written to the disk.
    pub written_bytes: f64,
    /// The threads of all nodes, by thread ID.
    threads: BTreeMap<u32, Thread>,
}

struct Thread {
    name: String,
    /// The position of the thread's process in the list of nodes.
    node: usize,
    cpu_us: f64,
    /// How often the thread has been scheduled on a CPU.
    switches: f64,
}

impl Usage {
    /// The usage so far of the processes `pids`, of which the first is the leader.
    pub fn of(pids: &[u32]) -> Result<Usage> {
        let mut threads = BTreeMap::new();
        for (node, pid) in pids.iter().enumerate() {
            for task in fs::read_dir(format!("/proc/{pid}/task"))? {
                threads.extend(thread(&task?, node));
            }
        }
        Ok(Usage {
            taken: Instant::now(),
            elapsed: Duration::ZERO,
            cpu_us: pids.iter().map(|&pid| cpu_us(pid)).collect::<Result<_>>()?,
            client_us: cpu_us(std::process::id())?,
            written_bytes: written_bytes(pids)?,
            threads,
        })
    }

    /// The usage of the same processes since `self` was taken.
    pub fn until_now(self, pids: &[u32]) -> Result<Usage> {
        let mut now = Usage::of(pids)?;
        now.elapsed = now.taken - self.taken;
        now.cpu_us.iter_mut().zip(self.cpu_us).for_each(|(now, before)| *now -= before);
        now.client_us -= self.client_us;
        now.written_bytes -= self.written_bytes;
        for (id, before) in self.threads {
            now.threads.entry(id).and_modify(|thread| {
                thread.cpu_us -= before.cpu_us;
                thread.switches -= before.switches;
            });
        }
        Ok(now)
    }

    pub fn total_us(&self) -> f64 {
        self.cpu_us.iter().sum()
    }

    /// The context switches of all nodes' threads that are still running.
    pub fn switches(&self) -> f64 {
        self.threads.values().map(|thread| thread.switches).sum()
    }

    /// The CPU time of the node at this position, by thread name.
    pub fn threads_of(&self, node: usize) -> BTreeMap<&str, f64> {
        let mut times = BTreeMap::new();
        for thread in self.threads.values().filter(|thread| thread.node == node) {
            *times.entry(&*thread.name).or_default() += thread.cpu_us;
        }
        let running: f64 = times.values().sum();
        times.insert("exited", (self.cpu_us[node] - running).max(0.0));
        times
    }
}

/// Reads a directory in `/proc/PID/task`. Returns `None` if the thread has exited.
fn thread(task: &fs::DirEntry, node: usize) -> Option<(u32, Thread)> {
    let name = fs::read_to_string(task.path().join("comm")).ok()?.trim().to_owned();
    let text = fs::read_to_string(task.path().join("schedstat")).ok()?;
    let numbers: Vec<f64> = text.split_whitespace().flat_map(str::parse).collect();
    let [cpu_ns, _, switches] = numbers[..] else { return None };
    let id = task.file_name().to_str()?.parse().ok()?;
    Some((id, Thread { name, node, cpu_us: cpu_ns / 1e3, switches }))
}

/// A process's CPU time. Its clock counts nanoseconds, whereas `/proc/PID/stat` has steps of 10 ms.
fn cpu_us(pid: u32) -> Result<f64> {
    let (mut clock, mut time) = (0, libc::timespec { tv_sec: 0, tv_nsec: 0 });
    // SAFETY: both pointers are valid for the calls.
    let is_read = unsafe {
        libc::clock_getcpuclockid(pid as libc::pid_t, &mut clock) == 0
            && libc::clock_gettime(clock, &mut time) == 0
    };
    ensure!(is_read, "process {pid} has exited");
    Ok(time.tv_sec as f64 * 1e6 + time.tv_nsec as f64 / 1e3)
}

fn written_bytes(pids: &[u32]) -> Result<f64> {
    pids.iter().map(|pid| field(&format!("/proc/{pid}/io"), "write_bytes")).sum()
}

/// The highest value of a memory field of `/proc/PID/status` among the processes, in bytes.
pub fn memory_bytes(pids: &[u32], name: &str) -> Result<f64> {
    let of = |pid| Ok(field(&format!("/proc/{pid}/status"), name)? * 1024.0);
    pids.iter().try_fold(0.0, |most: f64, pid| of(pid).map(|bytes| most.max(bytes)))
}

pub fn available_bytes() -> Result<f64> {
    Ok(field("/proc/meminfo", "MemAvailable")? * 1024.0)
}

/// The number in the line `name: number` of a file.
fn field(path: &str, name: &str) -> Result<f64> {
    let text = fs::read_to_string(path).with_context(|| format!("cannot read {path}"))?;
    let value = text.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(':'));
    let number = value.and_then(|value| value.split_whitespace().next()?.parse().ok());
    number.with_context(|| format!("{path} has no {name}"))
}

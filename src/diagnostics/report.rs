//! Collects a node's diagnostics bundle.
//!
//! | file | content |
//! |---|---|
//! | `version.txt` | the Quicraft and kernel versions, and the current time |
//! | `node.toml` | the configuration, with the source of each value |
//! | `log.txt` | the most recent log lines |
//! | `files.txt` | the files in the data directory, with sizes and modification times |
//! | `wal.txt` | the WAL segment headers |
//! | `disk.txt` | free disk space, and sample fsync latencies |
//! | `process.txt`, `machine.txt` | limits, memory, load and pressure, as reported by the kernel |
//!
//! If one part cannot be read, it contains the error, and the other parts are still collected.

use std::fs;
use std::io::{self, Write};
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::sync::mpsc;
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant, SystemTime};

use super::{Diagnostics, NodeInfo};
use crate::datadir;
use crate::disk::{BLOCK_BYTES, Disk, ReadDisk};
use crate::wal;

/// One file of a diagnostics bundle.
pub struct BundleFile {
    pub name: &'static str,
    pub content: Vec<u8>,
}

impl Diagnostics {
    /// Collects a bundle, which can take a few seconds on a slow disk. Returns `None` if another
    /// one is being collected.
    pub fn report(&self) -> Option<Vec<BundleFile>> {
        let mut hanging = self.reporting.try_lock().ok()?;
        let log = BundleFile { name: "log.txt", content: self.recent.text() };
        Some(report_from(&self.about, &mut hanging).into_iter().chain([log]).collect())
    }
}

impl NodeInfo {
    /// Collects the bundle for a node that is not running, without log lines.
    pub fn report(&self) -> Vec<BundleFile> {
        report_from(self, &mut None)
    }
}

fn report_from(about: &NodeInfo, hanging: &mut Option<JoinHandle<()>>) -> Vec<BundleFile> {
    let [files, wal, disk] = inspect_disk(&about.data, hanging);
    let texts = [
        ("version.txt", version()),
        ("node.toml", about.config.clone()),
        ("files.txt", files),
        ("wal.txt", wal),
        ("disk.txt", disk),
        ("process.txt", read_files(PROCESS)),
        ("machine.txt", read_files(MACHINE)),
    ];
    texts.map(|(name, text)| BundleFile { name, content: text.into_bytes() }).into()
}

fn version() -> String {
    let now = humantime::format_rfc3339_seconds(SystemTime::now());
    format!("quicraft {} at {now}\n{}", env!("QUICRAFT_VERSION"), read_files(&["/proc/version"]))
}

/// Collects the bundle's disk information on a separate thread, so that a hung disk does not block
/// the bundle. If an earlier such thread (`hanging`) is still stuck, the disk is skipped.
fn inspect_disk(data: &Path, hanging: &mut Option<JoinHandle<()>>) -> [String; 3] {
    let each = |text: String| std::array::from_fn(|_| text.clone());
    if hanging.as_ref().is_some_and(|thread| !thread.is_finished()) {
        return each("the disk has been unresponsive since an earlier report\n".to_owned());
    }
    let (sender, receiver) = mpsc::sync_channel(1);
    let data = data.to_owned();
    let inspect = move || {
        // The receiver may have timed out already.
        let _ = sender.send([files(&data), segments(&datadir::wal_dir(&data)), disk(&data)]);
    };
    let thread = match thread::Builder::new().name("disk-report".to_owned()).spawn(inspect) {
        Ok(thread) => thread,
        Err(error) => return each(format!("cannot inspect the disk: {error}\n")),
    };
    receiver.recv_timeout(DISK_TIMEOUT).unwrap_or_else(|_| {
        *hanging = Some(thread);
        each(format!("the disk did not respond within {DISK_TIMEOUT:?}\n"))
    })
}

/// Lists the files in the data directory and in its `wal` and `snapshots` subdirectories.
fn files(data: &Path) -> String {
    let mut text = String::new();
    for dir in [data.join(""), datadir::wal_dir(data), datadir::snapshots_dir(data)] {
        let listed = fs::read_dir(&dir).and_then(|all| all.collect::<io::Result<Vec<_>>>());
        let mut found = match listed {
            Ok(found) => found,
            Err(error) => {
                text += &format!("{}: {error}\n", dir.display());
                continue;
            }
        };
        found.sort_by_key(fs::DirEntry::file_name);
        for entry in found {
            let about = entry.metadata().and_then(|about| Ok((about.len(), about.modified()?)));
            let about = about.map_or_else(
                |error| error.to_string(),
                |(bytes, at)| format!("{bytes} bytes, {}", humantime::format_rfc3339_seconds(at)),
            );
            text += &format!("{}: {about}\n", entry.path().display());
        }
    }
    text
}

fn segments(log: &Path) -> String {
    match wal::segment_headers(&ReadDisk::default(), log) {
        Ok(heads) => heads.join("\n") + "\n",
        Err(error) => format!("{error}\n"),
    }
}

fn disk(data: &Path) -> String {
    let free = match ReadDisk::default().space(data) {
        Ok(space) => format!("{} of {} bytes are free\n", space.free_bytes, space.size_bytes),
        Err(error) => format!("{error}\n"),
    };
    let times = match sync_times(data) {
        Ok(times) => format!("{} fsyncs of {BLOCK_BYTES} bytes took {times:.1?}\n", times.len()),
        Err(error) => format!("cannot measure fsync latency: {error}\n"),
    };
    free + &times
}

/// Measures a few small fsyncs, using an unnamed temporary file in the data directory.
fn sync_times(data: &Path) -> io::Result<Vec<Duration>> {
    let mut file = tempfile::tempfile_in(data)?;
    let start = Instant::now();
    file.write_all(&vec![1; BLOCK_BYTES])?;
    file.sync_all()?;
    let mut times = Vec::new();
    while times.len() < SYNCS && start.elapsed() < SYNCS_TIME {
        let start = Instant::now();
        file.write_all_at(&vec![2; BLOCK_BYTES], 0)?;
        file.sync_data()?;
        times.push(start.elapsed());
    }
    times.sort();
    Ok(times)
}

/// Concatenates the contents of these system files, each under its path.
fn read_files(paths: &[&str]) -> String {
    let mut text = String::new();
    for path in paths {
        let content = fs::read_to_string(path).unwrap_or_else(|error| format!("{error}\n"));
        text += &format!("{path}:\n{content}\n");
    }
    text
}

const PROCESS: &[&str] = &["/proc/self/limits", "/proc/self/status", "/proc/self/cgroup"];
const MACHINE: &[&str] = &[
    "/proc/loadavg",
    "/proc/uptime",
    "/proc/meminfo",
    "/proc/pressure/cpu",
    "/proc/pressure/io",
    "/proc/pressure/memory",
    "/proc/net/snmp",
    "/proc/sys/net/core/rmem_max",
    "/proc/sys/net/core/wmem_max",
    "/sys/fs/cgroup/cpu.stat",
    "/sys/fs/cgroup/cpu.max",
    "/sys/fs/cgroup/memory.max",
    "/sys/fs/cgroup/memory.high",
];
/// How long to wait for the disk inspection; shorter than the client's default `--timeout`.
const DISK_TIMEOUT: Duration = Duration::from_secs(4);
const SYNCS: usize = 16;
/// Time limit for the fsync measurement, so that a slow disk does not delay the bundle for long.
const SYNCS_TIME: Duration = Duration::from_secs(1);

//! The memory, address space and processors that the machine grants to this process.
//!
//! They give the defaults that depend on the machine, and a warning if the configuration
//! contradicts them.
//!
//! **In and out:** the texts of `/proc` and `/sys/fs/cgroup` and the limits of the process go in.
//!
//! **Always:** the least limit counts, also if a control group above ours has it.
//!
//! **Left out:** other processes' use of the same memory.

use std::fs;
use std::num::NonZero;
use std::path::{Path, PathBuf};
use std::thread::available_parallelism;

use rustix::process::{Resource, getrlimit};

use super::units::show_size;

/// A number of bytes, and the source of the limit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Limit {
    pub(super) bytes: u64,
    pub(super) whose: &'static str,
}

impl std::fmt::Display for Limit {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{} ({})", show_about(self.bytes), self.whose)
    }
}

/// The limits of a machine; see the module.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Machine {
    /// Memory; `None` if it is unknown.
    pub(super) memory: Option<Limit>,
    /// Address space, if it is limited.
    pub(super) addresses: Option<Limit>,
    /// Processors; 0 if their number is unknown.
    pub(super) processors: usize,
}

impl Machine {
    /// The machine that this runs on.
    pub(super) fn look() -> Machine {
        let limits = [(Resource::As, "ulimit -v"), (Resource::Data, "ulimit -d")];
        let limits = limits.map(|(resource, whose)| {
            getrlimit(resource).current.map(|bytes| Limit { bytes, whose })
        });
        let machine =
            Machine::of(|path| fs::read_to_string(path).ok(), limits.into_iter().flatten());
        Machine { processors: available_parallelism().map_or(0, NonZero::get), ..machine }
    }

    /// A machine with these files and limits of the process.
    pub(super) fn of(
        read: impl Fn(&Path) -> Option<String>,
        limits: impl Iterator<Item = Limit>,
    ) -> Machine {
        let info = read(Path::new("/proc/meminfo")).unwrap_or_default();
        let field = |name: &str| {
            let line = info.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(':'))?;
            line.trim().strip_suffix(" kB")?.parse::<u64>().ok()?.checked_mul(1024)
        };
        let memory = field("MemTotal").map(|bytes| Limit { bytes, whose: "all of this machine" });
        let group = read(Path::new("/proc/self/cgroup"))
            .and_then(|groups| group_limit(&groups, &read))
            .map(|bytes| Limit { bytes, whose: "the memory limit of its control group" });
        let overcommit = read(Path::new("/proc/sys/vm/overcommit_memory")).unwrap_or_default();
        let commit = field("CommitLimit").filter(|_| overcommit.trim() == "2");
        let commit = commit.map(|bytes| Limit { bytes, whose: "vm.overcommit_memory is 2" });
        let least = |limits: &mut dyn Iterator<Item = Limit>| limits.min_by_key(|it| it.bytes);
        let addresses = least(&mut limits.chain(commit));
        let memory = least(&mut [memory, group, addresses].into_iter().flatten());
        Machine { memory, addresses, processors: 0 }
    }

    /// The default size of a store.
    pub(super) fn store_bytes(&self) -> u64 {
        let memory = self.memory.map_or(STORE_BYTES_USUAL, |all| self.store_share(all.bytes));
        let addresses = self.addresses.map_or(u64::MAX, |all| all.bytes / ADDRESS_PART);
        // A multiple of a MiB is easier to read.
        memory.min(addresses).clamp(1 << 20, super::keys::STORE_BYTES_CEILING) & !((1 << 20) - 1)
    }

    /// The default size of a store in so much memory. A compaction takes an eighth more. In a
    /// limited address space it takes more, because the keys stay in one part.
    fn store_share(&self, all: u64) -> u64 {
        let small = (all - (all / 2).min(REST_BYTES)) / 100 * STORE_PERCENT_SMALL;
        let beside_clients = all.saturating_sub(CLIENTS_BYTES) / 9 * 8;
        self.addresses.map_or(beside_clients.clamp(small, all / 100 * STORE_PERCENT), |_| small)
    }

    /// The default length of a file of the log on a disk of this size.
    pub(super) fn segment_bytes(&self, disk_bytes: Option<u64>) -> u64 {
        let part = self.memory.map_or(u64::MAX, |memory| memory.bytes / SEGMENT_PART);
        let part = part.min(disk_bytes.map_or(u64::MAX, |bytes| bytes / SEGMENT_DISK_PART));
        let part = part.clamp(SEGMENT_BYTES_LEAST, crate::wal::SEGMENT_BYTES);
        1 << part.ilog2()
    }

    /// The default number of threads for clients of etcd. The other half of the processors is for
    /// the node itself, which all these threads keep busy.
    pub(super) fn api_threads(&self) -> usize {
        (self.processors / 2).clamp(1, API_THREADS_MOST)
    }

    /// Address space for an arena of a store of this size. Without a limit it is all that a store
    /// can use, because it costs nothing. A node can then hold everything that another one accepted
    /// with a greater `store_max`.
    pub(super) fn arena_bytes(&self, store_bytes: u64) -> u64 {
        let part = self.addresses.map_or(u64::MAX, |all| all.bytes / ADDRESS_PART);
        part.max(store_bytes).saturating_mul(2).min(super::keys::STORE_BYTES_CEILING)
    }

    /// The size from which on a part of the store's keys may be divided, so that a compaction takes
    /// little memory. Each part has address space of its own, so the keys stay in one part if that
    /// is limited.
    pub(super) fn part_bytes(&self, store_bytes: u64) -> u64 {
        self.addresses.map_or(PART_BYTES.min(store_bytes / 8), |_| u64::MAX)
    }

    /// The most memory of a store of this size together with the copy of a part that is divided.
    /// That is half as much again, as far as nine tenths of the memory allow it. In any case a full
    /// store has room for a part that has somewhat more than its eighth.
    pub(super) fn division_bytes(&self, store_bytes: u64) -> u64 {
        let most = self.memory.map_or(u64::MAX, |all| all.bytes / 10 * 9);
        most.clamp(store_bytes + store_bytes / 6, store_bytes + store_bytes / 2)
    }

    /// Warnings about a store and a log of these sizes on this machine.
    pub(super) fn warnings(&self, store_bytes: u64, segment_bytes: u64) -> Vec<String> {
        let mut warnings = Vec::new();
        if let Some(memory) = self.memory.filter(|all| store_bytes > all.bytes / 5 * 4) {
            warnings.push(format!(
                "store_max is {}, and a store takes an eighth more while it is compacted, but \
                 there is memory for {memory}: \
                 the system may end the node. Set store_max to \"auto\" or to {} at most",
                show_size(store_bytes),
                show_about(memory.bytes / 5 * 4)
            ));
        }
        if let Some(memory) = self.memory.filter(|all| segment_bytes > all.bytes / 8) {
            warnings.push(format!(
                "segment is {}, and a node that starts holds two of them, but there \
                 is memory for {memory}: set segment to \
                 \"auto\" or to {} at most",
                show_size(segment_bytes),
                show_about(memory.bytes / 8)
            ));
        }
        warnings
    }

    /// Why a store of this size is impossible, if it is.
    pub(super) fn refusal(&self, store_bytes: u64) -> Option<String> {
        let all = self.addresses.filter(|all| store_bytes > all.bytes / 4)?;
        Some(format!(
            "store_max is {}, which takes four times as much address space, but there is \
             {all}: raise that limit, or set store_max \
             to {} at most",
            show_size(store_bytes),
            show_about(all.bytes / 4)
        ))
    }
}

/// The least memory limit of a control group and of all groups above it. Above `memory.high` the
/// system slows a process down until it hardly runs, so this counts as a limit, too. A container
/// may see its own group as the root.
fn group_limit(groups: &str, read: &impl Fn(&Path) -> Option<String>) -> Option<u64> {
    let limits = groups.lines().flat_map(|line| {
        let mut fields = line.splitn(3, ':').skip(1);
        let (controllers, path) = (fields.next().unwrap_or(""), fields.next().unwrap_or("/"));
        let (mount, names) = match controllers {
            "" => ("/sys/fs/cgroup", &["memory.max", "memory.high"][..]),
            _ if controllers.split(',').any(|one| one == "memory") => {
                ("/sys/fs/cgroup/memory", &["memory.limit_in_bytes"][..])
            }
            _ => return Vec::new(),
        };
        let groups = Path::new(path.trim_start_matches('/')).ancestors();
        let groups = groups.map(|group| PathBuf::from(mount).join(group));
        let files = groups.flat_map(|group| names.iter().map(move |name| group.join(name)));
        files.filter_map(|file| read(&file)?.trim().parse::<u64>().ok()).collect()
    });
    // The first version of control groups reports a number beyond all memory if there is no limit.
    limits.min().filter(|bytes| *bytes < 1 << 60)
}

/// A size for people, with three digits.
fn show_about(bytes: u64) -> String {
    let units = [(30, "GiB"), (20, "MiB"), (10, "KiB")];
    let unit = units.into_iter().find(|&(shift, _)| bytes >> shift >= 10);
    unit.map_or_else(|| bytes.to_string(), |(shift, unit)| format!("{}{unit}", bytes >> shift))
}

/// The store's share of the memory ...
const STORE_PERCENT: u64 = 80;
/// ... if that leaves this much for the log, and for clients that go to their limits ...
const CLIENTS_BYTES: u64 = 1 << 30;
/// ... and its least share.
const STORE_PERCENT_SMALL: u64 = 60;
/// Up to this size a part of the keys stays whole, unless `store_max` is small.
const PART_BYTES: u64 = 128 << 20;
/// The memory that connections and the log need in any case.
const REST_BYTES: u64 = 64 << 20;
/// The default if the memory is unknown.
const STORE_BYTES_USUAL: u64 = 8 << 30;
/// A starting node holds two files of the log in memory.
const SEGMENT_PART: u64 = 16;
const SEGMENT_BYTES_LEAST: u64 = 1 << 20;
/// A node has two of them that are not full, and as much as a reserve.
const SEGMENT_DISK_PART: u64 = 64;
/// More threads have more requests than a node can take.
const API_THREADS_MOST: usize = 8;
/// Up to three arenas of a store are mapped at a time, each with room for twice its size. The log
/// and the threads need address space too.
const ADDRESS_PART: u64 = 16;

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;

    const MEMORY: &str =
        "MemTotal:       16777216 kB\nMemFree: 1 kB\nCommitLimit:     8388608 kB\n";

    fn machine(files: &[(&str, &str)], limits: &[(u64, &'static str)]) -> Machine {
        let files: BTreeMap<&Path, &str> =
            files.iter().map(|(path, text)| (Path::new(*path), *text)).collect();
        let limits = limits.iter().map(|&(bytes, whose)| Limit { bytes, whose });
        Machine::of(|path| files.get(path).map(|text| (*text).to_owned()), limits)
    }

    #[test]
    fn the_least_limit_of_memory_counts() {
        let info = ("/proc/meminfo", MEMORY);
        let of = |files: &[(&str, &str)]| machine(files, &[]).memory.map(|memory| memory.bytes);
        assert_eq!(of(&[]), None);
        assert_eq!(of(&[info]), Some(16 << 30));
        let own = ("/proc/self/cgroup", "0::/a/b\n");
        let limit = |path, text| [info, own, (path, text)];
        assert_eq!(of(&limit("/sys/fs/cgroup/a/b/memory.max", "134217728\n")), Some(128 << 20));
        assert_eq!(of(&limit("/sys/fs/cgroup/a/memory.max", "134217728\n")), Some(128 << 20));
        assert_eq!(of(&limit("/sys/fs/cgroup/memory.max", "134217728\n")), Some(128 << 20));
        assert_eq!(of(&limit("/sys/fs/cgroup/a/b/memory.max", "max\n")), Some(16 << 30));
        assert_eq!(of(&limit("/sys/fs/cgroup/a/memory.high", "134217728\n")), Some(128 << 20));
        let first = ("/proc/self/cgroup", "9:cpu:/x\n4:cpuset,memory:/docker/1\n0::/\n");
        let path = "/sys/fs/cgroup/memory/docker/1/memory.limit_in_bytes";
        assert_eq!(of(&[info, first, (path, "134217728\n")]), Some(128 << 20));
        assert_eq!(of(&[info, first, (path, "9223372036854771712\n")]), Some(16 << 30));
    }

    #[test]
    fn what_follows_from_a_small_machine_fits_into_it() {
        let small = machine(&[("/proc/meminfo", "MemTotal: 131072 kB\n")], &[]);
        assert_eq!((small.store_bytes(), small.segment_bytes(None)), (38 << 20, 8 << 20));
        assert_eq!([38 << 20, 8 << 30].map(|bytes| small.part_bytes(bytes)), [38 << 17, 128 << 20]);
        assert_eq!(small.arena_bytes(16 << 20), 128 << 30);
        assert!(small.warnings(small.store_bytes(), small.segment_bytes(None)).is_empty());
        let warnings = small.warnings(8 << 30, 64 << 20);
        assert!(warnings[0].contains("there is memory for 128MiB (all of this machine)"));
        assert!(warnings[1].starts_with("segment is 64MiB"), "{warnings:?}");
        let threads =
            [0, 1, 2, 4, 15, 64].map(|processors| Machine { processors, ..small }.api_threads());
        assert_eq!(threads, [1, 1, 1, 2, 7, 8]);
        let unknown = machine(&[], &[]);
        assert_eq!((unknown.store_bytes(), unknown.segment_bytes(None)), (8 << 30, 64 << 20));
        let of_disk = |bytes| unknown.segment_bytes(Some(bytes));
        assert_eq!([400 << 20, 1 << 40].map(of_disk), [4 << 20, 64 << 20]);
    }

    #[test]
    fn a_store_takes_four_fifths_of_a_machine_that_has_enough_beside_it() {
        for (gib, percent) in [(1_u64, 56), (2, 58), (4, 67), (8, 78), (10, 80), (64, 80)] {
            let info = format!("MemTotal: {} kB\n", gib << 20);
            let machine = machine(&[("/proc/meminfo", &info)], &[]);
            let (bytes, all) = (machine.store_bytes(), gib << 30);
            assert_eq!((bytes * 100 + all / 2) / all, percent, "{gib} GiB");
            assert!(machine.warnings(bytes, 1 << 20).is_empty(), "{gib} GiB");
            assert!((bytes + bytes / 6..=all / 100 * 94).contains(&machine.division_bytes(bytes)));
        }
    }

    #[test]
    fn a_limit_of_the_address_space_is_named() {
        let limited = machine(&[("/proc/meminfo", MEMORY)], &[(4 << 30, "ulimit -v")]);
        assert_eq!(limited.store_bytes(), 256 << 20);
        assert_eq!(limited.arena_bytes(limited.store_bytes()), 512 << 20);
        assert_eq!(limited.arena_bytes(1 << 30), 2 << 30);
        assert_eq!(limited.part_bytes(1 << 30), u64::MAX);
        assert_eq!(limited.refusal(1 << 30), None);
        let refusal = limited.refusal(2 << 30).unwrap();
        assert!(refusal.contains("there is 4096MiB (ulimit -v)"), "{refusal}");
        let strict = [("/proc/meminfo", MEMORY), ("/proc/sys/vm/overcommit_memory", "2\n")];
        assert_eq!(machine(&strict, &[]).addresses.map(|all| all.bytes), Some(8 << 30));
    }
}

//! Detects the memory and the address space available to this process.
//!
//! These limits determine the `auto` defaults, and produce warnings if the configuration exceeds
//! them. They are read from `/proc`, `/sys/fs/cgroup` and the process's resource limits.
//!
//! The lowest limit applies, including limits on ancestor cgroups. Memory used by other processes
//! is not taken into account.

use std::fs;
use std::path::{Path, PathBuf};

use procfs::process::Process;
use procfs::{Current, Meminfo, ProcessCGroup};
use rustix::process::{Resource, getrlimit};
use rustix::system::sysinfo;

use super::forms::show_size;
use crate::cpus;
use crate::proto::limits::VALUE_BYTES_MAX_DEFAULT;
use crate::server::{MemoryBudget, ThreadLayout};

/// A limit in bytes, and its source.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Limit {
    pub(super) bytes: u64,
    pub(super) source: &'static str,
}

impl std::fmt::Display for Limit {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{} ({})", show_approx(self.bytes), self.source)
    }
}

/// The resource limits that apply to this process.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Machine {
    /// Available memory, if known.
    pub(super) memory: Option<Limit>,
    /// The address space limit, if any.
    pub(super) address_space: Option<Limit>,
    pub(super) threads: ThreadLayout,
}

impl Machine {
    /// Detects the limits of the current machine.
    pub(super) fn detect() -> Machine {
        let info = Meminfo::current().ok();
        let limit = |source, bytes: Option<u64>| Some(Limit { bytes: bytes?, source });

        // A sandbox may omit fields without which `/proc/meminfo` cannot be parsed.
        let ram = info.as_ref().map_or_else(total_ram, |info| info.mem_total);
        let groups = Process::myself().and_then(|it| it.cgroups()).map(|it| it.0);
        let group = cgroup_limit(&groups.unwrap_or_default(), |it| fs::read_to_string(it).ok());
        let memory = [limit("total RAM", Some(ram)), limit("cgroup limit", group)];

        let overcommit = fs::read_to_string("/proc/sys/vm/overcommit_memory").unwrap_or_default();
        let commit =
            if overcommit.trim() == "2" { info.and_then(|it| it.commit_limit) } else { None };
        let address_space = [
            limit("ulimit -v", getrlimit(Resource::As).current),
            limit("ulimit -d", getrlimit(Resource::Data).current),
            limit("vm.overcommit_memory is 2", commit),
        ];
        Machine::of(&memory, &address_space)
    }

    /// Selects the lowest limits. A limit on the address space also limits the memory.
    fn of(memory: &[Option<Limit>], address_space: &[Option<Limit>]) -> Machine {
        let lowest =
            |limits: &[Option<Limit>]| limits.iter().flatten().copied().min_by_key(|it| it.bytes);
        let address_space = lowest(address_space);
        let memory = lowest(&[lowest(memory), address_space]);
        Machine { memory, address_space, threads: ThreadLayout::MINIMAL }
    }

    /// Applies the `memory_max` setting, which can only lower the available memory.
    pub(super) fn limited_to(self, memory_max: Option<u64>) -> Machine {
        let setting = memory_max.map(|bytes| Limit { bytes, source: "memory_max" });
        Machine { memory: setting.into_iter().chain(self.memory).min_by_key(|it| it.bytes), ..self }
    }

    /// Applies the `api_threads` setting, or its default.
    pub(super) fn with_api_threads(self, setting: Option<usize>) -> Machine {
        let api = setting.unwrap_or_else(|| self.api_threads());
        Machine { threads: ThreadLayout { api }, ..self }
    }

    /// The memory budget of a node on this machine, in whole MiB.
    pub(super) fn budget(&self, value_bytes_max: usize) -> MemoryBudget {
        let total = self.memory.map_or(MEMORY_BYTES_DEFAULT, |all| all.bytes);
        MemoryBudget::new(total & !((1 << 20) - 1), value_bytes_max).with_threads(self.threads)
    }

    /// The default `store_max`.
    pub(super) fn store_bytes(&self) -> u64 {
        let memory = self.budget(VALUE_BYTES_MAX_DEFAULT).store_bytes();
        let addresses = self.address_space.map_or(u64::MAX, |all| all.bytes / ADDRESS_DIVISOR);
        // Round down to a whole MiB for readability.
        memory.min(addresses).clamp(1 << 20, super::keys::STORE_BYTES_CEILING) & !((1 << 20) - 1)
    }

    /// The default `value_cache`. An explicit `store_max` limits the values too, so they all fit.
    pub(super) fn value_cache_bytes(&self, store_max: Option<u64>) -> u64 {
        // Limited address space also limits the total size of the store.
        match store_max.or(self.address_space.map(|_| self.store_bytes())) {
            Some(bytes) => {
                (bytes / 4 * 5).clamp(VALUE_CACHE_BYTES, super::keys::STORE_BYTES_CEILING)
            }
            // Larger members assume this share (`CACHE_DIVISOR`).
            None => VALUE_CACHE_BYTES.min(self.store_bytes() / 4),
        }
    }

    /// The default WAL segment size for a disk of this size.
    pub(super) fn segment_bytes(&self, disk_bytes: Option<u64>) -> u64 {
        let share = self.memory.map_or(u64::MAX, |memory| memory.bytes / SEGMENT_MEMORY_DIVISOR);
        let share = share.min(disk_bytes.map_or(u64::MAX, |bytes| bytes / SEGMENT_DISK_DIVISOR));
        let share = share.clamp(SEGMENT_BYTES_MIN, crate::wal::SEGMENT_BYTES);
        1 << share.ilog2()
    }

    /// The default number of API threads: half of the CPUs that the memory justifies. The
    /// other half is left for the event loop and the threads that process the resulting requests.
    fn api_threads(&self) -> usize {
        let cpus = cpus::within(self.budget(VALUE_BYTES_MAX_DEFAULT).total());
        (cpus / 2).clamp(1, API_THREADS_MAX)
    }

    /// Address space to reserve per arena (a shard's memory region). Without an address space limit
    /// this is the largest possible store size, because reserving is free. The node can then hold
    /// everything that a peer with a larger `store_max` has accepted.
    pub(super) fn arena_bytes(&self, store_bytes: u64) -> u64 {
        let share = self.address_space.map_or(u64::MAX, |all| all.bytes / ADDRESS_DIVISOR);
        share.max(store_bytes).saturating_mul(2).min(super::keys::STORE_BYTES_CEILING)
    }

    /// The size above which a shard may be split, which keeps compaction memory low. Each shard
    /// reserves its own address space, so shards are never split if address space is limited.
    pub(super) fn shard_bytes(&self, store_bytes: u64) -> u64 {
        self.address_space.map_or(SHARD_BYTES.min(store_bytes / 8), |_| u64::MAX)
    }

    /// Warnings if the store or WAL segment size is too large for this machine.
    pub(super) fn warnings(&self, store_bytes: u64, segment_bytes: u64) -> Vec<String> {
        let mut warnings = Vec::new();
        let fitting = self.budget(VALUE_BYTES_MAX_DEFAULT).store_bytes();
        if let Some(memory) = self.memory.filter(|_| store_bytes > fitting) {
            warnings.push(format!(
                "store_max is {}, and compaction and buffers need additional memory, but available \
                 memory is {memory}: the node may be OOM-killed. Set store_max to \"auto\" or at \
                 most {}",
                show_size(store_bytes),
                show_approx(fitting)
            ));
        }
        if let Some(memory) = self.memory.filter(|all| segment_bytes > all.bytes / 8) {
            warnings.push(format!(
                "segment is {}, and startup loads two segments, but available memory is {memory}: \
                 set segment to \"auto\" or at most {}",
                show_size(segment_bytes),
                show_approx(memory.bytes / 8)
            ));
        }
        warnings
    }

    /// A warning if the node's limits add up to more than the available memory.
    pub(super) fn budget_warning(&self, budget: MemoryBudget) -> Option<String> {
        Some(format!(
            "available memory is {}, which is too little for the node's buffers: the node may \
             exceed it under load and be OOM-killed. Give it at least {}, or lower value_max",
            self.memory?,
            show_size(budget.required_bytes()?)
        ))
    }

    /// Returns an error message if a store of this size does not fit in the address space.
    pub(super) fn address_space_error(&self, store_bytes: u64) -> Option<String> {
        let all = self.address_space.filter(|all| store_bytes > all.bytes / 4)?;
        Some(format!(
            "store_max is {}, which needs 4 times as much address space, but the limit is {all}: \
             raise that limit, or set store_max to at most {}",
            show_size(store_bytes),
            show_approx(all.bytes / 4)
        ))
    }
}

fn total_ram() -> u64 {
    let info = sysinfo();
    info.totalram * u64::from(info.mem_unit)
}

/// The lowest memory limit of the process's cgroup and its ancestors. `memory.high` counts as a
/// limit, because the kernel heavily throttles a process above it. A container may see its own
/// cgroup as the root.
fn cgroup_limit(groups: &[ProcessCGroup], read: impl Fn(&Path) -> Option<String>) -> Option<u64> {
    let limits = groups.iter().flat_map(|group| {
        let (mount, names) = match &group.controllers[..] {
            [] => ("/sys/fs/cgroup", &["memory.max", "memory.high"][..]),
            controllers if controllers.iter().any(|one| one == "memory") => {
                ("/sys/fs/cgroup/memory", &["memory.limit_in_bytes"][..])
            }
            _ => return Vec::new(),
        };
        let groups = Path::new(group.pathname.trim_start_matches('/')).ancestors();
        let groups = groups.map(|group| PathBuf::from(mount).join(group));
        let files = groups.flat_map(|group| names.iter().map(move |name| group.join(name)));
        files.filter_map(|file| read(&file)?.trim().parse::<u64>().ok()).collect()
    });
    // cgroup v1 reports a huge number when there is no limit.
    limits.min().filter(|bytes| *bytes < 1 << 60)
}

/// Formats an approximate size, in the largest unit that leaves at least two digits.
fn show_approx(bytes: u64) -> String {
    let units = [(30, "GiB"), (20, "MiB"), (10, "KiB")];
    let unit = units.into_iter().find(|&(shift, _)| bytes >> shift >= 10);
    unit.map_or_else(|| bytes.to_string(), |(shift, unit)| format!("{}{unit}", bytes >> shift))
}

/// Shards up to this size are not split, unless `store_max` is small.
const SHARD_BYTES: u64 = 128 << 20;
/// The memory budget if the amount of memory is unknown.
const MEMORY_BYTES_DEFAULT: u64 = 12 << 30;
/// Limits a WAL segment to 1/N of memory, because startup holds two segments in memory.
const SEGMENT_MEMORY_DIVISOR: u64 = 16;
const SEGMENT_BYTES_MIN: u64 = 1 << 20;
/// Limits a WAL segment to 1/N of the disk, which holds two partly filled segments and a reserve.
const SEGMENT_DISK_DIVISOR: u64 = 64;
/// Upper bound for the default number of API threads. More would overload the node.
const API_THREADS_MAX: usize = 8;
/// Limits the store to 1/N of the address space. Up to three arenas (store memory regions) of twice
/// the store size are mapped at a time, and the WAL and threads also need address space.
const ADDRESS_DIVISOR: u64 = 16;
/// Enough for the values that current watches read.
const VALUE_CACHE_BYTES: u64 = 32 << 20;

#[cfg(test)]
mod tests {
    use procfs::{FromRead, ProcessCGroups};

    use super::*;

    const RAM: Option<Limit> = Some(Limit { bytes: 16 << 30, source: "total RAM" });

    #[test]
    fn the_memory_of_this_machine_is_detected() {
        let memory = Machine::detect().memory.unwrap();
        assert!((1 << 20..=total_ram()).contains(&memory.bytes), "{memory}");
    }

    #[test]
    fn the_lowest_memory_limit_applies() {
        let of = |groups: &str, file: &str, text: &str| {
            let groups = ProcessCGroups::from_read(groups.as_bytes()).unwrap();
            let bytes = cgroup_limit(&groups.0, |path| (path == file).then(|| text.to_owned()));
            let group = bytes.map(|bytes| Limit { bytes, source: "cgroup limit" });
            Machine::of(&[RAM, group], &[]).memory.unwrap().bytes
        };
        let own = "0::/a/b\n";
        assert_eq!(of("", "", ""), 16 << 30);
        assert_eq!(of(own, "/sys/fs/cgroup/a/b/memory.max", "134217728\n"), 128 << 20);
        assert_eq!(of(own, "/sys/fs/cgroup/a/memory.max", "134217728\n"), 128 << 20);
        assert_eq!(of(own, "/sys/fs/cgroup/memory.max", "134217728\n"), 128 << 20);
        assert_eq!(of(own, "/sys/fs/cgroup/a/b/memory.max", "max\n"), 16 << 30);
        assert_eq!(of(own, "/sys/fs/cgroup/a/memory.high", "134217728\n"), 128 << 20);
        let first = "9:cpu:/x\n4:cpuset,memory:/docker/1\n0::/\n";
        let path = "/sys/fs/cgroup/memory/docker/1/memory.limit_in_bytes";
        assert_eq!(of(first, path, "134217728\n"), 128 << 20);
        assert_eq!(of(first, path, "9223372036854771712\n"), 16 << 30);
    }

    #[test]
    fn the_defaults_fit_a_small_machine() {
        let small = Machine::of(&[Some(Limit { bytes: 128 << 20, source: "total RAM" })], &[]);
        assert_eq!((small.store_bytes(), small.segment_bytes(None)), (16 << 20, 8 << 20));
        assert_eq!(
            [38 << 20, 8 << 30].map(|bytes| small.shard_bytes(bytes)),
            [38 << 17, 128 << 20]
        );
        assert_eq!(small.arena_bytes(16 << 20), 128 << 30);
        assert!(small.warnings(small.store_bytes(), small.segment_bytes(None)).is_empty());
        let warnings = small.warnings(8 << 30, 64 << 20);
        assert!(warnings[0].contains("available memory is 128MiB (total RAM)"));
        assert!(warnings[1].starts_with("segment is 64MiB"), "{warnings:?}");
        assert_eq!(small.api_threads(), 1);
        let unknown = Machine::of(&[], &[]);
        assert_eq!((unknown.store_bytes(), unknown.segment_bytes(None)), (8025 << 20, 16 << 20));
        let of_disk = |bytes| unknown.segment_bytes(Some(bytes));
        assert_eq!([400 << 20, 1 << 40].map(of_disk), [4 << 20, 16 << 20]);
    }

    #[test]
    fn a_memory_limit_that_cannot_be_kept_is_reported() {
        let warning = |mib: u64| {
            let limited = Machine::of(&[RAM], &[]).limited_to(Some(mib << 20));
            limited.budget_warning(limited.budget(VALUE_BYTES_MAX_DEFAULT))
        };
        let small = warning(128).unwrap();
        assert!(small.contains("128MiB (memory_max)") && small.contains("least 160MiB"), "{small}");
        assert_eq!(warning(160), None);
    }

    #[test]
    fn memory_max_can_only_lower_the_budget() {
        let machine = Machine::of(&[RAM], &[]);
        let total = |setting| machine.limited_to(setting).budget(1).total();
        assert_eq!([None, Some(1 << 30), Some(1 << 40)].map(total), [16 << 30, 1 << 30, 16 << 30]);
        let limited = machine.limited_to(Some(1 << 30));
        assert_eq!(limited.store_bytes(), 572 << 20);
        assert!(limited.warnings(572 << 20, 1 << 20).is_empty());
        assert!(limited.warnings(800 << 20, 1 << 20)[0].contains("1024MiB (memory_max)"));
    }

    #[test]
    fn an_address_space_limit_is_reported() {
        let limits = [(8 << 30, "vm.overcommit_memory is 2"), (4 << 30, "ulimit -v")];
        let limited =
            Machine::of(&[RAM], &limits.map(|(bytes, source)| Some(Limit { bytes, source })));
        assert_eq!(limited.memory, limited.address_space);
        assert_eq!(limited.store_bytes(), 256 << 20);
        assert_eq!(limited.arena_bytes(limited.store_bytes()), 512 << 20);
        assert_eq!(limited.arena_bytes(1 << 30), 2 << 30);
        assert_eq!(limited.shard_bytes(1 << 30), u64::MAX);
        assert_eq!(limited.address_space_error(1 << 30), None);
        let refusal = limited.address_space_error(2 << 30).unwrap();
        assert!(refusal.contains("the limit is 4096MiB (ulimit -v)"), "{refusal}");
    }
}

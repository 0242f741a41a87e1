//! The steps of a run, and their text form. A script has one step per line, after a first line that
//! describes the cluster. `#` starts a comment.

use std::fmt;
use std::str::FromStr;

use super::machine_set::{MACHINES, MachineId, MachineSet};

/// Defines an enum whose variants are keywords of a script.
macro_rules! keywords {
    ($(#[$doc:meta])* $name:ident { $($(#[$note:meta])* $variant:ident = $word:literal,)+ }) => {
        $(#[$doc])*
        #[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
        pub(crate) enum $name { $($(#[$note])* $variant,)+ }

        impl $name {
            pub(crate) const ALL: &[$name] = &[$($name::$variant,)+];
        }

        impl std::fmt::Display for $name {
            fn fmt(&self, f: &mut std::fmt::Formatter) -> std::fmt::Result {
                f.write_str(match self { $($name::$variant => $word,)+ })
            }
        }

        impl std::str::FromStr for $name {
            type Err = ();

            fn from_str(word: &str) -> Result<$name, ()> {
                $name::ALL.iter().copied().find(|it| it.to_string() == word).ok_or(())
            }
        }
    };
}

keywords! {
    /// How the cluster is created.
    Mode {
        Tokens = "tokens",
        EtcdFlags = "etcd-flags",
        /// The members run etcd itself until they are taken over.
        Etcd = "etcd",
    }
}

keywords! {
    /// The `value_cache` setting. A small cache stands for a large store.
    Cache {
        Default = "auto",
        Small = "1MiB",
    }
}

keywords! {
    /// The `memory_max` setting. A small budget stands for a large store and many clients.
    Memory {
        Default = "auto",
        Small = "256MiB",
    }
}

keywords! {
    Shutdown {
        Stop = "stop",
        Kill = "kill",
        /// Also loses what the file system has not written to its device.
        PowerCut = "power-cut",
    }
}

keywords! {
    /// A fault of a machine that lasts until it is healed.
    Condition {
        /// No packet passes between the machine and the other machines. Clients still reach it.
        Isolated = "isolated",
        /// A firewall admits packets of other machines only in response to the machine's own.
        Undialable = "undialable",
        /// The machine's name does not resolve.
        NoDns = "no-dns",
        NoUdp = "no-udp",
        /// A firewall drops QUIC handshakes, and passes all other UDP datagrams.
        NoQuic = "no-quic",
        /// The MTU is too small for QUIC.
        SmallMtu = "small-mtu",
        /// Packets to and from the other machines are delayed.
        Delay = "delay",
        /// What the machine sends to the other machines shares one narrow link.
        NarrowLink = "narrow-link",
        FullDisk = "full-disk",
        HungDisk = "hung-disk",
        /// The limit on open files is low. Changing the limit restarts the process.
        FewDescriptors = "few-descriptors",
        /// Hundreds of clients connect and send nothing.
        IdleClients = "idle-clients",
        SlowFsync = "slow-fsync",
        /// A client lists all keys, and stops reading. It repeats the list when the disks are full.
        StalledReader = "stalled-reader",
    }
}

keywords! {
    FileFault {
        LoseValues = "lose-values",
        LoseSnapshot = "lose-snapshot",
        DamageValues = "damage-values",
        DamageSnapshot = "damage-snapshot",
        DamageWal = "damage-wal",
        LoseKeys = "lose-keys",
    }
}

keywords! {
    BackupTool {
        /// `quicraft snapshot save`
        Quicraft = "quicraft",
        /// `etcdctl snapshot save`
        Etcdctl = "etcdctl",
        /// `quicraft backup enable`, and a revision in the archive.
        Archive = "archive",
    }
}

keywords! {
    /// A key prefix that the confined client tries to access.
    Prefix {
        Billing = "billing/",
        Orders = "orders/",
        Users = "users/",
    }
}

keywords! {
    /// How the members that run etcd are replaced.
    Procedure {
        Standby = "standby",
        /// With `QUICRAFT_ETCD_BINARY`.
        Supervised = "supervised",
    }
}

keywords! {
    /// What a member has just done in a supervised takeover.
    Phase {
        Copying = "copying",
        Copied = "copied",
        Loaded = "loaded",
        Fencing = "fencing",
        Offered = "offered",
        Installed = "installed",
    }
}

keywords! {
    /// Whether etcd's history is compacted up to a revision that the supervisors have copied.
    Compaction {
        WithinCopy = "within-copy",
        PastCopy = "past-copy",
    }
}

keywords! {
    Role {
        Leader = "leader",
        Follower = "follower",
    }
}

keywords! {
    /// The client library of a holder.
    Library {
        /// etcd's Go client.
        Go = "go",
        /// The native library, which connects to the leader.
        Native = "native",
        /// The native library, restricted to its endpoints.
        Pinned = "pinned",
    }
}

keywords! {
    /// The bulk work of a holder.
    Work {
        /// Large puts fill a narrow link.
        Puts = "puts",
        /// Large gets or lists fill a narrow link.
        Gets = "gets",
        /// Dozens of scans stay open and unread.
        Scans = "scans",
        /// Dozens of watches receive large values, and stay unread.
        Watches = "watches",
    }
}

#[derive(Clone, Copy)]
pub(crate) struct Setup {
    pub(crate) mode: Mode,
    pub(crate) members: usize,
    pub(crate) cache: Cache,
    pub(crate) memory: Memory,
    /// The number of leases that a client renews on one stream.
    pub(crate) leases: usize,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Step {
    /// Starts machines with unchanged flags. If they were wiped or removed, they must not serve,
    /// and are killed again.
    Start(MachineSet),
    ShutDown(Shutdown, MachineSet),
    /// Kills machines, and deletes their data directories.
    Wipe(MachineSet),
    Add(MachineId),
    /// Removes a member. The cluster must reject this if no quorum would remain.
    Remove(MachineId),
    Transfer(MachineId),
    Grant(Prefix),
    Deny(Prefix),
    /// Writes enough data for dictionaries, snapshots and evicted values. Each run starts with one.
    Load,
    /// Fills the disks with keys, and deletes some of them. The disks stay nearly full.
    Fill,
    /// Compacts the whole history. The continuous compaction keeps the last second.
    Compact,
    /// Hundreds of watchers stop reading, while another client reads from their member.
    StallWatchers(MachineId),
    /// Writes in bulk through a member, while a small client at each member must be served without
    /// an election. The machines of the stopped members have no power meanwhile.
    BulkWrites(MachineId),
    /// Isolates a member from its peers for longer than a TTL, while holders of each library renew
    /// their leases at that member. They must keep their leases.
    IsolateHolders(Role),
    /// A holder does bulk work on the connection that carries its keep-alives and its small
    /// requests. It must keep its leases, and complete every request. Implies `Quiet`.
    BusyHolder(Library, Work, MachineId),
    BackUp(BackupTool),
    /// Replaces the cluster with the backup of this index.
    Restore(usize),
    /// Forces a new cluster on one machine, and wipes the other machines.
    Force(MachineId),
    /// Restarts etcd members with Quicraft.
    TakeOver(MachineSet),
    /// Restarts some etcd members as supervisors, which keep running etcd.
    Supervise(MachineSet),
    /// Restarts supervisors or standbys with etcd, before the takeover.
    Undo(MachineSet),
    /// Replaces all remaining etcd members, and restarts `victims` when the takeover is `ms` old.
    Interrupt {
        procedure: Procedure,
        how: Shutdown,
        victims: MachineSet,
        ms: u64,
    },
    /// A supervised takeover in which the first member that reaches the phase fails.
    FailAt(Phase, Shutdown),
    /// A supervised takeover, between whose copy and stop etcd is compacted and defragmented.
    Defragment(Compaction),
    /// Converts all members, and restarts them with etcd.
    GoBack,
    Impose(Condition, MachineSet),
    Heal(Condition),
    Corrupt(FileFault, MachineSet),
    /// Stops all clients but the watches and the compaction until the end of the next check.
    Quiet,
    Pause {
        ms: u64,
    },
    /// Waits for everything that the cluster must do under the current conditions.
    Check,
    /// Waits for a full recovery, and reads all data from every member.
    Verify,
}

impl fmt::Display for Step {
    fn fmt(&self, f: &mut fmt::Formatter) -> fmt::Result {
        match self {
            Step::Start(set) => write!(f, "start {set}"),
            Step::ShutDown(how, set) => write!(f, "{how} {set}"),
            Step::Wipe(set) => write!(f, "wipe {set}"),
            Step::Add(id) => write!(f, "add {id}"),
            Step::Remove(id) => write!(f, "remove {id}"),
            Step::Transfer(id) => write!(f, "transfer {id}"),
            Step::Grant(prefix) => write!(f, "grant {prefix}"),
            Step::Deny(prefix) => write!(f, "deny {prefix}"),
            Step::Load => write!(f, "load"),
            Step::Fill => write!(f, "fill"),
            Step::Compact => write!(f, "compact"),
            Step::StallWatchers(id) => write!(f, "stall-watchers {id}"),
            Step::BulkWrites(id) => write!(f, "bulk-writes {id}"),
            Step::IsolateHolders(role) => write!(f, "isolate-holders {role}"),
            Step::BusyHolder(library, work, id) => write!(f, "busy-holder {library} {work} {id}"),
            Step::BackUp(tool) => write!(f, "back-up {tool}"),
            Step::Restore(index) => write!(f, "restore {index}"),
            Step::Force(id) => write!(f, "force {id}"),
            Step::TakeOver(set) => write!(f, "take-over {set}"),
            Step::Supervise(set) => write!(f, "supervise {set}"),
            Step::Undo(set) => write!(f, "undo {set}"),
            Step::Interrupt { procedure, how, victims, ms } => {
                write!(f, "interrupt {procedure} {how} {victims} {ms}ms")
            }
            Step::FailAt(phase, how) => write!(f, "fail-at {phase} {how}"),
            Step::Defragment(compaction) => write!(f, "defragment {compaction}"),
            Step::GoBack => write!(f, "go-back"),
            Step::Impose(condition, set) => write!(f, "{condition} {set}"),
            Step::Heal(condition) => write!(f, "heal {condition}"),
            Step::Corrupt(fault, set) => write!(f, "{fault} {set}"),
            Step::Quiet => write!(f, "quiet"),
            Step::Pause { ms } => write!(f, "pause {ms}ms"),
            Step::Check => write!(f, "check"),
            Step::Verify => write!(f, "verify"),
        }
    }
}

impl FromStr for Step {
    type Err = ();

    fn from_str(line: &str) -> Result<Step, ()> {
        Ok(match line.split_whitespace().collect::<Vec<_>>()[..] {
            ["start", set] => Step::Start(set.parse()?),
            ["wipe", set] => Step::Wipe(set.parse()?),
            ["add", id] => Step::Add(id.parse()?),
            ["remove", id] => Step::Remove(id.parse()?),
            ["transfer", id] => Step::Transfer(id.parse()?),
            ["grant", prefix] => Step::Grant(prefix.parse()?),
            ["deny", prefix] => Step::Deny(prefix.parse()?),
            ["load"] => Step::Load,
            ["fill"] => Step::Fill,
            ["compact"] => Step::Compact,
            ["stall-watchers", id] => Step::StallWatchers(id.parse()?),
            ["bulk-writes", id] => Step::BulkWrites(id.parse()?),
            ["isolate-holders", role] => Step::IsolateHolders(role.parse()?),
            ["busy-holder", library, work, id] => {
                Step::BusyHolder(library.parse()?, work.parse()?, id.parse()?)
            }
            ["back-up", tool] => Step::BackUp(tool.parse()?),
            ["restore", index] => Step::Restore(index.parse().map_err(drop)?),
            ["force", id] => Step::Force(id.parse()?),
            ["take-over", set] => Step::TakeOver(set.parse()?),
            ["supervise", set] => Step::Supervise(set.parse()?),
            ["undo", set] => Step::Undo(set.parse()?),
            ["interrupt", procedure, how, victims, ms] => Step::Interrupt {
                procedure: procedure.parse()?,
                how: how.parse()?,
                victims: victims.parse()?,
                ms: ms.trim_end_matches("ms").parse().map_err(drop)?,
            },
            ["fail-at", phase, how] => Step::FailAt(phase.parse()?, how.parse()?),
            ["defragment", compaction] => Step::Defragment(compaction.parse()?),
            ["go-back"] => Step::GoBack,
            ["heal", condition] => Step::Heal(condition.parse()?),
            ["quiet"] => Step::Quiet,
            ["pause", ms] => Step::Pause { ms: ms.trim_end_matches("ms").parse().map_err(drop)? },
            ["check"] => Step::Check,
            ["verify"] => Step::Verify,
            [word, set] if let Ok(how) = word.parse() => Step::ShutDown(how, set.parse()?),
            [word, set] if let Ok(fault) = word.parse() => Step::Corrupt(fault, set.parse()?),
            [condition, set] => Step::Impose(condition.parse()?, set.parse()?),
            _ => return Err(()),
        })
    }
}

pub(crate) struct Script {
    pub(crate) setup: Setup,
    pub(crate) steps: Vec<Step>,
}

impl fmt::Display for Script {
    fn fmt(&self, f: &mut fmt::Formatter) -> fmt::Result {
        let Setup { mode, members, cache, memory, leases } = self.setup;
        writeln!(f, "mode={mode} members={members} cache={cache} leases={leases} memory={memory}")?;
        self.steps.iter().try_for_each(|step| writeln!(f, "{step}"))
    }
}

impl FromStr for Script {
    type Err = String;

    fn from_str(text: &str) -> Result<Script, String> {
        let lines = text.lines().map(|line| line.split('#').next().unwrap_or_default().trim());
        let mut lines = lines.filter(|line| !line.is_empty());
        let first = lines.next().unwrap_or_default();
        let setup = parse_setup(first).ok_or(format!("invalid first line {first:?}"))?;
        let steps = lines.map(|line| line.parse().map_err(|()| format!("invalid step {line:?}")));
        Ok(Script { setup, steps: steps.collect::<Result<_, _>>()? })
    }
}

fn parse_setup(line: &str) -> Option<Setup> {
    let field = |name| line.split_whitespace().find_map(|word| word.strip_prefix(name));
    Some(Setup {
        mode: field("mode=")?.parse().ok()?,
        members: field("members=")?.parse().ok().filter(|it| (1..=MACHINES).contains(it))?,
        cache: field("cache=")?.parse().ok()?,
        memory: field("memory=").unwrap_or("auto").parse().ok()?,
        leases: field("leases=")?.parse().ok()?,
    })
}

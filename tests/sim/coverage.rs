//! Counts the events and states that a run reached, so that a simulator that does nothing fails.

use std::collections::{BTreeMap, BTreeSet};

use crate::options::Options;

#[derive(Clone, Debug, Default)]
pub(crate) struct Coverage {
    /// Keyed by the address and length of the name, which are faster to compare than its text. One
    /// name may therefore have several counters.
    counters: BTreeMap<(usize, usize), (&'static str, u64)>,
    /// The pairs of [`FEATURES`] that have run together, each with whether it was enabled.
    pairs: BTreeSet<[(&'static str, bool); 2]>,
}

impl Coverage {
    pub(crate) fn count(&mut self, what: &'static str) {
        self.counters.entry((what.as_ptr().addr(), what.len())).or_insert((what, 0)).1 += 1;
    }

    pub(crate) fn count_options(&mut self, options: &Options) {
        self.pairs.extend(pairs().map(|pair| pair.map(|(name, has)| (name, has(options)))));
    }

    pub(crate) fn add(&mut self, other: &Coverage) {
        for (&key, &(what, count)) in &other.counters {
            self.counters.entry(key).or_insert((what, 0)).1 += count;
        }
        self.pairs.extend(&other.pairs);
    }

    pub(crate) fn get(&self, what: &str) -> u64 {
        self.counters.values().filter(|(name, _)| *name == what).map(|(_, count)| count).sum()
    }

    /// The counters in [`REQUIRED`] that were never hit, and the combinations that never ran.
    pub(crate) fn missing(&self) -> Vec<String> {
        let counters = REQUIRED.iter().filter(|what| self.get(what) == 0);
        let combinations = pairs().flat_map(|[(first, _), (second, _)]| {
            (0..4).map(move |bits| [(first, bits & 1 != 0), (second, bits & 2 != 0)])
        });
        let combinations = combinations.filter(|pair| !self.pairs.contains(pair));
        counters.map(ToString::to_string).chain(combinations.map(|it| format!("{it:?}"))).collect()
    }

    pub(crate) fn print(&self) {
        for what in self.counters.values().map(|(what, _)| *what).collect::<BTreeSet<_>>() {
            println!("  {:>12}  {what}", self.get(what));
        }
    }
}

type Feature = (&'static str, fn(&Options) -> bool);

fn pairs() -> impl Iterator<Item = [Feature; 2]> {
    let all = FEATURES.iter().enumerate();
    all.flat_map(|(at, &second)| FEATURES[..at].iter().map(move |&first| [first, second]))
}

/// Any two of these must run in all four combinations.
const FEATURES: &[Feature] = &[
    ("address changes", |it| it.has_moves),
    ("clones", |it| it.has_clones),
    ("compression", |it| it.compresses),
    ("copy-on-write", |it| it.copies_on_write),
    ("etcd's flags", Options::has_peer_urls),
    ("eviction", Options::evicts_values),
    ("exit hints", |it| it.has_exit_hints),
    ("full store", |it| it.protocol.padding > 0),
    ("growth from one member", |it| it.starts_alone),
    ("join tokens", |it| it.joiners > 0),
    ("leases", |it| it.has_leases),
    ("locks", |it| it.lockers > 0),
    ("membership changes", |it| it.changes_members),
    ("revocations", |it| it.revokes_certificates),
    ("rolling upgrade", |it| it.is_rolling),
    ("slices", |it| it.work.key_us > 0),
    ("small disks", |it| it.has_small_disks),
    ("watches", |it| it.watches > 0),
];

/// The faults, messages, outcomes and code paths that a run of many seeds must each hit.
pub(crate) const REQUIRED: &[&str] = &[
    "address: clone announced another address",
    "address: follower moved",
    "address: leader moved",
    "address: message sent to a former address",
    "author: client checked",
    "author: lease expiry checked",
    "author: restored snapshot checked",
    "author: time checked",
    "binding: clone of a running node",
    "binding: different initial members",
    "binding: directory wiped",
    "binding: directory wiped before bootstrap",
    "binding: membership queried",
    "binding: superseded node stopped",
    "check: entry compared with another node's",
    "check: leader has all committed entries",
    "check: log reopened",
    "check: state compared with another node's",
    "check: write acknowledged by a majority of disks",
    "clock: all machines suspended",
    "clock: days ahead",
    "clock: days back",
    "clock: log clock advanced at the true rate",
    "clock: paused",
    "compaction",
    "compression: dictionary number was taken",
    "compression: value with a replaced dictionary",
    "crash: all nodes",
    "crash: between two disk operations",
    "crash: leader",
    "crash: one node",
    "disk: bit rot",
    "disk: WAL truncated",
    "disk: early entry corrupted",
    "disk: files lost on a majority",
    "disk: filled",
    "disk: fsync failed",
    "disk: main file lost",
    "disk: misdirected write",
    "disk: sector kept",
    "disk: sector lost",
    "disk: sector torn",
    "disk: slow",
    "disk: unsynced name lost",
    "etcd: URLs of an unstarted member updated",
    "etcd: URLs reserved",
    "etcd: URLs updated",
    "etcd: bootstrap without an initial member",
    "etcd: cluster grown from one member",
    "etcd: initial member bound late",
    "etcd: learner promoted automatically",
    "etcd: learner promoted on request",
    "etcd: member removed",
    "etcd: member restarted at new URLs",
    "etcd: removed member added again",
    "etcd: reservation bound",
    "etcd: reservation removed",
    "etcd: second node with a member's URLs",
    "etcd: unstarted initial member removed",
    "etcd: wiped member added again",
    "eviction: compressed value checked",
    "eviction: compressed value checked, with etcd's flags",
    "eviction: compressed value recovered in a file",
    "exit hint: false",
    "exit hint: true",
    "files: corrupt file found by the scrubber",
    "files: key file copied between snapshots",
    "files: missing file found",
    "forged: clone of a member",
    "forged: removed member",
    "forged: unknown peer",
    "forward: response relayed",
    "forward: write forwarded",
    "hostile: opens sessions",
    "image: clone knows the members",
    "image: clone sent a message",
    "image: clone started next to its original",
    "image: copy from before the joins detected",
    "image: lost entries detected",
    "image: restored",
    "inside a command: compaction finished",
    "inside a command: crash",
    "inside a command: new term",
    "inside a command: snapshot finished",
    "joiner: admitted",
    "joiner: rejected",
    "lease: checkpointed",
    "lease: expired",
    "lease: granted or kept alive",
    "lease: outlived its client",
    "lease: renewed through the log",
    "lease: revoked with its last key",
    "lease: unknown",
    "level: raised",
    "level: raised to the floor",
    "level: write resent in a session",
    "lock: acquired",
    "lock: acquired after waiting",
    "lock: former holder's write rejected",
    "lock: guarded write done",
    "lock: released",
    "lock: waited for",
    "machines: disks of a quorum full",
    "machines: large commands applied",
    "machines: smallest store full",
    "machines: writes resume after deletes",
    "member: addition requested",
    "member: joined",
    "member: promotion requested",
    "member: removal requested",
    "member: removed",
    "member: replacement requested",
    "message: AppendEntries",
    "message: AppendRejected",
    "message: Appended",
    "message: CommitNotices",
    "message: commit notice",
    "message: Heartbeat",
    "message: HeartbeatReply",
    "message: HeartbeatReply with a promise",
    "message: ReadIndex",
    "message: ReadIndexReply",
    "message: RequestVote",
    "message: TimeoutNow",
    "message: Verify",
    "message: VoteReply",
    "network: clogged",
    "network: dropped by a partition",
    "network: duplicated",
    "network: healed",
    "network: leader partitioned",
    "network: lost",
    "network: one-way partition",
    "network: replayed",
    "network: split in two",
    "once: retried write applied once",
    "once: write before the horizon rejected",
    "promise: longer one from before restart",
    "recovery: clean",
    "recovery: older snapshot used",
    "recovery: rejected data of a newer version",
    "recovery: snapshot and log",
    "recovery: torn tail discarded",
    "refused: different initial members",
    "refused: other data directory",
    "refused: removed",
    "refused: too old",
    "refused: unknown",
    "repair: WAL repaired",
    "repair: entries fetched",
    "repair: impossible",
    "repair: peer lacks the entries too",
    "repair: snapshot repaired",
    "repair: started",
    "repair: values replaced",
    "response: busy",
    "response: done",
    "response: local read",
    "response: lost in flight",
    "response: no space",
    "response: not the leader",
    "response: query",
    "response: revision compacted",
    "response: sessionless write too old",
    "response: unknown outcome",
    "response: value",
    "revocation: committed",
    "revocation: revoked client at a lagging node",
    "revocation: write with a new certificate",
    "role: leader",
    "salvage: accepted",
    "salvage: refused",
    "session: non-owner's close ignored",
    "session: non-owner's write ignored",
    "session: retried write applied once",
    "size: 1",
    "size: 2",
    "size: 3",
    "size: 4",
    "size: 5",
    "size: 7",
    "snapshot: arrived corrupt",
    "snapshot: existing files skipped",
    "snapshot: failed to arrive",
    "snapshot: frees disk space",
    "snapshot: installed",
    "snapshot: own files discarded",
    "snapshot: refused for lack of space",
    "snapshot: reverted to an intact one",
    "snapshot: several shards",
    "snapshot: transfer resumed",
    "snapshot: unused files removed first",
    "snapshot: written",
    "tokens: cluster built",
    "transaction: a key was missing",
    "transaction: did not succeed",
    "transaction: rejected as invalid",
    "transaction: succeeded",
    "transfer: requested",
    "version: a node rolled back",
    "version: a node rolled back too late",
    "version: a node upgraded",
    "version: an old node stopped at the level",
    "watch: a revision in fragments",
    "watch: changes lost with the connection",
    "watch: changes received",
    "watch: resumed on another node",
    "watch: revision compacted",
];

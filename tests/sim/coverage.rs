//! Counts the events and states that a run reached, so that a simulator that does nothing fails.

use std::collections::BTreeMap;

#[derive(Clone, Debug, Default)]
pub(crate) struct Coverage(BTreeMap<&'static str, u64>);

impl Coverage {
    pub(crate) fn count(&mut self, what: &'static str) {
        *self.0.entry(what).or_default() += 1;
    }

    pub(crate) fn add(&mut self, other: &Coverage) {
        for (what, count) in &other.0 {
            *self.0.entry(what).or_default() += count;
        }
    }

    pub(crate) fn get(&self, what: &str) -> u64 {
        self.0.get(what).copied().unwrap_or(0)
    }

    /// The counters in [`REQUIRED`] that were never hit.
    pub(crate) fn missing(&self) -> Vec<&'static str> {
        REQUIRED.iter().filter(|what| self.get(what) == 0).copied().collect()
    }

    pub(crate) fn print(&self) {
        for (what, count) in &self.0 {
            println!("  {count:>12}  {what}");
        }
    }
}

/// The faults, messages, outcomes and code paths that a run of many seeds must each hit.
pub(crate) const REQUIRED: &[&str] = &[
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
    "crash: all nodes",
    "crash: between two disk operations",
    "crash: leader",
    "crash: one node",
    "disk: bit rot",
    "disk: early entry corrupted",
    "disk: filled",
    "disk: fsync failed",
    "disk: misdirected write",
    "disk: sector kept",
    "disk: sector lost",
    "disk: sector torn",
    "disk: slow",
    "disk: unsynced name lost",
    "forged: clone of a member",
    "forged: removed member",
    "forged: unknown peer",
    "forward: response relayed",
    "forward: write forwarded",
    "hostile: opens sessions",
    "image: clone knows the members",
    "image: copy from before the joins detected",
    "image: lost entries detected",
    "image: restored",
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
    "level: write not supported yet",
    "level: write resent in a session",
    "lock: acquired",
    "lock: acquired after waiting",
    "lock: former holder's write rejected",
    "lock: guarded write done",
    "lock: released",
    "lock: waited for",
    "member: addition requested",
    "member: joined",
    "member: removal requested",
    "member: removed",
    "member: replacement requested",
    "message: AppendEntries",
    "message: AppendRejected",
    "message: Appended",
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
    "snapshot: installed",
    "snapshot: several shards",
    "snapshot: transfer resumed",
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
    "watch: changes lost with the connection",
    "watch: changes received",
    "watch: resumed on another node",
    "watch: revision compacted",
];

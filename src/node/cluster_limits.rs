//! Derives the cluster's limits from the [`Resources`] that the members report to each other.
//!
//! | resource | rule | reason |
//! |---|---|---|
//! | store | The smallest `store_max` of any voter applies, even while that voter is down. | Every voter applies every entry, and a node that exceeds its memory is killed. |
//! | disk | New data needs space on a quorum of the running voters. | A node with a full disk only falls behind. The quorum keeps enough space for deletes. |
//!
//! A member that has reported nothing since this node started imposes no limit.
//!
//! # Value caches
//!
//! A member with less memory caches fewer values, so the same data counts less against its
//! `store_max`. Each member reports the size of its cache. A smaller member of release 0.1.4 that
//! has yet to report it is assumed to have the default cache. If a member caches more than that, or
//! more than this node, the store is full once that member reports so.
//!
//! # Members that are too small
//!
//! The leader pauses replication to a member that would exceed its `store_max` by catching up, and
//! tells it the size that it needs. This applies to a learner, and to a voter that missed the
//! growth of the store, unless the quorum needs that voter. Once the data fits, the member is sent
//! a new snapshot, because replaying the log would take its store through the earlier sizes.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use super::maintenance::{DISK_BYTES_PER_BYTE, THROTTLE_TICKS, THROTTLED, Usage};
use super::{Input, Node, Output};
use crate::proto::client::Refusal;
use crate::proto::mode::Mode;
use crate::proto::peer::{ResourceReport, Resources};
use crate::raft::{Event, FollowerStatus, Index, NodeId, Restriction, RoleKind, Term};

/// The members' reports, and the limits that follow from them.
#[derive(Debug, Default)]
pub(super) struct ClusterLimits {
    /// Each member's last report, and its age in ticks.
    reports: BTreeMap<NodeId, (ResourceReport, u32)>,
    /// The disk headroom that this node last reported, and the ticks until its next report.
    sent: (u64, u32),
    /// Whether this node last reported a store above its `store_max`.
    was_full: bool,
    /// The term, role and membership version for which the limits were computed.
    computed_for: Option<(Term, RoleKind, u64)>,
    /// The member with the least space in its store, if it has less than this node.
    store: Option<StoreLimit>,
    /// The ticks for which another member has been limiting the store.
    limited_ticks: u32,
    /// The last entry that may have been accepted under a higher store limit.
    limited_after: Index,
    /// The disk headroom that a quorum has, and the member of that quorum with the least.
    disk: Option<(u64, NodeId)>,
    /// Like `disk`, but less what the members need to catch up. Set only on the leader.
    disk_after_lag: Option<u64>,
    /// The ticks for which `disk_after_lag` has been zero.
    no_headroom_ticks: u32,
    /// Whether writes wait for a running voter to reclaim disk space, so that it keeps its reserve.
    is_throttled: bool,
    peaks: StorePeaks,
    /// Like `peaks`, but without the values that can be read from files.
    key_peaks: StorePeaks,
    /// The store size that each paused member would need.
    too_small: BTreeMap<NodeId, u64>,
    /// Whether a paused member is waiting for a snapshot of the current, smaller store.
    pub(super) needs_snapshot: bool,
}

/// The limit that a member imposes on the store.
#[derive(Clone, Copy, Debug)]
struct StoreLimit {
    member: NodeId,
    bytes_max: u64,
    /// Long values beyond this size do not count against the limit.
    cache_bytes: u64,
}

/// The largest size that the store has had since any given log index.
#[derive(Debug, Default)]
struct StorePeaks {
    /// Sizes in descending order, each with the last index at which the store had about that size.
    /// Except for the current size, they differ by at least 1/32, which bounds their number.
    sizes: VecDeque<(Index, u64)>,
}

impl StorePeaks {
    fn record(&mut self, index: Index, bytes: u64) {
        while self.sizes.pop_back_if(|(_, peak)| *peak <= bytes).is_some() {}
        if let Some(&(_, before)) = self.sizes.iter().nth_back(1)
            && let Some((last, _)) =
                self.sizes.pop_back_if(|(_, peak)| *peak > before - before / 32)
        {
            self.sizes.pop_back();
            self.sizes.push_back((last, before));
        }
        self.sizes.push_back((index, bytes));
    }

    fn current(&self) -> u64 {
        self.sizes.back().map_or(0, |&(_, bytes)| bytes)
    }

    /// The largest size after `index`, and at least the current size.
    fn after(&self, index: Index) -> u64 {
        let peak = self.sizes.iter().find(|&&(last, _)| last > index);
        peak.map_or(self.current(), |&(_, bytes)| bytes)
    }
}

impl Node {
    /// Takes the members' reports, and recomputes the limits if anything has changed. Runs before
    /// the turn's Raft messages, so that nothing is replicated to a member that is too small.
    pub(super) fn update_limits(&mut self, input: &mut Input, output: &mut Output) {
        let mut has_news = input.ticks > 0 || !input.resources.is_empty();
        for (id, level) in input.levels.drain(..) {
            if self.levels.get(&id) != Some(&level) {
                self.limits.sent.1 = 0;
                has_news = true;
            }
            self.on_level_announced(id, level);
        }

        // A new connection may lead to a restarted peer, which has no reports.
        if std::mem::take(&mut input.has_connected) {
            self.limits.sent.1 = 0;
        }
        self.limits.sent.1 = self.limits.sent.1.saturating_sub(input.ticks);

        let state = Some((self.term(), self.raft.role(), self.raft.membership_changes()));
        if self.limits.computed_for == state && !has_news {
            return;
        }
        self.limits.computed_for = state;

        let roster = self.raft.roster();
        self.limits.reports.retain(|&id, (_, age)| {
            *age = age.saturating_add(input.ticks);
            roster.membership_of(id).is_some()
        });
        self.limits.reports.extend(input.resources.drain(..).map(|(id, it)| (id, (it, 0))));

        self.maintenance.update_disk_space(&self.usage());
        self.limits.peaks.record(self.store.applied_index(), self.store.counted_bytes());
        self.limits.key_peaks.record(self.store.applied_index(), self.store.counted_bytes_with(0));

        self.update_store_limit();
        if self.limits.store.is_some() {
            self.limits.limited_ticks = self.limits.limited_ticks.saturating_add(input.ticks);
        } else {
            self.limits.limited_ticks = 0;
        }

        self.limits.disk = self.quorum_headroom(|id| self.is_running(id), |id| self.headroom(id));
        let is_throttled = |id: &NodeId| self.headroom(*id) == THROTTLED && self.is_running(*id);
        self.limits.is_throttled = self.raft.membership().voters.iter().any(is_throttled);

        let followers = self.raft.followers();
        let after_lag = self.headroom_after_lag(&followers);
        if after_lag == Some(0) && self.limits.disk_after_lag == Some(0) {
            self.limits.no_headroom_ticks =
                self.limits.no_headroom_ticks.saturating_add(input.ticks);
        } else {
            self.limits.no_headroom_ticks = 0;
        }
        self.limits.disk_after_lag = after_lag;

        self.restrict(&followers, output);
    }

    /// Reports this node's resources to its peers: periodically, when its disk space changes, and
    /// when its store fills up, which peers that assume a smaller cache cannot predict.
    pub(super) fn report_resources(&mut self, output: &mut Output) {
        let headroom_bytes = self.maintenance.disk.headroom.bytes();
        let (sent_bytes, due_ticks) = self.limits.sent;
        let max = self.settings.store_bytes_max;
        let is_full = max >= AUTO_STORE_BYTES_MIN && self.store.counted_bytes() > max;
        let is_due =
            std::mem::replace(&mut self.limits.was_full, is_full) != is_full || due_ticks == 0;
        if !is_due && headroom_bytes.abs_diff(sent_bytes) <= headroom_bytes / 16 {
            return;
        }
        self.limits.sent = (headroom_bytes, REPORT_TICKS);
        for &to in self.levels.keys() {
            let resources = Resources {
                store_bytes_max: self.settings.store_bytes_max,
                store_bytes: self.store.counted_bytes(),
                disk_headroom_bytes: headroom_bytes,
                durable_index: self.raft.durable_index(),
                receiver_needs_bytes: self.limits.too_small.get(&to).copied(),
            };
            let cache_bytes = Some(self.store.cache_bytes());
            output.resources.push((to, ResourceReport { resources, cache_bytes }));
        }
    }

    fn update_store_limit(&mut self) {
        let capacity = |node: &Node| node.store_bytes_max().saturating_add(node.exempt_bytes());
        let before = capacity(self);
        self.limits.store = self.smallest_store();
        if capacity(self) < before {
            self.limits.limited_after = self.raft.last_index();
        }
    }

    /// The store size limit of the cluster.
    pub(super) fn store_bytes_max(&self) -> u64 {
        self.limits.store.map_or(self.settings.store_bytes_max, |limit| limit.bytes_max)
    }

    /// The size of the values that do not count against that limit, because they are in files.
    pub(super) fn exempt_bytes(&self) -> u64 {
        self.store.uncached_bytes_with(self.limits.store.map_or(u64::MAX, |it| it.cache_bytes))
    }

    /// The other member whose `store_max` is the limit of the cluster.
    pub(super) fn store_limited_by(&self) -> Option<NodeId> {
        self.limits.store.map(|limit| limit.member)
    }

    /// Whether a learner is waiting to be promoted until the store fits within its `store_max`.
    pub(super) fn is_store_limited_by_learner(&self) -> bool {
        self.store_limited_by().is_some_and(|id| !self.raft.membership().is_voter(id))
    }

    /// The least disk headroom of the other running voters. A disk that is already full does not
    /// count, because it may hold other files, and then no discard would help it.
    pub(super) fn least_voter_headroom(&self) -> u64 {
        let voters = self.raft.membership().voters.iter().copied();
        let others = voters.filter(|&id| id != self.raft.id() && self.is_running(id));
        others.map(|id| self.headroom(id)).filter(|bytes| *bytes > 0).min().unwrap_or(u64::MAX)
    }

    /// Whether the store is limited by a member that is as large as this node but holds much more,
    /// probably because it has yet to make the memory compaction that this node has made.
    pub(super) fn awaits_member_compaction(&self) -> bool {
        let max = self.settings.store_bytes_max;
        let report = self.store_limited_by().and_then(|id| self.report_of(id));
        self.limits.limited_ticks < COMPACTION_TICKS
            && report.is_some_and(|it| {
                it.store_bytes_max >= max && it.store_bytes > self.store.counted_bytes() + max / 8
            })
    }

    /// A member whose full disk leaves no quorum with space for new data.
    pub(super) fn disks_limited_by(&self) -> Option<NodeId> {
        if let Some((0, id)) = self.limits.disk {
            return Some(id);
        }
        // The member that could replace the full one is hung, or has no space to catch up. Writes
        // are throttled first, because after every election it takes a moment to respond.
        if self.limits.no_headroom_ticks >= THROTTLE_TICKS { self.full_voter() } else { None }
    }

    /// A running voter whose disk has no space for new data.
    pub(super) fn full_voter(&self) -> Option<NodeId> {
        let mut voters = self.raft.membership().voters.iter().copied();
        voters.find(|&id| !self.has_disk_space(id) && self.is_running(id))
    }

    /// The store size that this node would need, if the leader has paused it for being too small.
    pub fn store_bytes_needed(&self) -> Option<u64> {
        self.report_of(self.raft.leader()?)?.receiver_needs_bytes
    }

    /// Checks that the members have space for a write of `bytes` after the pending writes.
    pub(super) fn check_cluster_limits(
        &mut self,
        usage: &Usage,
        bytes: u64,
    ) -> Result<(), Refusal> {
        if self.limits.is_throttled || self.maintenance.disk.headroom.bytes() == THROTTLED {
            return Err(Refusal::BUSY);
        }
        let is_too_large = self.limits.disk.is_some_and(|(headroom, _)| bytes >= headroom);
        if is_too_large || self.disks_limited_by().is_some() {
            return Err(self.maintenance.lack_disk_space(usage, bytes));
        }
        let needed = bytes + self.growth.store_bytes * DISK_BYTES_PER_BYTE;
        let is_short = self.limits.disk_after_lag.is_some_and(|headroom| needed >= headroom);
        if is_short { Err(Refusal::BUSY) } else { Ok(()) }
    }

    /// Whether a member's disk has space for new data, as far as this node knows.
    pub(super) fn has_disk_space(&self, id: NodeId) -> bool {
        self.headroom(id) > 0
    }

    /// Like [`Node::has_disk_space`], but false while the member is reclaiming that space.
    pub(super) fn has_headroom(&self, id: NodeId) -> bool {
        self.headroom(id) > THROTTLED
    }

    /// Whether a member has reported that its disk has space for new data.
    pub(super) fn has_reported_space(&self, id: NodeId) -> bool {
        self.report_of(id).is_some_and(|report| report.disk_headroom_bytes > THROTTLED)
    }

    /// Whether the other running voters that report disk space, or are reclaiming it, are a quorum.
    pub(super) fn has_quorum_reported_space(&self) -> bool {
        let reporting = self.limits.reports.keys().copied();
        let with_space = reporting.filter(|&id| self.is_running(id) && self.has_disk_space(id));
        self.raft.membership().has_quorum(&with_space.collect())
    }

    /// Why a restricted member cannot be promoted or lead, and what to do about it.
    pub(super) fn explain_restriction(&self, id: NodeId) -> String {
        let name = self.name_of(id);
        let setting = Mode::from(self.raft.member_key()).setting("store_max");
        match (self.report_of(id), self.limits.too_small.get(&id)) {
            (Some(report), Some(needed)) => format!(
                "{name} is too small to be a voter: it needs a store of {} MiB, and its {setting} \
                 is {} MiB. Raise its {setting} or memory, or delete keys",
                needed.div_ceil(1 << 20),
                report.store_bytes_max >> 20
            ),
            (Some(_), None) => format!("the disk of {name} is full: free disk space on {name}"),
            (None, _) => format!("{name} has not reported its capacity yet: try again"),
        }
    }

    fn report_of(&self, id: NodeId) -> Option<&Resources> {
        self.limits.reports.get(&id).map(|(report, _)| &report.resources)
    }

    /// Whether a member has reported recently, or has connected and has yet to report.
    pub(super) fn is_running(&self, id: NodeId) -> bool {
        match self.limits.reports.get(&id) {
            Some(&(_, age)) => age < 3 * REPORT_TICKS,
            None => id == self.raft.id() || self.levels.contains_key(&id),
        }
    }

    fn headroom(&self, id: NodeId) -> u64 {
        if id == self.raft.id() {
            return self.maintenance.disk.headroom.bytes();
        }
        self.report_of(id).map_or(u64::MAX, |report| report.disk_headroom_bytes)
    }

    /// The tightest limit below this node's. A learner that is about to be promoted counts if the
    /// data would fit without its history, so that the store is compacted to admit it.
    fn smallest_store(&self) -> Option<StoreLimit> {
        let membership = self.raft.membership();
        let exempt = |limit: &StoreLimit| self.store.uncached_bytes_with(limit.cache_bytes);
        let is_joining = |id: NodeId, limit: &StoreLimit| {
            let bytes = self.store.counted_bytes_with(limit.cache_bytes);
            let reclaimable = || self.store.superseded_bytes().saturating_sub(exempt(limit));
            membership.learners.get(&id).is_some_and(|learner| !learner.manual)
                && self.is_running(id)
                && bytes.saturating_sub(reclaimable()) <= limit.bytes_max
        };
        let applies = |id, limit: &StoreLimit| membership.is_voter(id) || is_joining(id, limit);
        let capacity = |limit: &StoreLimit| limit.bytes_max.saturating_add(exempt(limit));
        let own = self.settings.store_bytes_max.saturating_add(self.store.uncached_bytes());
        let all = self.limits.reports.iter().map(|(&id, (it, _))| self.store_limit_of(id, it));
        all.filter(|it| capacity(it) < own && applies(it.member, it)).min_by_key(capacity)
    }

    /// A member's `store_max`. A member with a larger cache than assumed is full earlier, and its
    /// limit is then converted at the ratio of the two sizes.
    fn store_limit_of(&self, member: NodeId, report: &ResourceReport) -> StoreLimit {
        let Resources { store_bytes, store_bytes_max: mut bytes_max, .. } = report.resources;
        let cache_bytes = self.cache_bytes_of(report);
        if store_bytes > bytes_max && self.store.uncached_bytes_with(cache_bytes) > 0 {
            let assumed = u128::from(self.store.counted_bytes_with(cache_bytes).min(store_bytes));
            bytes_max = (u128::from(bytes_max) * assumed / u128::from(store_bytes)) as u64;
        }
        StoreLimit { member, bytes_max, cache_bytes }
    }

    /// The size of a member's value cache if it is smaller than this node's, and else `u64::MAX`.
    fn cache_bytes_of(&self, report: &ResourceReport) -> u64 {
        if let Some(bytes) = report.cache_bytes {
            return if bytes < self.store.cache_bytes() { bytes } else { u64::MAX };
        }
        // If `store_max` appears to be configured, the cache holds all values by default.
        let report = &report.resources;
        let (max, own_max) = (report.store_bytes_max, self.settings.store_bytes_max);
        let default = max / CACHE_DIVISOR;
        // Members are usually configured alike.
        let is_auto = self.store.cache_bytes() < own_max && max >= AUTO_STORE_BYTES_MIN;
        let expected = max.max(self.limits.key_peaks.after(Index(0)) + default);
        let is_plausible = report.store_bytes <= expected.saturating_add(max / 8);
        if max < own_max && is_auto && is_plausible { default } else { u64::MAX }
    }

    /// The largest size that a member's store would have after `index`.
    fn peak_of(&self, id: NodeId, index: Index) -> u64 {
        let report = self.limits.reports.get(&id);
        let cache_bytes = report.map_or(u64::MAX, |(it, _)| self.cache_bytes_of(it));
        let with_full_cache = self.limits.key_peaks.after(index).saturating_add(cache_bytes);
        self.limits.peaks.after(index).min(with_full_cache)
    }

    /// The headroom that a quorum of the live voters has, or of all voters if too few are live.
    fn quorum_headroom(
        &self,
        is_live: impl Fn(NodeId) -> bool,
        headroom: impl Fn(NodeId) -> u64,
    ) -> Option<(u64, NodeId)> {
        let membership = self.raft.membership();
        let live = membership.quorum_value(|id| is_live(id).then(|| (headroom(id), id)));
        live.or_else(|| membership.quorum_value(|id| Some((headroom(id), id))))
    }

    /// The headroom that a quorum will have once it has persisted all committed entries.
    fn headroom_after_lag(&self, followers: &[FollowerStatus]) -> Option<u64> {
        if self.raft.role() != RoleKind::Leader {
            return None;
        }
        let follower = |id: NodeId| followers.iter().find(|follower| follower.id == id);
        let after_lag = |id: NodeId| {
            let headroom = self.headroom(id);
            let durable = follower(id).map_or(self.raft.durable_index(), |it| self.position(it));
            let most = self.raft.log_bytes() + self.store.counted_bytes();
            let lag = match self.raft.term_at(durable) {
                // Adding up the entries is not worth its cost on a disk with ample space.
                Some(_) if most < headroom / 4 => most,
                Some(_) => self.raft.committed_bytes_after(durable, headroom),
                None if durable > self.raft.last_index() => 0,
                None => self.store.counted_bytes() + self.store.uncached_bytes(),
            };
            headroom.saturating_sub(lag.saturating_mul(DISK_BYTES_PER_BYTE))
        };
        let is_live = |id: NodeId| follower(id).is_none_or(|follower| follower.is_alive);
        self.quorum_headroom(is_live, after_lag).map(|(bytes, _)| bytes)
    }

    /// The last entry that a follower has. A new leader knows it only from the follower's report.
    fn position(&self, follower: &FollowerStatus) -> Index {
        follower.match_index.max(self.reported_index(follower.id).unwrap_or_default())
    }

    /// The last entry that a member has reported as durable.
    pub(super) fn reported_index(&self, id: NodeId) -> Option<Index> {
        self.report_of(id).map(|report| report.durable_index)
    }

    /// Pauses the members that are too small, and marks those with a full disk as unfit.
    fn restrict(&mut self, followers: &[FollowerStatus], output: &mut Output) {
        let too_small = self.find_too_small(followers);
        if !too_small.keys().eq(self.limits.too_small.keys()) {
            self.limits.sent.1 = 0;
        }
        self.limits.too_small = too_small;
        let restriction = |id: NodeId| {
            let is_learner = !self.raft.membership().is_voter(id);
            let is_connected = self.levels.contains_key(&id);
            let is_unknown = is_learner && is_connected && self.report_of(id).is_none();
            if is_unknown || self.limits.too_small.contains_key(&id) {
                return Some((id, Restriction::Paused));
            }
            (!self.has_disk_space(id)).then_some((id, Restriction::Unfit))
        };
        let restrictions = followers.iter().filter_map(|it| restriction(it.id)).collect();
        if restrictions != *self.raft.restrictions() {
            self.step(Event::Restrict(restrictions), None, output);
        }
        self.skip_peaks(output);
    }

    /// The members that cannot catch up within their `store_max`, and the size that each needs.
    fn find_too_small(&self, followers: &[FollowerStatus]) -> BTreeMap<NodeId, u64> {
        let needs = |follower: &FollowerStatus| {
            let position = self.position(follower);
            if self.raft.membership().is_voter(follower.id) && position >= self.limits.limited_after
            {
                // The entries that this voter lacks were accepted within its limit.
                return None;
            }
            let is_in_log =
                position > self.maintenance.newest_index() || self.raft.term_at(position).is_some();
            let start = if is_in_log { position } else { self.maintenance.newest_index() };
            let bytes = self.peak_of(follower.id, start);
            (!self.fits(follower.id, bytes)).then_some((follower.id, bytes))
        };
        let mut too_small: BTreeMap<NodeId, u64> = followers.iter().filter_map(needs).collect();
        if too_small.is_empty() {
            return too_small;
        }
        let membership = self.raft.membership();
        let can_commit = |id: &NodeId| {
            !too_small.contains_key(id) && self.is_running(*id) && self.has_disk_space(*id)
        };
        let others: BTreeSet<NodeId> =
            membership.members().into_iter().filter(can_commit).collect();
        if !membership.has_quorum(&others) {
            // Without these voters, not even the deletes that would shrink the store could commit.
            too_small.retain(|&id, _| !membership.is_voter(id));
        }
        too_small
    }

    /// Whether a member can hold a store of this size. A member that is as large as the leader can
    /// hold the leader's full store. A voter has a margin, because the last write may exceed the
    /// limit, and is not paused for data that it already holds.
    fn fits(&self, id: NodeId, bytes: u64) -> bool {
        let Some(report) = self.report_of(id) else { return true };
        let max = report.store_bytes_max;
        let voter_max = max.max(report.store_bytes).saturating_add(max / 8);
        let is_voter = self.raft.membership().is_voter(id);
        let own_max = self.settings.store_bytes_max;
        let is_as_large = max >= own_max && bytes <= own_max.saturating_add(own_max / 4);
        is_as_large || bytes <= if is_voter { voter_max } else { max }
    }

    /// Lets paused members that can hold the current store skip its earlier sizes: takes a snapshot
    /// and purges the log before it.
    fn skip_peaks(&mut self, output: &mut Output) {
        let newest = self.maintenance.newest_index();
        let any_fits =
            |after| self.limits.too_small.keys().any(|&id| self.fits(id, self.peak_of(id, after)));
        let has_snapshot = !self.maintenance.is_corrupt() && any_fits(newest);
        self.limits.needs_snapshot = !has_snapshot && any_fits(self.store.applied_index());
        if has_snapshot {
            self.purge_log(newest, output);
        }
    }
}

/// The default `store_max` of the smallest memory budget.
const AUTO_STORE_BYTES_MIN: u64 = 8 << 20;
/// With the default `store_max`, the default value cache is at most 25% of it.
const CACHE_DIVISOR: u64 = 4;
/// The maximum interval between a node's reports: 0.5 seconds.
const REPORT_TICKS: u32 = 50;
/// How long writes wait for another member's memory compaction: 15 seconds.
const COMPACTION_TICKS: u32 = 1500;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_peak_covers_every_size_after_an_index() {
        let mut peaks = StorePeaks::default();
        for (index, bytes) in [(1, 100), (2, 9000), (3, 4000), (4, 3990), (5, 200), (6, 300)] {
            peaks.record(Index(index), bytes);
        }
        let after = [0, 1, 2, 3, 4, 6].map(|index| peaks.after(Index(index)));
        assert_eq!(after, [9000, 9000, 4000, 4000, 300, 300]);
        (0..1 << 20).for_each(|step| peaks.record(Index(7 + step), (1 << 20) - step));
        assert!(peaks.sizes.len() < 500, "{} sizes", peaks.sizes.len());
    }
}

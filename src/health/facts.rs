//! The inputs for health evaluation: each member's report, or the reason there is none.
//!
//! Unknown values are `None`. A log index of 0 also means unknown, because logs start at index 1.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use crate::proto::client::{CertificateStatus, MemberInfo, MemberKind, RoleName, Status};
use crate::proto::mode::Mode;
use crate::proto::report::{Behind, ClusterOrigin, Peer, Report};

/// The state of a cluster, as seen by one observer.
#[derive(Clone, Debug, Default)]
pub struct ClusterState {
    /// The ID of the observing member; `None` if the observer is a client.
    pub observer: Option<u64>,
    /// The members, sorted by ID.
    pub members: Vec<MemberView>,
    /// The nodes that a client has reached, but that are not among the members.
    pub non_members: Vec<MemberView>,
    /// The names of the members at whose address the observer has found another cluster.
    pub foreign_members: Vec<String>,
}

/// One member's state, as seen by the observer.
#[derive(Clone, Debug)]
pub struct MemberView {
    pub member: MemberInfo,
    /// The member's report, or why there is none. It may have only the status.
    pub report: Result<Report, Unreachable>,
    /// The round-trip time to the member; `None` for the observer itself.
    pub round_trip: Option<Duration>,
}

/// The reason a member did not respond.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Unreachable {
    /// Whether its host reported the port as closed, so the node is down rather than partitioned.
    pub is_closed: bool,
    /// A human-readable reason.
    pub why: String,
}

impl Unreachable {
    /// No process is listening at this address.
    pub fn closed(address: impl std::fmt::Display) -> Unreachable {
        Unreachable { is_closed: true, why: format!("{address}: nothing is listening") }
    }

    /// A request to this address timed out.
    pub fn timed_out(address: impl std::fmt::Display) -> Unreachable {
        Unreachable { is_closed: false, why: format!("{address}: timed out") }
    }

    /// Keeps a node down that has not responded since its port was closed. The reason stays
    /// current, because its machine may have failed since.
    pub fn remember(&mut self, earlier: &Unreachable) {
        self.is_closed |= earlier.is_closed;
    }
}

impl MemberView {
    /// The member's current status; `None` if it did not respond.
    pub fn status(&self) -> Option<&Status> {
        self.report.as_ref().ok().map(|report| &report.status)
    }

    pub(super) fn is_voter(&self) -> bool {
        self.member.kind == MemberKind::Voter
    }

    /// The member's status, unless it does not vote, because it has lost or is repairing its data.
    pub(super) fn active_status(&self) -> Option<&Status> {
        self.status().filter(|status| status.role != RoleName::Repairing && !self.is_displaced())
    }

    pub(super) fn is_displaced(&self) -> bool {
        self.report.as_ref().is_ok_and(Report::is_displaced)
    }

    /// This member's view of another member.
    pub(super) fn peer(&self, id: u64) -> Option<&Peer> {
        self.report.as_ref().ok()?.peers.as_ref()?.iter().find(|peer| peer.id == id)
    }

    /// Why this member cannot reach another one although both are running. Ignores the time that a
    /// connection normally needs to recover from a restart.
    pub(super) fn broken_link(&self, to: &MemberView) -> Option<&str> {
        let uptime_ms = to.report.as_ref().ok()?.uptime_ms;
        let link = self.peer(to.member.id).filter(|peer| !peer.is_reached)?;
        let broken_ms = link.unreachable_ms?.min(uptime_ms.unwrap_or(u64::MAX));
        (broken_ms >= RECONNECT_MS).then(|| link.why.as_deref().unwrap_or("not connected"))
    }

    /// Whether this member can reach another one; `None` if it does not report that. A leader
    /// reports on its followers, and every node reports on its connections.
    pub(super) fn reaches(&self, id: u64) -> Option<bool> {
        let status = self.status()?;
        let follower = status.peers.iter().find(|peer| peer.id == id).map(|peer| peer.alive);
        follower.or_else(|| self.peer(id).map(|peer| peer.is_reached))
    }
}

impl ClusterState {
    /// Whether the members have withheld their reports and statistics from a confined observer.
    pub fn is_withheld(&self) -> bool {
        self.responding().any(|(_, report)| report.is_withheld)
    }

    /// The certificates that a member depends on. With etcd's flags, the certificates in its status
    /// are internal ones.
    pub fn certificates(&self, report: &Report) -> Vec<CertificateStatus> {
        let own = report.status.certificates.iter().filter(|_| !self.has_etcd_flags());
        let external = report.external_certificates.iter().map(|it| CertificateStatus {
            name: it.subject.clone(),
            not_after_s: it.expires_ms / 1000,
            days_left: it
                .expires_ms
                .wrapping_sub(report.now_ms)
                .cast_signed()
                .div_euclid(86_400_000),
        });
        own.cloned().chain(external).collect()
    }

    /// Carries over results from an earlier poll: a member that was known to be down, and has not
    /// responded since, is still considered down.
    pub fn remember(&mut self, before: &ClusterState) {
        for view in &mut self.members {
            let same = before.members.iter().find(|same| same.member.id == view.member.id);
            if let (Err(reason), Some(Err(earlier))) = (&mut view.report, same.map(|it| &it.report))
            {
                reason.remember(earlier);
            }
        }
    }

    /// Makes the followers' lag known even if the leader has sent only its status. They must then
    /// have the entries up to `index`, which is the leader's commit index unless it is already set.
    pub fn require_entries(&mut self, index: &mut Option<u64>) {
        let reports = self.members.iter_mut().filter_map(|view| view.report.as_mut().ok());
        for report in reports.filter(|it| it.status.role == RoleName::Leader && !it.is_withheld) {
            if report.earlier_commit_index == 0 {
                report.earlier_commit_index = *index.get_or_insert(report.status.commit_index);
            }
        }
    }

    /// Number of entries that are committed on any node but not yet applied by this member. `None`
    /// while the member is loading or repairing its data.
    pub fn lag(&self, view: &MemberView) -> Option<u64> {
        let status = view.active_status().filter(|status| status.applied_index > 0)?;
        let all = self.members.iter().filter_map(MemberView::status);
        let commit = all.map(|status| status.commit_index).max().unwrap_or(0);
        Some(commit.saturating_sub(status.applied_index))
    }

    /// How far a member is behind the leader, if it is lagging.
    pub fn behind(&self, id: u64) -> Option<&Behind> {
        let leads =
            |view: &&MemberView| view.status().is_some_and(|it| it.role == RoleName::Leader);
        self.members.iter().filter(leads).find_map(|leader| leader.peer(id)?.behind.as_ref())
    }

    /// Whether this member belongs to a different cluster than another member.
    pub(super) fn is_foreign(&self, view: &MemberView) -> bool {
        let name = &view.member.name;
        let pairs = self.separated_pairs();
        // A pair is symmetric, unless the observer knows which of its nodes has left.
        let names = self.members.iter().map(|other| &other.member.name);
        let mut remaining = names.filter(|other| !self.foreign_members.contains(other));
        self.responding().any(|(_, report)| report.foreign_peers.contains(name))
            || remaining.any(|other| pairs.contains(&(name, other)))
    }

    /// The members, followed by the other nodes that the observer has reached.
    pub(super) fn nodes(&self) -> impl Iterator<Item = &MemberView> {
        self.members.iter().chain(&self.non_members)
    }

    fn reports_by_name(&self) -> impl Iterator<Item = (&str, &Report)> {
        self.nodes().filter_map(|view| Some((&*view.member.name, view.report.as_ref().ok()?)))
    }

    /// The names of each two nodes that were bootstrapped or restored separately, in both orders.
    pub(super) fn separated_pairs(&self) -> BTreeSet<(&str, &str)> {
        let mut pairs = BTreeSet::new();
        let mut by_key: BTreeMap<&str, Vec<&str>> = BTreeMap::new();
        for (name, report) in self.reports_by_name() {
            let reported = report.separate_peers.iter().map(|peer| &peer.name);
            for peer in reported.chain(&self.foreign_members).filter(|peer| *peer != name) {
                pairs.extend([(name, &**peer), (&**peer, name)]);
            }
            // Nodes that reject each other's certificates never compare their origins themselves.
            let Some(origin) = &report.origin else { continue };
            let others = by_key.iter().filter(|(key, _)| **key != origin.key);
            for &other in others.flat_map(|(_, names)| names) {
                pairs.extend([(name, other), (other, name)]);
            }
            by_key.entry(&origin.key).or_default().push(name);
        }
        pairs
    }

    /// The origin of a node's cluster, according to that node or else to a peer.
    pub(super) fn origin_of(&self, name: &str) -> Option<&ClusterOrigin> {
        let own = self.reports_by_name().filter(|(node, _)| *node == name);
        let peers = self.reports_by_name().flat_map(|(_, report)| &report.separate_peers);
        let reported = peers.filter(|peer| peer.name == name).map(|peer| &peer.origin);
        own.map(|(_, report)| &report.origin).chain(reported).flatten().next()
    }

    /// The member that has rejoined under this name, and replaces `view` once it has caught up.
    pub fn replacement(&self, view: &MemberView) -> Option<&MemberView> {
        let MemberInfo { id, name, .. } = &view.member;
        let found = self.members.iter().find(|it| it.member.name == *name && it.member.id > *id);
        found.filter(|_| !self.has_etcd_flags())
    }

    /// Whether a leader has found that this member lost entries which it acknowledged.
    pub(super) fn has_lost_entries(&self, view: &MemberView) -> bool {
        let mut peers = self.members.iter().filter_map(|other| other.peer(view.member.id));
        peers.any(|peer| peer.has_lost_entries)
    }

    /// The number of entries that a lagging member lacks. The leader's count is too low if the
    /// member has lost entries since it acknowledged them.
    pub(super) fn lacking(&self, view: &MemberView, behind: &Behind) -> Option<u64> {
        let all = self.members.iter().filter_map(MemberView::status);
        let commit = all.map(|status| status.commit_index).max().unwrap_or(0);
        let last = view.status().map(|status| status.last_log_index).filter(|last| *last > 0);
        let reported = last.map_or(0, |last| commit.saturating_sub(last));
        behind.entries.map(|entries| entries.max(reported))
    }

    /// Whether the members were started with etcd's flags, so that advice must use those flags.
    pub(super) fn has_etcd_flags(&self) -> bool {
        self.mode() == Mode::EtcdFlags
    }

    pub(super) fn mode(&self) -> Mode {
        Mode::of(self.members.iter().map(|view| &view.member))
    }

    /// The members that responded, with their reports.
    pub(super) fn responding(&self) -> impl Iterator<Item = (&MemberView, &Report)> {
        self.members.iter().filter_map(|view| Some((view, view.report.as_ref().ok()?)))
    }

    /// Whether a member is known to be down, because its host reported a closed port to the
    /// observer or to another member, or because its node has rejoined.
    pub(super) fn is_closed(&self, view: &MemberView) -> bool {
        let Err(reason) = &view.report else { return false };
        let says =
            |other: &MemberView| other.peer(view.member.id).is_some_and(|peer| peer.is_closed);
        reason.is_closed || self.members.iter().any(says) || self.replacement(view).is_some()
    }

    /// Whether the cluster considers a member alive although the observer finds its port closed.
    /// Either the member has just died, or its client address is wrong.
    pub fn has_contradiction(&self) -> bool {
        self.members.iter().any(|view| self.contradicts(view))
    }

    /// Reclassifies members from down to unreachable if other members consider them alive.
    pub fn trust_members(&mut self) {
        let wrong: Vec<bool> = self.members.iter().map(|view| self.contradicts(view)).collect();
        for (view, _) in self.members.iter_mut().zip(wrong).filter(|(_, is_wrong)| *is_wrong) {
            if let Err(reason) = &mut view.report {
                reason.is_closed = false;
            }
        }
    }

    fn contradicts(&self, view: &MemberView) -> bool {
        let id = view.member.id;
        let considers_alive = |status: &Status| {
            status.leader == Some(id) || status.peers.iter().any(|peer| peer.id == id && peer.alive)
        };
        view.report.as_ref().err().is_some_and(|reason| reason.is_closed)
            && self.members.iter().filter_map(MemberView::status).any(considers_alive)
    }

    /// Whether a member that did not respond to the observer is reachable from another member.
    pub(super) fn is_reached_by_peer(&self, unreachable: &MemberView) -> bool {
        let id = unreachable.member.id;
        // A member of another cluster accepts connections, and then rejects them.
        let is_heard = |other: &MemberView| {
            other.reaches(id) == Some(true) && !other.peer(id).is_some_and(|it| it.is_unstarted)
        };
        let is_silent = unreachable.report.is_err() && !self.is_closed(unreachable);
        is_silent && !self.is_foreign(unreachable) && self.members.iter().any(is_heard)
    }
}

/// The time within which two running members connect: a dial timeout and the delay before a redial.
const RECONNECT_MS: u64 = 1500;

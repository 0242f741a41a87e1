//! Repairs a corrupt WAL or snapshot with data fetched from peers.
//!
//! [`Repair::next_request`] returns the missing entries or keys and the peer to request them from.
//! [`Repair::on_entries`] and [`Repair::on_keys`] take the responses. The final [`RepairStatus`] is
//! either that [`Repair::finish`] can complete the repair, or that no peer has the missing data.
//!
//! A peer is asked for a whole snapshot if it cannot supply a shard, or if this node has lost the
//! main file. Any snapshot that the intact WAL continues will do, so once one node of a cluster is
//! repaired, all other nodes can be.
//!
//! During repair the node does not vote, acknowledge entries or serve reads, so a lost vote or
//! acknowledgment does no harm. It serves only peers that are also under repair, with its intact
//! entries ([`Repair::fetch`]) and shards ([`Repair::export`]). If an entry cannot be restored with
//! certainty, the node must rejoin as a new member.

use std::collections::{BTreeMap, BTreeSet};

use super::{
    Error, OpenOptions, Opening, accept_lost_values, covered, load_newest, open, peer_export,
    remove_unfinished, snapshots_dir,
};
use crate::node::{self, Admission, Peer, recorded, status};
use crate::proto::client::{MemberInfo, MemberKind, Status};
use crate::proto::peer::{FETCH_BYTES_MAX, FetchEntries, FetchRange, FetchSnapshot, FetchedKeys};
use crate::raft::{Body, Bootstrap, Contact, EntryKind, Index, Membership, Message, NodeId};
use crate::store::{Export, IntactKeys, PartialStore, SnapshotRepair};
use crate::text::counted;
use crate::wal::{self, Batch, CorruptLog};

/// A repair in progress. Until it finishes, it changes nothing on disk.
pub struct Repair {
    options: OpenOptions,
    /// The corrupt WAL; `None` if the WAL is intact and the snapshot is corrupt.
    log: Option<CorruptLog>,
    /// The corrupt snapshot, if only some of its shards are affected.
    snapshot: Option<SnapshotRepair>,
    /// Why no snapshot is usable, if a whole one must be fetched.
    missing_snapshot: Option<String>,
    /// The WAL if it is intact, to serve peers from.
    intact_log: Option<wal::Log>,
    /// The snapshot's shards during a WAL repair, to serve peers from.
    intact: Option<PartialStore>,
    /// The index of the whole snapshot that a peer has supplied.
    received: Option<Index>,
    /// Why repair is impossible, if that is already known.
    lost: Option<String>,
    /// The newest membership in the data directory, or else the one in the configuration.
    membership: Membership,
    contacts: BTreeMap<NodeId, Contact>,
    /// Peers that do not have the data currently being requested.
    lacking: BTreeSet<NodeId>,
    /// Peers that could not supply the current shard, and are asked for a snapshot next.
    declining: BTreeSet<NodeId>,
    /// Peers that were sent the current request, whether or not they responded.
    tried: BTreeSet<NodeId>,
    /// The peer that was sent the last request.
    last_peer: NodeId,
    leader: Option<NodeId>,
    /// The number of entries or shards received.
    fetched: u64,
}

/// The data that a repairing node requests from a peer.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum RepairRequest {
    Entries(FetchEntries),
    /// The keys of one snapshot shard.
    Range(FetchRange),
    /// A whole snapshot, to be stored in the snapshot directory; see [`Repair::on_snapshot`].
    Snapshot(FetchSnapshot),
}

/// The progress of a repair.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum RepairStatus {
    /// Some entries or keys are still missing.
    Incomplete,
    /// All missing data has been received.
    Repairable,
    /// Repair is impossible for this reason, so the node must rejoin as a new member.
    Lost(String),
}

/// Decides how to repair a corrupt WAL.
///
/// # Errors
/// [`Error::Corrupt`] if no other node can supply the entries, and I/O errors.
pub(super) fn start(
    mut log: CorruptLog,
    options: OpenOptions,
    mut notes: Vec<String>,
) -> Result<Opening, Error> {
    let mut found = load_newest(&options, None)?;
    log.discard_through(covered(&found));
    // An older snapshot and the WAL are preferred, because they restore lost values.
    if !log.is_repairable() || !log.missing().is_empty() {
        found = accept_lost_values(&options, found)?;
        log.discard_through(covered(&found));
    }
    let is_repairable = log.is_repairable();
    if is_repairable && log.missing().is_empty() {
        notes.extend(log.corruptions().iter().map(|corruption| {
            format!("{corruption}; no needed data was lost, and the WAL is being rewritten")
        }));
        drop(found);
        return rewrite_log(log, options, notes);
    }
    let membership = newest_membership(&options, &log.memberships())?;
    if !has_peers(&options, &membership) {
        let corruption = log.corruptions()[0].clone();
        return Err(Error::Corrupt { corruption, dir: options.dir });
    }
    let lost = (!is_repairable)
        .then(|| format!("{}; the extent of the loss is unknown", log.corruptions()[0]));
    let intact = match found.loaded {
        Some((store, _)) => Some((store, IntactKeys::default())),
        None => open_partial(&options, Index(0))?.map(SnapshotRepair::salvage),
    };
    let intact = intact.map(|(store, keys)| PartialStore::new(store, keys));
    let repair = Repair::new(options, Some(log), lost, &membership);
    Ok(Opening::Repair(Box::new(Repair { intact, ..repair })))
}

/// Decides how to repair a node with an intact WAL but no valid snapshot that reaches its start.
///
/// # Errors
/// The error `gap` if there is no other node to repair from, and I/O errors.
pub(super) fn start_snapshot(
    options: OpenOptions,
    opened: wal::OpenedLog,
    gap: Error,
) -> Result<Opening, Error> {
    let wal::OpenedLog { log, recovered, .. } = opened;
    let logged = recovered.entries.iter().filter(|entry| entry.kind == EntryKind::Membership);
    let logged = logged.map(|entry| Ok((entry.index, log.entry(entry.index)?.body.to_vec())));
    let logged = logged.collect::<Result<Vec<_>, Error>>()?;
    let membership = newest_membership(&options, &logged)?;
    if !has_peers(&options, &membership) {
        return Err(gap);
    }
    let snapshot = open_partial(&options, recovered.base.0)?.filter(|it| it.wanted().is_some());
    // Without its main file, a restored member cannot adopt the origin that its peers have chosen.
    if membership.members().len() < 2 || snapshot.is_none() && membership.is_bootstrapping() {
        return Ok(lost(options, gap.to_string(), &membership));
    }
    let missing_snapshot = match gap {
        _ if snapshot.is_some() => None,
        Error::Gap { log_base, detail, .. } => {
            Some(format!("no snapshot reaches the start of the WAL at entry {log_base}: {detail}"))
        }
        other => return Err(other),
    };
    let dir = snapshots_dir(&options.disk, &options.dir);
    let lacks_space = dir.sizes().first().is_some_and(|it| dir.fits_only_after_discarding(*it));
    let mut repair = Repair::new(options, None, None, &membership);
    if lacks_space || dir.is_discarded() {
        // Rebuilt shards might not fit, or nothing could be reused, so ask for a snapshot first.
        repair.declining.extend(membership.members());
    }
    let repair = Repair { snapshot, missing_snapshot, intact_log: Some(log), ..repair };
    Ok(Opening::Repair(Box::new(repair)))
}

/// A node that cannot be repaired for the reason `why`, and must rejoin as a new member.
pub(super) fn lost(options: OpenOptions, why: String, membership: &Membership) -> Opening {
    Opening::Repair(Box::new(Repair::new(options, None, Some(why), membership)))
}

fn newest_membership(
    options: &OpenOptions,
    logged: &[(Index, Vec<u8>)],
) -> Result<Membership, Error> {
    recorded::newest(&options.disk, &options.dir, options.identity, logged)
}

/// Whether there are other nodes. They may have joined a cluster that was configured with one node.
fn has_peers(options: &OpenOptions, membership: &Membership) -> bool {
    options.has_peers || membership.members().iter().any(|id| *id != options.raft.id)
}

fn open_partial(options: &OpenOptions, from: Index) -> Result<Option<SnapshotRepair>, Error> {
    let dir = snapshots_dir(&options.disk, &options.dir);
    Ok(SnapshotRepair::open_newest(&dir, from, options.store)?)
}

/// Distinguishes a full disk during a repair, after which the node waits instead of exiting.
fn needs_space(error: Error) -> Error {
    match error {
        Error::Log(_) | Error::Snapshot(_) if error.is_no_space() => {
            Error::RepairNeedsSpace(Box::new(error))
        }
        error => error,
    }
}

/// Rewrites the WAL and opens the node.
fn rewrite_log(
    log: CorruptLog,
    options: OpenOptions,
    notes: Vec<String>,
) -> Result<Opening, Error> {
    let dir = snapshots_dir(&options.disk, &options.dir);
    remove_unfinished(&dir, Some(log.base_index()))?;
    let repaired = log.repair().map_err(Error::from);
    if repaired.as_ref().is_err_and(Error::is_no_space) {
        // The next attempt can use their space.
        dir.remove_second_copies()?;
    }
    repaired.map_err(needs_space)?;
    open_with(options, notes)
}

/// Opens the node, and prepends `notes` to its recovery messages.
fn open_with(options: OpenOptions, notes: Vec<String>) -> Result<Opening, Error> {
    let mut opening = open(options).map_err(needs_space)?;
    if let Opening::Ready(opened) = &mut opening {
        opened.notes.splice(0..0, notes);
    }
    Ok(opening)
}

impl Repair {
    fn new(
        options: OpenOptions,
        log: Option<CorruptLog>,
        lost: Option<String>,
        membership: &Membership,
    ) -> Repair {
        let membership = match membership.members().is_empty() {
            // The configuration has only IDs and names, not data directories.
            true => Membership::initial(Bootstrap::of(options.initial_members.clone())),
            false => membership.clone(),
        };
        let contact = |id: NodeId| {
            let name = membership.name_of(id)?;
            let known = membership.contacts.get(&id).or(options.settings.configured.get(name));
            Some((id, known.or(options.settings.seeds.get(name))?.clone()))
        };
        let contacts = membership.members().into_iter().filter_map(contact).collect();
        let last_peer = options.raft.id;
        Repair {
            options,
            log,
            snapshot: None,
            missing_snapshot: None,
            intact_log: None,
            intact: None,
            received: None,
            lost,
            membership,
            contacts,
            lacking: BTreeSet::new(),
            declining: BTreeSet::new(),
            tried: BTreeSet::new(),
            last_peer,
            leader: None,
            fetched: 0,
        }
    }

    pub fn id(&self) -> NodeId {
        self.options.raft.id
    }

    /// The ID of the cluster.
    pub fn cluster(&self) -> [u8; 16] {
        self.options.identity.cluster
    }

    /// The other known members.
    pub fn others(&self) -> impl Iterator<Item = (NodeId, &Contact)> {
        let own = self.id();
        self.contacts.iter().map(|(&id, contact)| (id, contact)).filter(move |&(id, _)| id != own)
    }

    /// The other nodes with their addresses to dial.
    pub fn peers(&self) -> BTreeMap<NodeId, Peer> {
        let peer = |(id, contact): (NodeId, &Contact)| {
            let data = self.membership.data.get(&id).copied();
            let name = contact.name.clone();
            let known = [Some(contact), self.options.settings.configured.get(&name)];
            let mut addresses: Vec<String> =
                known.into_iter().flatten().map(|known| known.peer_address.clone()).collect();
            addresses.dedup();
            (id, Peer { name, data, addresses })
        };
        self.others().map(peer).collect()
    }

    /// The admission rules for peer connections during repair.
    pub fn admission(&self) -> Admission {
        let admission =
            Admission::of_members(self.id(), self.options.identity.data, &self.membership);
        match (&self.intact_log, &self.snapshot) {
            (Some(log), Some(snapshot)) if log.last_index() == snapshot.meta().index => {
                admission.with_empty_log()
            }
            _ => admission,
        }
    }

    /// Human-readable descriptions of the corruption.
    pub fn corruptions(&self) -> Vec<String> {
        let corruptions = self.log.iter().flat_map(CorruptLog::corruptions);
        let shards = self.snapshot.iter().map(|snapshot| {
            let index = snapshot.meta().index;
            if snapshots_dir(&self.options.disk, &self.options.dir).is_discarded() {
                return format!("the snapshot at index {index} has no usable data files");
            }
            let (corrupt, all) = snapshot.shards();
            format!("{corrupt} of {all} shards of the snapshot at index {index} are corrupt")
        });
        let all = self.lost.iter().chain(&self.missing_snapshot).cloned().chain(shards);
        all.chain(corruptions.map(ToString::to_string)).collect()
    }

    /// Abandons the repair because the peers do not recognize this node, which must rejoin.
    pub fn abandon(&mut self, why: String) {
        self.lost.get_or_insert(why);
    }

    pub fn missing_entries(&self) -> u64 {
        let gaps = self.log.iter().flat_map(CorruptLog::missing);
        gaps.map(|gap| gap.last.0 - gap.first.0 + 1).sum()
    }

    /// Whether the snapshot is being repaired, rather than the WAL.
    pub fn is_snapshot_repair(&self) -> bool {
        self.intact_log.is_some()
    }

    pub fn missing_shards(&self) -> usize {
        let snapshot = self.snapshot.as_ref().filter(|_| self.received.is_none());
        snapshot.map_or(0, |snapshot| snapshot.shards().0)
    }

    fn needs_whole_snapshot(&self) -> bool {
        self.missing_snapshot.is_some() && self.received.is_none()
    }

    /// Whether to give up the repair: every peer has been tried, and a majority lacks the missing
    /// entries. Silent peers are not awaited, because they may be gone permanently.
    fn is_unrecoverable(&self) -> bool {
        let others = self.others().count();
        let members = others + 1;
        self.lacking.len() >= (members / 2 + 1).min(others)
            && self.others().all(|(id, _)| self.tried.contains(&id))
    }

    pub fn outcome(&self) -> RepairStatus {
        if let Some(why) = &self.lost {
            return RepairStatus::Lost(why.clone());
        }
        if self.missing_shards() > 0 || self.needs_whole_snapshot() {
            let why = "the other nodes cannot replace the corrupt snapshot";
            return if self.is_unrecoverable() {
                RepairStatus::Lost(why.to_owned())
            } else {
                RepairStatus::Incomplete
            };
        }
        match self.log.as_ref().and_then(|log| log.missing().first()) {
            None => RepairStatus::Repairable,
            Some(gap) if self.is_unrecoverable() => {
                let all = format!("entries {} to {}", gap.first, gap.last);
                RepairStatus::Lost(match self.others().next() {
                    Some(_) => {
                        format!("{all} are lost here, and the other nodes no longer have them")
                    }
                    None => {
                        format!(
                            "{all} are lost here, and no intact file lists another member (for a \
                             single node, see `quicraft manual recover.md#the-wal-is-corrupt`)"
                        )
                    }
                })
            }
            Some(_) => RepairStatus::Incomplete,
        }
    }

    /// The next peer to query, and the data to request from it.
    pub fn next_request(&mut self) -> Option<(NodeId, RepairRequest)> {
        if self.outcome() != RepairStatus::Incomplete {
            return None;
        }
        if self.last_peer != self.id() {
            self.tried.insert(self.last_peer);
        }
        let others = || self.others().map(|(id, _)| id).filter(|id| !self.lacking.contains(id));
        let leader = others().find(|id| self.prefers_leader() && self.leader == Some(*id));
        let following = others().find(|id| *id > self.last_peer);
        let next = leader.or(following).or_else(|| others().next())?;
        self.last_peer = next;
        Some((next, self.request_to(next)?))
    }

    /// A node without space for two snapshots asks the leader first. If the leader then has to
    /// send a newer snapshot, only its new files need space.
    fn prefers_leader(&self) -> bool {
        self.last_peer == self.id() && !self.declining.is_empty()
    }

    /// Whether the first request should wait for a message from the leader.
    pub(crate) fn awaits_leader(&self) -> bool {
        self.prefers_leader() && self.leader.is_none()
    }

    pub(crate) fn on_message(&mut self, message: &Message) {
        if let Body::AppendEntries { .. } | Body::Heartbeat { .. } = message.body {
            self.leader = Some(message.from);
        }
    }

    fn request_to(&mut self, peer: NodeId) -> Option<RepairRequest> {
        if self.needs_whole_snapshot() {
            let at_least = self.snapshot_index_min()?;
            return Some(RepairRequest::Snapshot(FetchSnapshot { at_least }));
        }
        let Some(snapshot) = &self.snapshot else {
            let gap = self.log.as_ref()?.missing().first()?;
            let want = FetchEntries { first: gap.first, last: gap.last, anchor: gap.anchor };
            return Some(RepairRequest::Entries(want));
        };
        let want = snapshot.wanted()?;
        Some(if self.declining.remove(&peer) || snapshot.exceeds_memory() {
            RepairRequest::Snapshot(FetchSnapshot { at_least: self.snapshot_index_min()? })
        } else {
            RepairRequest::Range(want)
        })
    }

    /// The lowest index of a snapshot that, with the WAL, has all entries of the corrupt snapshot.
    fn snapshot_index_min(&self) -> Option<Index> {
        let log = self.intact_log.as_ref()?;
        // An unreadable main file may have been ahead of the WAL too. That is safe, because those
        // entries were committed without this node's acknowledgment.
        let own = self.snapshot.as_ref().map(SnapshotRepair::meta);
        let ahead = own.filter(|meta| log.term(meta.index) != Some(meta.term));
        Some(ahead.map_or(log.base().0, |meta| meta.index))
    }

    /// Records that a peer's snapshot at `index` has been verified and stored.
    pub fn on_snapshot(&mut self, index: Index) {
        if self.snapshot_index_min().is_some_and(|least| index >= least) {
            self.received = Some(index);
        }
    }

    /// Handles a peer's response: the entries, or `None` if it does not have them.
    pub fn on_entries(&mut self, from: NodeId, want: FetchEntries, response: Option<Batch>) {
        let Some(log) = &mut self.log else { return };
        if log.missing().first().is_none_or(|gap| gap.first != want.first) {
            // Another peer has supplied these entries in the meantime.
            return;
        }
        let count = response.as_ref().map_or(0, |batch| batch.len() as u64);
        if response.is_some_and(|batch| log.supply(batch).is_ok()) {
            self.fetched += count;
            self.lacking.clear();
            self.tried.clear();
        } else {
            self.lacking.insert(from);
            self.tried.insert(from);
        }
    }

    /// Handles the next message of a peer's response with keys. Returns false if the rest of that
    /// response should be discarded.
    pub fn on_keys(&mut self, from: NodeId, fetched: &FetchedKeys<'_>) -> bool {
        let Some(snapshot) = &mut self.snapshot else { return false };
        let missing = snapshot.shards().0;
        let is_taken = snapshot.supply(fetched).is_ok();
        self.fetched += (missing - snapshot.shards().0) as u64;
        if !is_taken {
            self.declining.insert(from);
        } else if *fetched == FetchedKeys::End {
            self.declining.clear();
            self.lacking.clear();
            self.tried.clear();
        }
        is_taken
    }

    /// The entries that a peer requested, if they are intact here.
    pub fn fetch(&self, want: &FetchEntries) -> Option<Batch> {
        match &self.log {
            Some(log) => log.read(want.anchor, want.first, want.last, FETCH_BYTES_MAX),
            None => node::fetch(self.intact_log.as_ref()?, want),
        }
    }

    /// The keys that a peer requested, or the first of them, if the intact shards determine them.
    /// Each call replays a limited part of the WAL, so a repeated request may succeed.
    pub fn export(&mut self, want: &FetchRange) -> Option<Export> {
        match (&mut self.snapshot, &self.intact_log) {
            (Some(snapshot), Some(log)) => {
                peer_export::export(snapshot.intact(), log, want, &self.options.settings)
            }
            _ => self.intact.as_ref()?.export(want),
        }
    }

    /// Rewrites the WAL or the snapshot and opens the node. Call this once the outcome is
    /// [`RepairStatus::Repairable`].
    ///
    /// # Errors
    /// [`Error::RepairNeedsSpace`] and other I/O errors. The corrupt files are then unchanged.
    ///
    /// # Panics
    /// If entries are still missing.
    pub fn finish(self) -> Result<Opening, Error> {
        drop((self.intact, self.intact_log));
        if let Some(index) = self.received {
            drop(self.snapshot);
            let note = format!(
                "the unusable snapshot was replaced with another node's snapshot at index {index}"
            );
            return open_with(self.options, vec![note]);
        }
        if let Some(snapshot) = self.snapshot {
            let index = snapshot.meta().index;
            let all = snapshot.shards().1;
            let dir = snapshots_dir(&self.options.disk, &self.options.dir);
            match snapshot.write(&dir) {
                // Another shard has become corrupt in the meantime, so the repair starts over.
                Err(error) if error.is_lost() => return open_with(self.options, Vec::new()),
                written => written.map_err(Error::from).map_err(needs_space)?,
            }
            let note = format!(
                "the snapshot at index {index} was repaired: {} of its {all} shards fetched \
                 from other nodes",
                self.fetched
            );
            return open_with(self.options, vec![note]);
        }
        let log = self.log.expect("either the snapshot or the WAL is being repaired");
        let mut notes: Vec<String> = log.corruptions().iter().map(ToString::to_string).collect();
        notes.push(format!(
            "the WAL was repaired: {} fetched from other nodes; the corrupt files \
             are kept next to it as *.damaged",
            counted(self.fetched, "entry")
        ));
        rewrite_log(log, self.options, notes)
    }

    /// The status of this node, for clients.
    pub fn status(&self) -> Status {
        status::blank(&self.options.settings, self.id())
    }

    /// The members, so that clients can try another node.
    pub fn member_infos(&self) -> Vec<MemberInfo> {
        let member = |(id, contact): (&NodeId, &Contact)| {
            let Contact { name, peer_address, client_address } = contact.clone();
            MemberInfo { id: id.0, name, client_address, peer_address, kind: MemberKind::Voter }
        };
        self.contacts.iter().map(member).collect()
    }
}

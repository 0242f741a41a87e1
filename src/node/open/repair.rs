//! A node whose log or snapshot is damaged, until that is whole again.
//!
//! **In and out:** [`Repair::ask`] names the missing entries or keys, and the nodes to ask for
//! them. [`Repair::answered`] and [`Repair::answered_keys`] take the answers. In the end there is
//! an [`Outcome`]: [`Repair::mend`] can mend the damage, or no node has what is missing.
//!
//! **Always:** the node does not vote, confirms nothing and serves no reads. So a vote or a
//! confirmation that it has forgotten does no harm. It only answers other nodes that repair their
//! logs ([`Repair::fetch`]), and only with entries that are certain in its own. If an entry cannot
//! be restored for certain, a new member takes the node's place.

use std::collections::{BTreeMap, BTreeSet};

use super::{
    Error, OpenOptions, Opening, covered, load_newest, memberships, open, snapshot_membership,
    snapshots_dir,
};
use crate::node::{Admission, Peer, status};
use crate::proto::client::{MemberInfo, MemberKind, Status};
use crate::proto::peer::{FETCH_BYTES_MAX, FetchedKeys, Want, WantKeys};
use crate::raft::{Contact, Founding, Membership, NodeId, Payload};
use crate::store::Mending;
use crate::wal::{self, Batch, Damaged};

/// A node in repair; nothing on its disk was changed.
pub struct Repair {
    options: OpenOptions,
    /// `None` if the log is sound, but the state before it is not.
    log: Option<Damaged>,
    /// That state, if only some parts of its keys are damaged.
    snapshot: Option<Mending>,
    /// Why the log cannot be repaired, if that is known already.
    lost: Option<String>,
    /// The members, from a sound log, or else the newest snapshot, or else the configuration.
    membership: Membership,
    /// The members' addresses.
    contacts: BTreeMap<NodeId, Contact>,
    /// Nodes that do not have what is wanted now.
    lacking: BTreeSet<NodeId>,
    /// Nodes that were asked for them, with or without an answer.
    tried: BTreeSet<NodeId>,
    /// The last node that was asked.
    asked: NodeId,
    /// The entries or parts that have arrived.
    fetched: u64,
}

/// What a node in repair asks another one for.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Wanted {
    /// Entries of the log.
    Entries(Want),
    /// A part of a snapshot.
    Keys(WantKeys),
}

/// The progress of a repair.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Outcome {
    /// Some entries or keys are still missing.
    Wanting,
    /// Everything is there.
    Mendable,
    /// Why it is unknown which entries are lost: a new member must take this node's place.
    Lost(String),
}

/// Decides how a damaged log can be repaired.
///
/// # Errors
/// [`Error::Damaged`] if no other node can supply the entries; errors of the disk.
pub(super) fn begin(
    mut log: Damaged,
    options: OpenOptions,
    mut notes: Vec<String>,
) -> Result<Opening, Error> {
    let found = load_newest(&options)?;
    log.forget(covered(&found));
    let membership = match &found.loaded {
        Some((_, meta)) => snapshot_membership(&options, meta)?,
        None => Membership::default(),
    };
    let is_mendable = log.is_mendable();
    if is_mendable && log.wanted().is_empty() {
        notes.extend(log.damages().iter().map(|damage| {
            format!("{damage}; nothing that counts was lost, the log is written anew")
        }));
        drop(found);
        return mend(log, options, notes);
    }
    // The only founder of a cluster may have been joined by others.
    if !options.has_others && membership.members().len() <= 1 {
        let damage = log.damages()[0].clone();
        return Err(Error::Damaged { damage, dir: options.dir });
    }
    let lost =
        (!is_mendable).then(|| format!("{}; what else was lost, nobody can say", log.damages()[0]));
    Ok(Opening::Repair(Box::new(Repair::new(options, Some(log), lost, &membership))))
}

/// Decides how a node is repaired whose log is sound, if no sound snapshot reaches the log's
/// beginning.
///
/// # Errors
/// The `gap`, if no other node can help; errors of the disk.
pub(super) fn begin_snapshot(
    options: OpenOptions,
    opened: &wal::Opened,
    gap: Error,
) -> Result<Opening, Error> {
    let (dir, log_base) = (snapshots_dir(&options.disk, &options.dir), opened.recovered.base.0);
    let logged = memberships(&options.dir, &opened.log, &opened.recovered)?.pop_last();
    // A directory that cannot be listed was refused before, unless it is missing.
    let all = dir.list().unwrap_or_default();
    for (_, path) in all.iter().filter(|(index, _)| *index >= log_base) {
        let snapshot = match Mending::open(&dir, path, options.store) {
            Err(error) if error.is_lost() => continue,
            snapshot => snapshot?,
        };
        let membership = match &logged {
            Some((at, Payload::Membership(newer))) if *at > snapshot.meta().index => newer.clone(),
            _ => snapshot_membership(&options, snapshot.meta())?,
        };
        if membership.members().len() > 1 && snapshot.wanted().is_some() {
            let repair = Repair::new(options, None, None, &membership);
            return Ok(Opening::Repair(Box::new(Repair { snapshot: Some(snapshot), ..repair })));
        }
    }
    if !options.has_others {
        return Err(gap);
    }
    let repair = Repair::new(options, None, Some(gap.to_string()), &Membership::default());
    Ok(Opening::Repair(Box::new(repair)))
}

/// Writes the log anew, and opens the node.
fn mend(log: Damaged, options: OpenOptions, notes: Vec<String>) -> Result<Opening, Error> {
    log.mend()?;
    open_with(options, notes)
}

/// Opens the node, and tells it these notes before its own.
fn open_with(options: OpenOptions, notes: Vec<String>) -> Result<Opening, Error> {
    let mut opening = open(options)?;
    if let Opening::Ready(opened) = &mut opening {
        opened.notes.splice(0..0, notes);
    }
    Ok(opening)
}

impl Repair {
    fn new(
        options: OpenOptions,
        log: Option<Damaged>,
        lost: Option<String>,
        membership: &Membership,
    ) -> Repair {
        let membership = match membership.members().is_empty() {
            // Data directories are not known here, only ids and names.
            true => Membership::founded_with(Founding::of(options.founders.clone())),
            false => membership.clone(),
        };
        let contact = |id: NodeId| {
            let configured = options.settings.configured.get(membership.name_of(id)?);
            Some((id, configured.or_else(|| membership.contacts.get(&id))?.clone()))
        };
        let contacts = membership.members().into_iter().filter_map(contact).collect();
        let asked = options.raft.id;
        Repair {
            options,
            log,
            snapshot: None,
            lost,
            membership,
            contacts,
            lacking: BTreeSet::new(),
            tried: BTreeSet::new(),
            asked,
            fetched: 0,
        }
    }

    pub fn id(&self) -> NodeId {
        self.options.raft.id
    }

    /// The other nodes that are known here.
    pub fn others(&self) -> impl Iterator<Item = (NodeId, &Contact)> {
        let own = self.id();
        self.contacts.iter().map(|(&id, contact)| (id, contact)).filter(move |&(id, _)| id != own)
    }

    /// The other nodes with their addresses to dial.
    pub fn peers(&self) -> BTreeMap<NodeId, Peer> {
        let peer = |(id, contact): (NodeId, &Contact)| {
            let data = self.membership.data.get(&id).copied();
            let (name, addresses) = (contact.name.clone(), vec![contact.peer_address.clone()]);
            (id, Peer { name, data, addresses })
        };
        self.others().map(peer).collect()
    }

    /// Which connections it accepts.
    pub fn admission(&self) -> Admission {
        Admission::of_members(self.id(), self.options.identity.data, &self.membership)
    }

    /// The damages, in words.
    pub fn damages(&self) -> Vec<String> {
        let damages = self.log.iter().flat_map(Damaged::damages);
        let parts = self.snapshot.iter().map(|snapshot| {
            let ((damaged, all), index) = (snapshot.parts(), snapshot.meta().index);
            format!("{damaged} of {all} parts of the snapshot at index {index} are damaged")
        });
        let all = self.lost.clone().into_iter().chain(parts);
        all.chain(damages.map(ToString::to_string)).collect()
    }

    /// The other nodes do not recognise this one: a new member must take its place.
    pub fn lose(&mut self, why: String) {
        self.lost.get_or_insert(why);
    }

    /// How many entries are still wanted.
    pub fn wanted_entries(&self) -> u64 {
        let gaps = self.log.iter().flat_map(Damaged::wanted);
        gaps.map(|gap| gap.last.0 - gap.first.0 + 1).sum()
    }

    /// Whether parts of a snapshot are repaired, and not the log.
    pub fn is_of_snapshot(&self) -> bool {
        self.snapshot.is_some()
    }

    /// How many parts of a snapshot are still wanted.
    pub fn wanted_parts(&self) -> usize {
        self.snapshot.as_ref().map_or(0, |snapshot| snapshot.parts().0)
    }

    /// Whether a majority does not have the missing entries, and no other node is left to ask.
    /// Nodes without an answer may be gone for ever. A majority that goes on without this node has
    /// every committed entry. For keys one answer is enough, since history ends at about the same
    /// time on all nodes.
    fn is_given_up(&self) -> bool {
        let (others, members) = (self.others().count(), self.others().count() + 1);
        let enough = if self.snapshot.is_some() { 1 } else { members / 2 + 1 };
        self.lacking.len() >= enough.min(others)
            && self.others().all(|(id, _)| self.tried.contains(&id))
    }

    /// The present progress.
    pub fn outcome(&self) -> Outcome {
        if let Some(why) = &self.lost {
            return Outcome::Lost(why.clone());
        }
        if self.wanted_parts() > 0 {
            let why = "the history of other nodes does not reach back to the damaged snapshot";
            return if self.is_given_up() {
                Outcome::Lost(why.to_owned())
            } else {
                Outcome::Wanting
            };
        }
        match self.log.as_ref().and_then(|log| log.wanted().first()) {
            None => Outcome::Mendable,
            Some(gap) if self.is_given_up() => {
                let all = format!("entries {} to {}", gap.first, gap.last);
                Outcome::Lost(match self.others().next() {
                    Some(_) => {
                        format!("other nodes do not have {all} any more, which are lost here")
                    }
                    None => format!("{all} are lost here, and no whole snapshot names the members"),
                })
            }
            Some(_) => Outcome::Wanting,
        }
    }

    /// The next node to ask, and what to ask for.
    pub fn ask(&mut self) -> Option<(NodeId, Wanted)> {
        if self.outcome() != Outcome::Wanting {
            return None;
        }
        let wanted = match &self.snapshot {
            Some(snapshot) => Wanted::Keys(snapshot.wanted()?),
            None => {
                let gap = self.log.as_ref()?.wanted().first()?;
                Wanted::Entries(Want { first: gap.first, last: gap.last, anchor: gap.anchor })
            }
        };
        if self.asked != self.id() {
            self.tried.insert(self.asked);
        }
        let others = || self.others().map(|(id, _)| id).filter(|id| !self.lacking.contains(id));
        let next = others().find(|id| *id > self.asked).or_else(|| others().next())?;
        self.asked = next;
        Some((next, wanted))
    }

    /// Takes a node's answer: entries, or that it does not have them.
    pub fn answered(&mut self, from: NodeId, want: Want, answer: Option<Batch>) {
        let Some(log) = &mut self.log else { return };
        if log.wanted().first().is_none_or(|gap| gap.first != want.first) {
            // Another node answered meanwhile.
            return;
        }
        let count = answer.as_ref().map_or(0, |batch| batch.len() as u64);
        if answer.is_some_and(|batch| log.supply(batch).is_ok()) {
            self.fetched += count;
            self.lacking.clear();
            self.tried.clear();
        } else {
            self.lacking.insert(from);
            self.tried.insert(from);
        }
    }

    /// Takes the next message of the last asked node's answer about keys. False if the rest of that
    /// answer is of no use.
    pub fn answered_keys(&mut self, from: NodeId, fetched: &FetchedKeys<'_>) -> bool {
        let Some(snapshot) = &mut self.snapshot else { return false };
        let is_taken = snapshot.supply(fetched).is_ok();
        if !is_taken {
            // A silent node may have been behind, so the others are asked once more.
            if self.lacking.is_empty() {
                self.tried.clear();
            }
            self.lacking.insert(from);
            self.tried.insert(from);
        } else if *fetched == FetchedKeys::End {
            self.fetched += 1;
            self.lacking.clear();
            self.tried.clear();
        }
        is_taken
    }

    /// The entries that are certain in this node's log and missing in another one.
    pub fn fetch(&self, want: &Want) -> Option<Batch> {
        self.log.as_ref()?.read(want.anchor, (want.first, want.last), FETCH_BYTES_MAX)
    }

    /// Writes the log or the snapshot anew, and opens the node; to be called when the outcome is
    /// [`Outcome::Mendable`].
    ///
    /// # Errors
    /// [`crate::wal::Error::NoSpace`] and other errors of the disk. The damaged files are
    /// then unchanged.
    ///
    /// # Panics
    /// If entries are still missing.
    pub fn mend(self) -> Result<Opening, Error> {
        if let Some(snapshot) = self.snapshot {
            let (index, all) = (snapshot.meta().index, snapshot.parts().1);
            snapshot.write(&snapshots_dir(&self.options.disk, &self.options.dir))?;
            let note = format!(
                "the snapshot at index {index} was mended: {} of its {all} parts came from other \
                 nodes",
                self.fetched
            );
            return open_with(self.options, vec![note]);
        }
        let log = self.log.expect("what is mendable has a log");
        let mut notes: Vec<String> = log.damages().iter().map(ToString::to_string).collect();
        notes.push(format!(
            "the log was mended: {} entries came from other nodes; the damaged files are kept \
             beside it as *.damaged",
            self.fetched
        ));
        mend(log, self.options, notes)
    }

    /// The status of this node, for clients.
    pub fn status(&self) -> Status {
        status::blank(&self.options.settings, self.id())
    }

    /// The members, so that clients can ask another node.
    pub fn member_infos(&self) -> Vec<MemberInfo> {
        let member = |(id, contact): (&NodeId, &Contact)| {
            let Contact { name, peer_address, client_address } = contact.clone();
            MemberInfo { id: id.0, name, client_address, peer_address, kind: MemberKind::Voter }
        };
        self.contacts.iter().map(member).collect()
    }
}

//! Cluster membership: joint consensus (thesis 4.3) with learners (thesis 4.2.1). The `change`
//! module decides when a change may start.
//!
//! The latest membership in the log is in effect, committed or not. If its entry is truncated, the
//! previous membership applies again. A change takes one entry, or two: the first requires a quorum
//! of both the old and the new voters, and the second drops the old voters. Member IDs are assigned
//! in order and never reused.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use serde::{Deserialize, Serialize};

use super::{ChangeRefused, DataId, FENCED_MAX, INDEX_MAX, Index, MEMBERS_MAX, NodeId};

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Membership {
    pub voters: BTreeSet<NodeId>,
    /// The previous voters during a joint change, whose quorum is also required; otherwise empty.
    pub outgoing: BTreeSet<NodeId>,
    /// Members that receive the log but do not vote.
    pub learners: BTreeMap<NodeId, Learner>,
    /// The highest member ID that was assigned or skipped.
    pub last_id: u64,
    /// The members' addresses. Those of the initial members exist only in the configuration until a
    /// leader records them here.
    pub contacts: BTreeMap<NodeId, Contact>,
    /// The ID of each member's data directory. A leader records that of an initial member when it
    /// first hears from it. A learner added by an operator has none until it joins.
    pub data: BTreeMap<NodeId, DataId>,
    /// The configuration with which the cluster was bootstrapped.
    pub bootstrap: Bootstrap,
    /// Names of removed members, which cannot rejoin until an operator adds them again.
    pub fenced: BTreeSet<String>,
}

/// The initial configuration of a cluster. Nodes that were bootstrapped differently belong to
/// different clusters, even if they share a CA.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Bootstrap {
    /// The names of the initial members. Only a takeover from etcd has initial learners.
    pub members: BTreeMap<NodeId, String>,
    /// Identifies the restore or forced recovery that created the cluster. All zeros for a cluster
    /// that started empty.
    pub origin: [u8; 16],
}

impl Bootstrap {
    /// The configuration of a cluster that starts empty with these members.
    pub fn of(members: impl IntoIterator<Item = (NodeId, String)>) -> Bootstrap {
        Bootstrap { members: members.into_iter().collect(), origin: [0; 16] }
    }

    /// Whether the cluster started with the data of another one.
    pub fn has_origin(&self) -> bool {
        self.origin != [0; 16]
    }
}

impl fmt::Display for Bootstrap {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (position, (id, name)) in self.members.iter().enumerate() {
            let comma = if position == 0 { "" } else { ", " };
            write!(f, "{comma}{name} (id {})", id.0)?;
        }
        if self.has_origin() {
            write!(f, ", from the snapshot ")?;
            self.origin.iter().take(8).try_for_each(|byte| write!(f, "{byte:02x}"))?;
        }
        Ok(())
    }
}

/// How a learner is promoted.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Learner {
    /// The voter that this learner replaces when it is promoted.
    pub replaces: Option<NodeId>,
    /// Whether the learner is promoted only on request.
    pub manual: bool,
}

/// A member's name and addresses. Raft replicates them with the membership, for the transport.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Contact {
    /// The member's name, as in its certificate.
    pub name: String,
    /// `host:port` for other nodes, or a list of URLs; see [`MemberKey::PeerUrls`].
    pub peer_address: String,
    /// `host:port` for clients.
    pub client_address: String,
}

/// What identifies a joining node. All members of a cluster use the same key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MemberKey {
    /// The name in its certificate. The names of removed members are fenced.
    Name,
    /// Its comma-separated peer URLs, which an administrator must have reserved, as in etcd.
    PeerUrls,
}

/// A membership change. A `manual` learner is promoted only on request. A repeated change with the
/// same data directory ID is from the same node, and changes nothing.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Change {
    /// Adds a node that joins under its name as a learner, whether or not the name is reserved.
    Add {
        contact: Contact,
        data: DataId,
        manual: bool,
    },
    /// Adds a learner for a node that has not started yet.
    Reserve {
        contact: Contact,
        manual: bool,
    },
    /// Binds the learner that is reserved for these peer URLs to a name and a data directory.
    Bind {
        contact: Contact,
        data: DataId,
    },
    /// Adds a learner that replaces the member of the same name, which has lost its data. `data` is
    /// `None` if the new node has not started yet.
    Replace {
        contact: Contact,
        data: Option<DataId>,
        manual: bool,
    },
    Promote(NodeId),
    /// Permanently removes a voter or learner.
    Remove(NodeId),
    /// Replaces the comma-separated peer URLs of a member that has such URLs.
    SetUrls {
        id: NodeId,
        urls: String,
    },
}

/// A membership with the index of the log entry that contains it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct MembershipAt {
    pub index: Index,
    pub membership: Membership,
}

impl Membership {
    /// A membership of these voters, each bound to a data directory ID equal to its node ID.
    pub fn of(voters: impl IntoIterator<Item = NodeId>) -> Membership {
        let voters: BTreeSet<NodeId> = voters.into_iter().collect();
        let last_id = voters.last().map_or(0, |id| id.0);
        let data = voters.iter().map(|&id| (id, DataId(id.0))).collect();
        Membership { voters, last_id, data, ..Membership::default() }
    }

    /// The first membership of a new cluster. No voter is bound to a data directory yet.
    pub fn initial(bootstrap: Bootstrap) -> Membership {
        let voters = bootstrap.members.keys().copied();
        Membership { data: BTreeMap::new(), bootstrap: bootstrap.clone(), ..Membership::of(voters) }
    }

    /// The first membership of a cluster that continues the data of another one, which is known to
    /// have assigned the IDs up to `last_id`. Further IDs are skipped, because a backup or a
    /// lagging survivor does not know the members that were added last.
    pub fn succeeding(bootstrap: Bootstrap, last_id: u64) -> Membership {
        let initial = Membership::initial(bootstrap);
        let skipped = initial.last_id.max(last_id) + MEMBERS_MAX as u64;
        Membership { last_id: skipped.next_multiple_of(100), ..initial }
    }

    /// Whether the cluster is still bootstrapping: no voter is bound to a data directory.
    pub fn is_bootstrapping(&self) -> bool {
        !self.voters.is_empty() && self.data.is_empty()
    }

    /// Whether the cluster is still bootstrapping, and without the data of another one.
    pub fn starts_empty(&self) -> bool {
        self.is_bootstrapping() && !self.bootstrap.has_origin()
    }

    /// For a cluster that takes over from etcd: whether only the source is bound, and needs other
    /// voters. A leader binds them as soon as it has committed an entry.
    pub fn is_unconfirmed_takeover(&self) -> bool {
        self.data.len() == 1 && self.voters.len() > 1
    }

    /// Whether this is an initial member that no leader has bound to a data directory yet.
    pub fn is_unstarted(&self, id: NodeId) -> bool {
        !self.data.contains_key(&id)
            && (self.is_voter(id) || self.is_member(id) && self.bootstrap.members.contains_key(&id))
    }

    /// A copy of this membership that records `data` as the members' data directory IDs.
    pub(super) fn with_bindings(&self, data: BTreeMap<NodeId, DataId>) -> Membership {
        Membership { data, ..self.clone() }
    }

    /// The name of a member, if the log records it.
    pub fn name_of(&self, id: NodeId) -> Option<&str> {
        let contact = self.contacts.get(&id).map(|contact| &contact.name);
        contact.or_else(|| self.bootstrap.members.get(&id)).map(String::as_str)
    }

    /// Whether a node is a voter, including the outgoing voters of a joint change.
    pub fn is_voter(&self, id: NodeId) -> bool {
        self.voters.contains(&id) || self.outgoing.contains(&id)
    }

    pub fn is_member(&self, id: NodeId) -> bool {
        self.is_voter(id) || self.learners.contains_key(&id)
    }

    /// Whether a node is a former member.
    pub fn is_removed(&self, id: NodeId) -> bool {
        id.0 <= self.last_id && !self.is_member(id)
    }

    /// Whether the existence of the member `other` proves that this membership, the latest in the
    /// log of `own`, was restored from an old copy: no member can be added without the only voter.
    pub fn is_outgrown(&self, own: NodeId, other: NodeId) -> bool {
        self.voters.iter().eq([&own]) && !self.is_joint() && other.0 > self.last_id
    }

    /// All voters and learners.
    pub fn members(&self) -> BTreeSet<NodeId> {
        let learners = self.learners.keys().copied();
        self.voters.iter().chain(&self.outgoing).copied().chain(learners).collect()
    }

    /// Whether this is the joint configuration of an unfinished change.
    pub fn is_joint(&self) -> bool {
        !self.outgoing.is_empty()
    }

    /// Encodes the membership as the body of a log entry.
    pub fn encode(&self) -> Vec<u8> {
        postcard::to_vec(self).expect("postcard encodes every value of these types")
    }

    /// Validates a membership from untrusted input.
    pub fn is_sane(&self) -> bool {
        let members = self.members();
        members.len() <= MEMBERS_MAX
            && self.contacts.keys().chain(self.data.keys()).all(|id| members.contains(id))
            && self.fenced.len() <= FENCED_MAX
            && self.bootstrap.members.len() <= MEMBERS_MAX
            && members.last().is_none_or(|id| id.0 <= self.last_id)
            && self.last_id < INDEX_MAX
            && self.learners.keys().all(|&id| !self.is_voter(id))
    }

    /// The second entry of a joint change, without the outgoing voters.
    pub(super) fn leave_joint(&self, key: MemberKey) -> Membership {
        let mut next = Membership { outgoing: BTreeSet::new(), ..self.clone() };
        next.prune_removed(key);
        next
    }

    /// Drops the addresses and data directory ID of every former member, and bars its name from
    /// rejoining unless a current member uses that name.
    fn prune_removed(&mut self, key: MemberKey) {
        let members = self.members();
        let known = self.contacts.keys().chain(self.data.keys()).copied().collect::<BTreeSet<_>>();
        let gone = known.difference(&members).filter_map(|&id| self.name_of(id));
        let gone: Vec<String> = gone.map(str::to_owned).collect();
        self.contacts.retain(|id, _| members.contains(id));
        self.data.retain(|id, _| members.contains(id));
        let is_free = |name: &String| members.iter().all(|&id| self.name_of(id) != Some(name));
        let fenced: Vec<String> = gone.into_iter().filter(is_free).collect();
        if key == MemberKey::Name {
            self.fenced.extend(fenced);
        }
    }

    /// The affected member, and the membership after the first entry of a change.
    pub(super) fn after(
        &self,
        change: &Change,
        key: MemberKey,
    ) -> Result<(NodeId, Membership), ChangeRefused> {
        match *change {
            Change::Add { ref contact, data, manual } => {
                self.with_learner(contact, Some(data), manual, Namesake::Reject, key)
            }
            Change::Reserve { ref contact, manual } => match key {
                MemberKey::Name => self.with_learner(contact, None, manual, Namesake::Reject, key),
                MemberKey::PeerUrls => self.with_reservation(contact, manual),
            },
            Change::Bind { ref contact, data } => self.with_binding(contact, data),
            Change::Replace { ref contact, data, manual } => match (key, data) {
                (MemberKey::PeerUrls, Some(data)) => self.with_replacement(contact, data),
                _ => self.with_learner(contact, data, manual, Namesake::Replace, key),
            },
            Change::SetUrls { id, ref urls } => match key {
                MemberKey::Name => Err(ChangeRefused::NoUrls(id)),
                MemberKey::PeerUrls => self.with_urls(id, urls),
            },
            Change::Promote(id) => self.with_promotion(id),
            Change::Remove(id) => self.with_removal(id, key),
        }
    }

    /// Enters the joint configuration in which a learner is a voter, instead of any voter that it
    /// replaces.
    fn with_promotion(&self, id: NodeId) -> Result<(NodeId, Membership), ChangeRefused> {
        if self.voters.contains(&id) {
            return Err(ChangeRefused::IsVoter(id));
        }

        let mut next = self.clone();
        let learner = next.learners.remove(&id).ok_or(ChangeRefused::Unknown(id))?;
        next.outgoing = self.voters.clone();
        next.voters.insert(id);
        if let Some(old) = learner.replaces {
            next.voters.remove(&old);
        }
        Ok((id, next))
    }

    /// Removes a learner immediately, or enters the joint configuration that removes a voter.
    fn with_removal(
        &self,
        id: NodeId,
        key: MemberKey,
    ) -> Result<(NodeId, Membership), ChangeRefused> {
        let mut next = self.clone();
        if self.fenced.len() >= FENCED_MAX {
            return Err(ChangeRefused::FenceFull);
        }

        if next.learners.remove(&id).is_some() {
            next.prune_removed(key);
            return Ok((id, next));
        }

        if !next.voters.remove(&id) {
            return Err(ChangeRefused::Unknown(id));
        }
        if next.voters.is_empty() {
            return Err(ChangeRefused::LastVoter(id));
        }
        next.outgoing = self.voters.clone();
        Ok((id, next))
    }

    pub(super) fn with_learner(
        &self,
        contact: &Contact,
        data: Option<DataId>,
        manual: bool,
        namesake: Namesake,
        key: MemberKey,
    ) -> Result<(NodeId, Membership), ChangeRefused> {
        let mut next = self.clone();
        let mut learner = Learner { replaces: None, manual };

        // A fenced name may be added again, but its node cannot join on its own.
        if data.is_some() && self.fenced.contains(&contact.name) {
            return Err(ChangeRefused::Fenced { name: contact.name.clone() });
        }
        next.fenced.remove(&contact.name);

        for (&id, known) in &self.contacts {
            let bound = self.data.get(&id);
            if known.name != contact.name {
                check_addresses(id, known, contact)?;
            } else if bound.is_none_or(|&bound| Some(bound) == data) {
                // An operator already added the node, or this request is a retry.
                next.contacts.insert(id, contact.clone());
                if let Some(data) = data {
                    next.data.insert(id, data);
                }
                return Ok((id, next));
            } else if namesake == Namesake::Reject {
                return Err(ChangeRefused::NameTaken { name: known.name.clone(), id });
            } else if next.learners.remove(&id).is_none() {
                learner.replaces = Some(id);
            }
        }

        if next.members().len() >= MEMBERS_MAX {
            return Err(ChangeRefused::Full);
        }

        let id = NodeId(self.last_id + 1);
        next.last_id = id.0;
        next.learners.insert(id, learner);
        next.contacts.insert(id, contact.clone());
        if let Some(data) = data {
            next.data.insert(id, data);
        }
        next.prune_removed(key);
        Ok((id, next))
    }

    /// The members with this name that are bound to a different data directory.
    pub(super) fn members_named(&self, name: &str, data: Option<DataId>) -> Vec<NodeId> {
        let named = self.contacts.iter().filter(|(_, contact)| contact.name == name);
        let bound = |id: &NodeId| self.data.get(id).is_some_and(|&bound| Some(bound) != data);
        named.map(|(&id, _)| id).filter(bound).collect()
    }
}

/// What adding a learner does if its name belongs to a member with another data directory.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Namesake {
    Reject,
    Replace,
}

/// Rejects an address that another member already uses.
fn check_addresses(id: NodeId, known: &Contact, new: &Contact) -> Result<(), ChangeRefused> {
    let taken = [&known.peer_address, &known.client_address];
    let mut wanted = [&new.peer_address, &new.client_address].into_iter();
    match wanted.find(|new| !new.is_empty() && taken.contains(new)) {
        Some(address) => Err(ChangeRefused::AddressTaken { address: address.clone(), id }),
        None => Ok(()),
    }
}

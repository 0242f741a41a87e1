//! The members that a backup records, and how they differ from a node's configured members.
//!
//! A member list in a file only bootstraps a cluster, so it is outdated after any membership
//! change. It may also differ on purpose, which is why the backup's members never replace it
//! without a request.

use super::Backup;
use crate::proto::address::url_address;
use crate::proto::mode::Mode;
use crate::raft::{Contact, NodeId};
use crate::server::{self, Member, Settings};
use crate::startup::error::{Error, Result};
use crate::text::sanitize_fragment;

/// The members of a backup's cluster. An etcd snapshot has none.
pub struct BackupMembers {
    /// An address that the backup lacks is the configured one, or else empty.
    pub voters: Vec<Member>,
    /// The names of the learners, except those that are replacing a voter.
    pub learners: Vec<String>,
}

impl Backup {
    /// The backup's members, with the kind of addresses that a node with these settings uses.
    pub fn members(&self, settings: &Settings) -> BackupMembers {
        let membership = &self.about.membership;
        let has_urls = settings.mode() == Mode::EtcdFlags;
        let is_usable = |it: &&Contact| url_address(&it.peer_address).is_some() == has_urls;
        let voter = |id: &NodeId| {
            let name = membership.name_of(*id)?;
            // A learner that is replacing the voter has a higher ID, and the current addresses.
            let logged = membership.contacts.values().filter(is_usable).rfind(|it| it.name == name);
            let (peer, client) = match (logged, named(&settings.members, name)) {
                (Some(it), _) => (&*it.peer_address, &*it.client_address),
                (None, Some(it)) => (&*it.peer_address, &*it.client_address),
                (None, None) => ("", ""),
            };
            let [name, peer_address, client_address] = [name, peer, client].map(sanitize_fragment);
            Some(Member { id: id.0, name, peer_address, client_address })
        };
        let voters: Vec<Member> = membership.voters.iter().filter_map(voter).collect();
        let learners = membership.learners.keys().filter_map(|id| membership.name_of(*id));
        let learners = learners.filter(|name| !name.is_empty() && named(&voters, name).is_none());
        BackupMembers { learners: learners.map(sanitize_fragment).collect(), voters }
    }
}

impl BackupMembers {
    /// The voter with this name.
    pub fn voter(&self, name: &str) -> Option<&Member> {
        named(&self.voters, name)
    }

    /// The names of the voters, for a message.
    pub fn voter_names(&self) -> String {
        self.voters.iter().map(|it| &*it.name).collect::<Vec<_>>().join(", ")
    }

    /// The names of the voters and learners that are not among `members`.
    pub fn omitted_from(&self, members: &[Member]) -> Vec<&str> {
        let names = self.voters.iter().map(|it| &it.name).chain(&self.learners);
        names.filter(|name| named(members, name).is_none()).map(String::as_str).collect()
    }

    /// Describes each difference between the configured members and the backup's voters.
    pub fn differences(&self, settings: &Settings) -> Vec<String> {
        let mut found = Vec::new();
        if self.voters.is_empty() {
            return found;
        }
        for listed in &settings.members {
            let name = &listed.name;
            match self.voter(name) {
                Some(saved) => found.extend(changed_fields(listed, saved, settings.mode())),
                None if self.learners.contains(name) => {
                    found
                        .push(format!("{name} is listed as a voter, but the backup has a learner"));
                }
                None => found.push(format!("{name} is listed, but is not a member in the backup")),
            }
        }
        for Member { name, .. } in &self.voters {
            if named(&settings.members, name).is_none() {
                found.push(format!("{name} is a voter in the backup, but is not listed"));
            }
        }
        found
    }

    /// The initial members for `--members-from-backup`.
    pub(super) fn initial_members(&self, settings: &Settings) -> Result<Vec<Member>> {
        if self.voter(&settings.name).is_none() {
            return Err(Error::Refused(self.advice(&settings.name)));
        }
        if self.voters.len() == 1 {
            // No other node has to agree on the ID.
            return Ok(vec![server::own_member(settings)?.clone()]);
        }
        Ok(self.voters.clone())
    }

    /// How the node `name` becomes part of one restored cluster. The advice is safe to follow on
    /// every node that prints it.
    pub(super) fn advice(&self, name: &str) -> String {
        let voters = self.voter_names();
        if self.voters.is_empty() {
            "the backup records no members, so list all members in [[members]] on every node, and \
             restore each node without --members-from-backup. Restore a single node into a new \
             directory, with --new and --restore"
                .to_owned()
        } else if self.voter(name).is_some() {
            format!("restore each of {voters} with --members-from-backup")
        } else {
            format!(
                "{name} is not a voter in the backup, so restore only {voters}, and then add \
                 {name} (see `quicraft manual restore.md#add-the-remaining-nodes`)"
            )
        }
    }
}

fn named<'a>(members: &'a [Member], name: &str) -> Option<&'a Member> {
    members.iter().find(|member| member.name == name)
}

fn changed_fields(listed: &Member, saved: &Member, mode: Mode) -> Vec<String> {
    let mut found = Vec::new();
    let mut compare = |field: &str, here: &str, there: &str| {
        if here != there {
            found.push(format!("{} has {field} {there} in the backup, not {here}", listed.name));
        }
    };
    compare("peer address", &listed.peer_address, &saved.peer_address);
    // `--initial-cluster` has neither of these fields.
    if mode == Mode::Native {
        compare("client address", &listed.client_address, &saved.client_address);
        compare("ID", &listed.id.to_string(), &saved.id.to_string());
    }
    found
}

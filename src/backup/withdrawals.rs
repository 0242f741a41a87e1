//! Finds the access that was withdrawn after a recovery point, so that a restore never widens it.
//!
//! A restore adopts the withdrawals of its own cluster and of the declared successors. It is
//! refused if an undeclared descendant allows less, because only the operator knows whether that
//! cluster was in production. `internals/access.md` lists the exceptions.
//!
//! A client's revocation belongs to the CA, so it is adopted from every cluster with that CA that
//! is not a declared rehearsal, whatever its descent.

use std::collections::BTreeSet;
use std::ops::RangeInclusive;
use std::sync::Arc;

use super::catalog::{History, Listing};
use super::coverage::reach;
use super::descent::Descent;
use super::error::{Descendant, Error};
use super::former_nodes::FormerNodes;
use super::metadata_replay::{END, MetadataReplay};
use super::names::Timeline;
use super::recovery::Recovered;
use super::replay::RecoveryTarget;
use super::target::Target;
use crate::raft::{Index, Membership};
use crate::store::{ClusterMetadata, Withdrawal};

/// The operator's decisions about what a target cannot show.
#[derive(Clone, Debug, Default)]
pub struct CarryOptions {
    /// Whether to proceed if log entries that may contain withdrawals are lost.
    pub allows_missing: bool,
    /// The timelines of the clusters that replaced the restored one.
    pub successors: Vec<String>,
    /// The timelines to ignore.
    pub rehearsals: Vec<String>,
    /// The names of the new cluster's members, unless they are the voters of the recovery point.
    pub members: Option<Vec<String>>,
    /// Whether the new cluster gets a new CA, so that it trusts no dropped one.
    pub creates_ca: bool,
    /// The cluster name in the new cluster's CA, which may differ from the backup's.
    pub ca_cluster: Option<String>,
}

impl CarryOptions {
    /// Whether `other` has the CA of the restored timeline `own`, or the CA of the new cluster.
    fn shares_ca(&self, other: &History, own: &History) -> bool {
        other.shares_name(own) || self.ca_cluster.as_ref() == Some(&other.timeline.cluster)
    }

    /// The command-line flags of these decisions, each after a space, for the record of a restore.
    pub fn flags(&self) -> String {
        let CarryOptions {
            allows_missing,
            successors,
            rehearsals,
            members: _,
            creates_ca: _,
            ca_cluster: _,
        } = self;
        let mut flags = BTreeSet::new();
        flags.extend(allows_missing.then(|| " --allow-missing-withdrawals".to_owned()));
        flags.extend(successors.iter().map(|name| format!(" --successor {name}")));
        flags.extend(rehearsals.iter().map(|name| format!(" --rehearsal {name}")));
        flags.into_iter().collect()
    }
}

/// The metadata of a recovery point, to which later withdrawals are being applied.
#[derive(Default)]
struct Carry {
    metadata: ClusterMetadata,
    /// The metadata before any other cluster was adopted.
    of_own_cluster: ClusterMetadata,
    former_nodes: FormerNodes,
    /// Descriptions of the log entries that may contain withdrawals, but cannot be read.
    missing: Vec<String>,
    warnings: Vec<String>,
}

impl Target {
    /// Withdraws from a recovered state all access that its cluster or a successor has withdrawn
    /// since. Returns what was withdrawn.
    ///
    /// # Errors
    /// If the target cannot be read, or leaves a doubt that `options` does not resolve.
    pub fn carry_withdrawals(
        &self,
        recovered: &mut Recovered,
        options: &CarryOptions,
    ) -> Result<Vec<Withdrawal>, Error> {
        let Recovered { store, meta, backup, warnings, time_ms, .. } = recovered;
        let index = store.applied_index();
        let start = MetadataReplay::new(store.metadata(), store.level(), index, *time_ms);
        let membership = meta.decoded_membership().unwrap_or_default();
        let own = self.history(backup.timeline.clone())?;
        let mut carry = self.carry(&own, &self.histories()?, &start, membership, options)?;
        if !carry.missing.is_empty() && !options.allows_missing {
            return Err(Error::MissingWithdrawals(carry.missing.join("; ")));
        }

        warnings.extend(carry.missing.iter().map(|cause| format!("{cause}: {REPEAT}")));
        warnings.append(&mut carry.warnings);
        let withdrawals = carry.metadata.withdrawals_since(store.metadata());
        store.replace_metadata(carry.metadata);
        Ok(withdrawals)
    }

    /// Predicts whether other clusters prevent a restore of the latest state, without loading keys.
    ///
    /// # Errors
    /// As [`Target::carry_withdrawals`], except for [`Error::MissingWithdrawals`].
    pub fn check_descendants(&self, options: &CarryOptions) -> Result<(), Error> {
        let all = self.histories()?;
        let (own, _) = self.select_history(&all, RecoveryTarget::Latest)?;
        if all.len() > 1
            && let Some(latest) = self.metadata_before(own, None, END)?
        {
            self.carry(own, &all, &latest, latest.members.membership.clone(), options)?;
        }
        Ok(())
    }

    /// Applies the rule to the state `start` of the timeline `own`, which had this membership.
    fn carry(
        &self,
        own: &History,
        all: &[History],
        start: &MetadataReplay,
        membership: Membership,
        options: &CarryOptions,
    ) -> Result<Carry, Error> {
        self.check_names(&own.timeline, options)?;
        let latest = self.metadata_before(own, Some(start), END)?;
        let mut latest = latest.expect("the replay can start at the recovered state");
        let salvages = self.salvages(own, Some(start), &mut latest)?;
        salvages.iter().for_each(|salvage| salvage.repeat_withdrawals(&mut latest.metadata));
        let members = options.members.clone();
        let former_nodes = FormerNodes::new(membership, &latest.members.membership, members);
        let mut carry =
            Carry { metadata: start.metadata.clone(), former_nodes, ..Carry::default() };
        carry.adopt(&own.timeline, &latest);
        // The certificates that were issued later are still accepted.
        carry.metadata.certificates.clone_from(&latest.metadata.certificates);
        carry.metadata.read_only.clone_from(&latest.metadata.read_only);
        carry.of_own_cluster = carry.metadata.clone();

        let is_named = |it: &History, names: &[String]| names.contains(&it.timeline.to_string());
        let mut others = Vec::from_iter(all.iter().filter(|it| it.timeline != own.timeline));
        others.retain(|it| !is_named(it, &options.rehearsals));
        // A restore starts above the revisions in its target, so the last successor comes last.
        others.sort_by_key(|it| it.backups.first().map(|name| name.revision));
        let declared = others.iter().filter(|it| is_named(it, &options.successors));
        let successors: Vec<u64> = declared.map(|it| it.timeline.id).collect();

        let mut undeclared = Vec::new();
        let mut unrelated = Vec::new();
        for other in others {
            let (name, is_declared) = (&other.timeline, is_named(other, &options.successors));
            let reject = |reason| Err(Error::UnrelatedTimeline(name.to_string(), reason));
            match other.descent(own, &successors, all) {
                Descent::Ancestor if is_declared => return reject(ANCESTOR),
                _ if is_declared => {}
                Descent::Descendant => {}
                Descent::Separate => {
                    carry.warnings.push(format!(
                        "ignoring the users and permissions of {name}, which is not known to \
                         descend from this cluster. If it has replaced this cluster, restore with \
                         --successor {name}"
                    ));
                    unrelated.push(other);
                    continue;
                }
                Descent::Ancestor | Descent::None => {
                    unrelated.push(other);
                    continue;
                }
            }
            match self.last_state(other)? {
                // Only a salvage lowers the auth revision, so this is another empty cluster.
                Some(MetadataReplay { metadata, .. })
                    if other.started_empty()
                        && metadata.last_restore.is_none()
                        && metadata.revision < latest.metadata.revision
                        && (!is_declared || metadata.only_deletes_users_of(&carry.metadata)) =>
                {
                    if is_declared {
                        return reject(EMPTY);
                    }
                    unrelated.push(other);
                }
                Some(mut last) if is_declared || other.is_schedule_of(own) => {
                    salvages.iter().for_each(|it| it.repeat_withdrawals(&mut last.metadata));
                    carry.adopt(name, &last);
                }
                None if is_declared => carry.missing.push(format!("{name} {UNREADABLE}")),
                last => undeclared.push((other, last)),
            }
        }

        let mut carry = self.check_undeclared(own, undeclared, options, carry)?;
        unrelated.retain(|other| !options.creates_ca && options.shares_ca(other, own));
        for other in unrelated {
            self.adopt_from_unrelated(other, own.descends_from(other, all), &mut carry);
        }
        Ok(carry)
    }

    /// Adopts the client revocations of a cluster that has the same CA, but is not a descendant.
    fn adopt_from_unrelated(&self, other: &History, is_ancestor: bool, carry: &mut Carry) {
        let name = &other.timeline;
        let gap = match self.last_state(other) {
            Ok(Some(last)) => {
                carry.adopt_client_revocations(name, &last);
                last.gap
            }
            Ok(None) => Some(UNREADABLE.to_owned()),
            Err(error) => Some(format!("cannot be read ({error})")),
        };
        let Some(gap) = gap else { return };
        if is_ancestor {
            // The restore from that cluster has already required a decision about its archive.
            carry.warnings.push(format!("{name} {gap}: {REPEAT}"));
        } else {
            carry.missing.push(format!("{name}, which has the same CA, {gap}"));
        }
    }

    fn check_names(&self, own: &Timeline, options: &CarryOptions) -> Result<(), Error> {
        let all = self.all_timelines()?;
        for name in options.rehearsals.iter().chain(&options.successors) {
            let is_both = options.rehearsals.contains(name) && options.successors.contains(name);
            if is_both || !all.iter().any(|it| it != own && it.to_string() == *name) {
                let reason = if is_both { BOTH } else { UNKNOWN };
                return Err(Error::UnrelatedTimeline(name.clone(), reason));
            }
        }
        Ok(())
    }

    /// The final metadata of another cluster; `None` if it has no readable backup.
    fn last_state(&self, history: &History) -> Result<Option<MetadataReplay>, Error> {
        let Some(mut last) = self.metadata_before(history, None, END)? else { return Ok(None) };
        for salvage in self.salvages(history, None, &mut last)? {
            salvage.repeat_withdrawals(&mut last.metadata);
        }
        Ok(Some(last))
    }

    /// Fails with all undeclared descendants that may have withdrawn access. Each comes with its
    /// last state, if that is readable.
    fn check_undeclared(
        &self,
        own: &History,
        mut undeclared: Vec<(&History, Option<MetadataReplay>)>,
        options: &CarryOptions,
        mut carry: Carry,
    ) -> Result<Carry, Error> {
        // An adopted revocation must not hide one under another CA.
        undeclared.sort_by_key(|(other, _)| options.shares_ca(other, own));
        let declared = carry.metadata.clone();
        let mut descendants = Vec::new();
        for (other, last) in undeclared {
            let (mut withdrawals, mut gap) = (Vec::new(), Some(UNREADABLE.to_owned()));
            let mut adopted = Vec::new();
            if let Some(last) = last {
                // A revocation has only a name and a time, so it is specific to one CA.
                if options.shares_ca(other, own) {
                    carry.adopt_revocations(&other.timeline, &last);
                    adopted = declared.withdrawals_in(&last.metadata);
                    adopted.retain(|it| matches!(it, Withdrawal::Certificates(_)));
                }
                // A successor's new password must not make another descendant look narrower.
                if !carry.of_own_cluster.withdrawals_in(&last.metadata).is_empty() {
                    withdrawals = carry.metadata.withdrawals_in(&last.metadata);
                }
                withdrawals.retain(|it| !(options.creates_ca && it.is_of_ca()));
                // A cluster that has only inherited its users merely lacks the later grants.
                if withdrawals.iter().any(Withdrawal::is_of_user) && self.has_had(own, &last)? {
                    withdrawals.retain(|it| !it.is_of_user());
                }
                carry.note_migration(&other.timeline, &last);
                gap = last.gap;
            }

            let name = other.timeline.to_string();
            if withdrawals.is_empty() && (gap.is_none() || options.allows_missing) {
                carry.missing.extend(gap.map(|gap| format!("{name} {gap}")));
            } else {
                // `--rehearsal` also ignores the revocations, so the refusal must list them.
                let withdrawals = [adopted, withdrawals].concat();
                descendants.push(Descendant { name, withdrawals, gap });
            }
        }
        if descendants.is_empty() {
            return Ok(carry);
        }
        let missing = if options.allows_missing { Vec::new() } else { carry.missing };
        Err(Error::Undeclared { descendants, missing })
    }
}

impl Carry {
    /// Adopts all withdrawals in the last state of a timeline.
    fn adopt(&mut self, timeline: &Timeline, last: &MetadataReplay) {
        let metadata = &mut self.metadata;
        metadata.carry_revocations(&last.metadata);
        metadata.carry_permissions(&last.metadata);
        let nodes = self.former_nodes.missing_revocations(metadata, last);
        Arc::make_mut(&mut metadata.enrollment.revocations).extend(nodes);
        // The restore warns about a CA that has issued certificates since, but is not in its files.
        let trusted = last.metadata.authorities.trusted.iter().cloned();
        Arc::make_mut(&mut metadata.authorities).trusted.extend(trusted);

        self.missing.extend(last.gap.iter().map(|gap| format!("{timeline} {gap}")));
        self.note_migration(timeline, last);
    }

    fn adopt_client_revocations(&mut self, timeline: &Timeline, last: &MetadataReplay) {
        let before = Arc::clone(&self.metadata.enrollment.revocations);
        self.metadata.carry_revocations(&last.metadata);
        self.of_own_cluster.carry_revocations(&last.metadata);
        if self.metadata.enrollment.revocations != before {
            self.warnings.push(format!(
                "the client revocations of {timeline} apply. If that cluster was a test, restore \
                 with --rehearsal {timeline}"
            ));
        }
    }

    /// Adopts the revocations of an undeclared descendant, except those of the new members, which
    /// every rehearsal on other machines revokes.
    fn adopt_revocations(&mut self, timeline: &Timeline, last: &MetadataReplay) {
        self.adopt_client_revocations(timeline, last);
        if self.former_nodes.members.is_empty() {
            return;
        }

        let mut members = Vec::new();
        for (owner, revocation) in self.former_nodes.missing_revocations(&self.metadata, last) {
            if self.former_nodes.members.contains(&owner.name) {
                members.push(owner.name);
            } else {
                Arc::make_mut(&mut self.metadata.enrollment.revocations).insert(owner, revocation);
            }
        }
        if !members.is_empty() {
            self.warnings.push(format!(
                "{timeline} has revoked earlier certificates of {}, which stay valid. If that \
                 cluster was in production, restore with --successor {timeline}",
                members.join(", ")
            ));
        }
    }

    fn note_migration(&mut self, timeline: &Timeline, last: &MetadataReplay) {
        if last.has_migration {
            self.warnings.push(format!("{timeline} copied further changes from etcd: {REPEAT}"));
        }
    }
}

impl Listing {
    /// Whether every restore requires [`CarryOptions::allows_missing`] even if all listed objects
    /// are intact. `archived` has the timeline's ranges of archived entries.
    pub fn lacks_withdrawals(&self, archived: &[RangeInclusive<Index>]) -> bool {
        let Some(base) = self.backups.last() else { return false };
        let reached = reach(base.index, archived);
        reached < self.newest_index || archived.last().is_some_and(|last| reached < *last.end())
    }
}

const UNKNOWN: &str = "is not the name of another cluster in this target";
const BOTH: &str = "is given as both a successor and a rehearsal";
const ANCESTOR: &str =
    "is an ancestor: omit its --successor, and repeat any later revocation made there";
const EMPTY: &str =
    "started empty, so it would only delete users: name only its descendants, if any";
const UNREADABLE: &str = "has no readable backup";
const REPEAT: &str = "repeat any revocation or withdrawal of permissions that was recorded there";

//! Finds the access that was withdrawn after a recovery point, so that a restore never widens it.
//!
//! Whatever the target cannot show is an error, unless the operator has decided it in
//! [`CarryOptions`].

use std::ops::RangeInclusive;
use std::sync::Arc;

use super::catalog::Listing;
use super::error::Error;
use super::former_nodes::FormerNodes;
use super::metadata_replay::{END, MetadataReplay};
use super::names::Timeline;
use super::recovery::Recovered;
use super::salvages::Salvage;
use super::selection::History;
use super::target::Target;
use crate::raft::Index;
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
}

/// How another cluster relates to the restored one.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Relation {
    Successor,
    /// It started before the restored cluster's last write.
    Concurrent,
    /// It is either a successor or a rehearsal next to an idle cluster.
    Unknown,
}

/// What applies to a later cluster from the timelines before it.
struct Predecessors<'a> {
    /// The older clusters, the restored cluster, and its successors so far, in this order.
    histories: Vec<&'a History>,
    /// The name of the restored cluster.
    cluster: &'a str,
    former_nodes: FormerNodes,
    /// The salvages of the restored cluster.
    salvages: Vec<Salvage>,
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
        let Recovered { store, meta, backup: loaded, warnings, time_ms, .. } = recovered;
        let mut metadata = ClusterMetadata::clone(store.metadata());
        let own = self.history(loaded.timeline.clone())?;
        let start = MetadataReplay::new(&metadata, store.level(), store.applied_index(), *time_ms);
        let latest = self.metadata_before(&own, Some(&start), END)?;
        let mut latest = latest.expect("the replay can start at the recovered state");
        let salvages = self.salvages(&own, Some(&start), &mut latest)?;
        salvages.iter().for_each(|salvage| salvage.repeat_withdrawals(&mut latest.metadata));
        latest.check(&own.timeline, options.allows_missing, warnings)?;
        metadata.carry_revocations(&latest.metadata);
        metadata.carry_permissions(&latest.metadata);
        let membership = meta.decoded_membership().unwrap_or_default();
        let former_nodes =
            FormerNodes::new(membership, &latest.members.membership, options.members.as_deref());
        let nodes = former_nodes.missing_revocations(&metadata, &latest.metadata, &latest.members);
        Arc::make_mut(&mut metadata.enrollment.revocations).extend(nodes);
        // The certificates that were issued later are still accepted.
        metadata.certificates.clone_from(&latest.metadata.certificates);
        metadata.read_only.clone_from(&latest.metadata.read_only);

        let times = own.backups.iter().map(|backup| backup.time_ms);
        let ended_ms = times.fold(latest.written_ms.max(*time_ms), u64::max);
        let others = self.related_histories(&own.timeline, options, warnings)?;
        let is_declared =
            |other: &History| options.successors.contains(&other.timeline.to_string());
        let (mut histories, later): (Vec<_>, Vec<_>) = others.iter().partition(|other| {
            !is_declared(other) && other.backups.iter().all(|it| it.time_ms <= loaded.time_ms)
        });
        histories.push(&own);
        let cluster = &own.timeline.cluster;
        let mut earlier = Predecessors { histories, cluster, former_nodes, salvages };
        for other in later {
            let relation = if is_declared(other) || self.is_same_cluster(&own, other)? {
                Relation::Successor
            } else if other.backups[0].time_ms < ended_ms {
                Relation::Concurrent
            } else {
                Relation::Unknown
            };
            self.carry_from(other, relation, options, &earlier, &mut metadata, warnings)?;
            if relation == Relation::Successor {
                earlier.histories.push(other);
            }
        }

        let withdrawals = metadata.withdrawals_since(store.metadata());
        store.replace_metadata(metadata);
        Ok(withdrawals)
    }

    /// Whether every restore of this timeline requires [`CarryOptions::allows_missing`].
    pub(super) fn lacks_withdrawals(&self, timeline: &Timeline) -> Result<bool, Error> {
        let history = self.history(timeline.clone())?;
        Ok(self.metadata_before(&history, None, END)?.is_some_and(|latest| latest.gap.is_some()))
    }

    pub(super) fn history(&self, timeline: Timeline) -> Result<History, Error> {
        Ok(History { backups: self.backup_names(&timeline)?, timeline })
    }

    /// Adopts the revocations of a cluster with the same name, and all withdrawals of a successor.
    fn carry_from(
        &self,
        other: &History,
        relation: Relation,
        options: &CarryOptions,
        Predecessors { histories, cluster, former_nodes, salvages }: &Predecessors<'_>,
        metadata: &mut ClusterMetadata,
        warnings: &mut Vec<String>,
    ) -> Result<(), Error> {
        let timeline = &other.timeline;
        let allows_missing = options.allows_missing || relation == Relation::Concurrent;
        let Some(mut latest) = self.metadata_before(other, None, END)? else {
            let cause = format!("{timeline} has no readable backup");
            return report_missing(cause, allows_missing, warnings);
        };
        for salvage in self.salvages(other, None, &mut latest)? {
            salvage.repeat_withdrawals(&mut latest.metadata);
        }
        // This reads old backups, and the passwords of a concurrent cluster are never adopted.
        if relation != Relation::Concurrent
            && let Err(error) =
                self.replace_outdated_passwords(histories, metadata, other, &mut latest.metadata)
        {
            report_missing(error.to_string(), allows_missing, warnings)?;
        }
        for salvage in salvages {
            salvage.repeat_withdrawals(&mut latest.metadata);
        }
        latest.check(timeline, allows_missing, warnings)?;

        // A revocation has only a name and a time, and another name can mean another CA.
        if relation == Relation::Successor || timeline.cluster == *cluster {
            warnings.extend(carry_revocations(metadata, timeline, &latest, relation, former_nodes));
        }

        match relation {
            Relation::Successor => metadata.carry_permissions(&latest.metadata),
            _ if !metadata.allows_more_than(&latest.metadata) => {}
            Relation::Concurrent => warnings.push(format!(
                "{timeline} has other passwords or fewer permissions, which were not adopted. \
                 Unless it was a rehearsal, {REPEAT}"
            )),
            Relation::Unknown => return Err(Error::UnknownRelation(timeline.to_string())),
        }
        Ok(())
    }
}

/// Adopts the revocations of another cluster. Returns a warning about those that do not apply.
fn carry_revocations(
    metadata: &mut ClusterMetadata,
    timeline: &Timeline,
    latest: &MetadataReplay,
    relation: Relation,
    former_nodes: &FormerNodes,
) -> Option<String> {
    metadata.carry_revocations(&latest.metadata);
    let nodes = former_nodes.missing_revocations(metadata, &latest.metadata, &latest.members);
    let mut ignored = Vec::new();
    for (owner, revocation) in nodes {
        // A rehearsal on other machines revokes the certificates of the real members.
        let is_adopted = match relation {
            Relation::Successor => true,
            Relation::Unknown => !former_nodes.is_restored(&owner.name),
            Relation::Concurrent => false,
        };
        if is_adopted {
            Arc::make_mut(&mut metadata.enrollment.revocations).insert(owner, revocation);
        } else {
            ignored.push(owner.name);
        }
    }

    (!ignored.is_empty()).then(|| {
        format!(
            "{timeline} has revoked earlier certificates of {}, which was not adopted. Unless it \
             was a rehearsal, restore with --successor {timeline}",
            ignored.join(", ")
        )
    })
}

impl Listing {
    /// Whether every restore requires [`CarryOptions::allows_missing`] even if all listed objects
    /// are intact. `archived` has the timeline's ranges of archived entries.
    pub fn lacks_withdrawals(&self, archived: &[RangeInclusive<Index>]) -> bool {
        let Some(base) = self.backups.last() else { return false };
        let run = archived.iter().find(|range| range.contains(&base.index.next()));
        let reached = run.map_or(base.index, |range| *range.end());
        reached < self.newest_index || archived.last().is_some_and(|last| reached < *last.end())
    }
}

pub(super) fn report_missing(
    cause: String,
    is_allowed: bool,
    warnings: &mut Vec<String>,
) -> Result<(), Error> {
    if !is_allowed {
        return Err(Error::MissingWithdrawals(cause));
    }
    warnings.push(format!("{cause}: {REPEAT}"));
    Ok(())
}

impl MetadataReplay {
    /// Reports the changes that could not be replayed.
    fn check(
        &self,
        timeline: &Timeline,
        allows_missing: bool,
        warnings: &mut Vec<String>,
    ) -> Result<(), Error> {
        if self.has_migration {
            warnings.push(format!("{timeline} copied further changes from etcd: {REPEAT}"));
        }
        let Some(gap) = &self.gap else { return Ok(()) };
        report_missing(format!("{timeline} {gap}"), allows_missing, warnings)
    }
}

const REPEAT: &str = "repeat any revocation or withdrawal of permissions that was recorded there";

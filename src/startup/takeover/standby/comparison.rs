//! Compares the data of the standbys, so that a corrupt member does not become the source.
//!
//! Two standbys compare their keys at the lower of their committed revisions. If their logs are
//! equal, they also compare leases, users and roles. A standby then ignores each member that
//! differs, or that cannot reach it. Ignoring a report is safe for the agreement, like losing it.

use super::agreement::rank;
use crate::migration::Imported;
use crate::proto;
use crate::proto::lease::LeaseId;
use crate::proto::standby::{StandbyContent as Content, StandbyReport as Report, StandbyStage};

/// The result of a comparison with another standby.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Verdict {
    /// The other standby has not reached this one, or is computing its checksum.
    Pending,
    /// The other standby has voted, or no revision is in common.
    Incomparable,
    Equal(Coverage),
    Different(Coverage),
}

/// How much of the data a comparison includes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Coverage {
    commit_index: u64,
    has_tables: bool,
}

/// Describes the data, without checksums of the keys.
pub(super) fn content(imported: &Imported, commit_index: u64) -> Content {
    let (store, mut tables) = (&imported.store, Vec::new());
    // Lease TTLs depend on a member's flags, and etcd 3.4 salts passwords on each member.
    store.leases_after(LeaseId::NONE).for_each(|(id, _)| tables.extend(id.0.to_le_bytes()));
    let users = Vec::from_iter(store.metadata().users.iter().map(|(name, it)| (name, &it.roles)));
    proto::encode(&(store.metadata().has_auth, users, &store.metadata().roles), &mut tables);
    Content {
        commit_index,
        revision: imported.committed_revision,
        oldest: store.oldest().0,
        keys: [(Content::SUMS, 0)].into(),
        tables: crc32fast::hash(&tables),
        ..Content::default()
    }
}

/// The latest committed revision that both standbys can read.
pub(super) fn common_revision(a: &Content, b: &Content) -> Option<u64> {
    Some(a.revision.min(b.revision)).filter(|it| *it >= a.oldest.max(b.oldest))
}

pub(super) fn compare(own: &Report, ours: &Content, other: &Report, theirs: &Content) -> Verdict {
    let commit_index = ours.commit_index.min(theirs.commit_index);
    let has_tables = (own.last_term, own.last_index) == (other.last_term, other.last_index);
    let lacks_writes =
        |a: &Content, b: &Content| a.commit_index >= b.commit_index && a.revision < b.revision;
    let slot = common_revision(ours, theirs).map(|at| Content::SUMS | at);
    let keys = slot.map(|at| ours.keys.get(&at).zip(theirs.keys.get(&at)));
    if lacks_writes(ours, theirs)
        || lacks_writes(theirs, ours)
        || keys.flatten().is_some_and(|(a, b)| a != b)
    {
        Verdict::Different(Coverage { commit_index, has_tables: false })
    } else if has_tables && ours.tables != theirs.tables {
        Verdict::Different(Coverage { commit_index, has_tables })
    } else if keys == Some(None) || !theirs.reached.contains(&own.member) {
        Verdict::Pending
    } else if keys.is_none() {
        Verdict::Incomparable
    } else {
        Verdict::Equal(Coverage { commit_index, has_tables })
    }
}

/// The standbys that have been compared with this one as far as possible, and do not differ.
pub(super) fn trusted<'a>(others: &[(&'a Report, Verdict)]) -> Vec<&'a Report> {
    matching(others, |it| matches!(it, Verdict::Equal(_) | Verdict::Incomparable))
}

fn matching<'a>(
    others: &[(&'a Report, Verdict)],
    accepts: impl Fn(Verdict) -> bool,
) -> Vec<&'a Report> {
    others.iter().filter(|it| accepts(it.1)).map(|it| it.0).collect()
}

/// The standbys with which this one may take over.
///
/// A standby that stopped early can be equal to two standbys that differ later. After a mismatch, a
/// takeover therefore starts only with a quorum that confirms the disputed data.
pub(super) fn partners<'a>(own: &Report, others: &[(&'a Report, Verdict)]) -> Vec<&'a Report> {
    let trusted = trusted(others);
    let has_started = own.stage != StandbyStage::Unfenced
        || trusted.iter().any(|it| it.stage == StandbyStage::Fenced && rank(it) > rank(own));
    let disputed = others.iter().filter_map(|(_, verdict)| match verdict {
        Verdict::Different(coverage) => Some(*coverage),
        _ => None,
    });
    match disputed.max() {
        Some(disputed) if !has_started => {
            matching(others, |it| matches!(it, Verdict::Equal(same) if same >= disputed))
        }
        Some(_) | None => trusted,
    }
}

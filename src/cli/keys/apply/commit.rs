//! Writes the plan of `apply` in one transaction, unless its keys have changed.
//!
//! A transaction has too few conditions for one per key. The keys are therefore listed again just
//! before the write, and conditions on ranges cover the time since that listing:
//!
//! - A write to a key that the plan manages fails the condition of its range.
//! - No range condition detects a delete. A put that keeps the lease fails if its key is missing,
//!   and the delete of any other key has the same result as if it had followed the transaction.
//! - The ranges omit the keys that the plan leaves alone, so that a busy lock or counter under the
//!   prefix causes no conflict. If such a key appears inside a range, the listing is repeated.

use std::collections::BTreeMap;

use super::plan::{Change, Plan};
use super::source::Source;
use crate::cli::console::{Exit, Failure, Result, terminal_text};
use crate::client::{
    Action, Client, Error, Keys, Relation, Revision, Row, ScanMode, ScanRequest, Txn, key,
    prefix_end, range,
};
use crate::proto::limits::TXN_OPERATIONS_MAX_DEFAULT as BRANCH_MAX;

const ATTEMPTS: usize = 5;

/// Returns the revision of the write.
pub(super) async fn run(
    client: &Client,
    prefix: &[u8],
    source: &Source,
    plan: &Plan,
) -> Result<Revision> {
    for _ in 0..ATTEMPTS {
        let request = ScanRequest { mode: ScanMode::Keys, ..ScanRequest::prefix(prefix) };
        let mut listing = client.scan(request).await?;
        let mut rows = Vec::new();
        while let Some(row) = listing.next().await? {
            rows.push(row);
        }
        let listed_at = listing.finish().await?.revision;
        if let Some(key) = first_conflict(source, plan, &rows) {
            return Err(conflict(&format!("the key {} has", terminal_text(key))));
        }

        let roles = roles(source, plan, &rows);
        let unchanged = |keys: Keys| keys.revision(Relation::Less, listed_at + 1);
        let guards = guarded_ranges(prefix, &roles).into_iter().map(unchanged);
        let writes = plan.changes.iter().filter_map(put).chain(deletes(&roles));
        let txn = guards.fold(Txn::new(), Txn::when);
        let txn = nest(prefix, writes.collect()).into_iter().fold(txn, Txn::then);
        match client.transact(&txn).await {
            Ok(done) if done.succeeded => return Ok(done.revision),
            Ok(_) | Err(Error::KeyMissing) => {}
            Err(error) => return Err(error.into()),
        }
    }
    Err(conflict(&format!("keys under {} have", terminal_text(prefix))))
}

fn conflict(subject: &str) -> Failure {
    let text = format!(
        "nothing was written, because {subject} changed since the diff: run the command again"
    );
    Failure::new(Exit::CONDITION_FAILED, text)
}

/// The first managed key that was created, written or deleted since the plan.
fn first_conflict<'a>(source: &Source, plan: &'a Plan, rows: &'a [Row]) -> Option<&'a [u8]> {
    let managed = rows.iter().filter(|row| plan.manages(source, row));
    let mut now = managed.map(|row| (&row.key[..], row.revision));
    let mut before = plan.revisions.iter().map(|(key, revision)| (&key[..], *revision));
    loop {
        match (now.next(), before.next()) {
            (None, None) => return None,
            (now, before) if now == before => {}
            (now, before) => return now.into_iter().chain(before).map(|(key, _)| key).min(),
        }
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Role {
    /// The source has the key.
    Wanted,
    Pruned,
    /// The plan leaves the key alone. It was last written at this revision.
    Foreign(Revision),
}

/// The existing keys and the keys of the source, in order.
fn roles<'a>(source: &'a Source, plan: &Plan, rows: &'a [Row]) -> Vec<(&'a [u8], Role)> {
    let role =
        |row| if plan.manages(source, row) { Role::Pruned } else { Role::Foreign(row.revision) };
    let mut all = BTreeMap::from_iter(rows.iter().map(|row| (&row.key[..], role(row))));
    all.extend(source.entries.keys().map(|key| (&key[..], Role::Wanted)));
    all.into_iter().collect()
}

/// At most [`BRANCH_MAX`] ranges that cover the managed keys. They omit the gaps between those keys
/// in which foreign keys were written most recently.
fn guarded_ranges(prefix: &[u8], roles: &[(&[u8], Role)]) -> Vec<Keys> {
    let end = prefix_end(prefix).expect("the prefix ends in a slash");
    let mut gaps = Vec::new();
    let mut previous = None;
    let mut newest = None;
    for &(key, role) in roles.iter().chain([&(&end[..], Role::Wanted)]) {
        if let Role::Foreign(revision) = role {
            newest = newest.max(Some(revision));
            continue;
        }
        if let Some(newest) = newest.take() {
            gaps.push((newest, previous.map_or(prefix.to_vec(), successor), key));
        }
        previous = Some(key);
    }
    gaps.sort_unstable_by_key(|&(newest, ..)| std::cmp::Reverse(newest));
    gaps.truncate(BRANCH_MAX - 1);
    gaps.sort_unstable_by_key(|&(.., gap_end)| gap_end);

    let starts = std::iter::once(prefix).chain(gaps.iter().map(|&(.., gap_end)| gap_end));
    let ends = gaps.iter().map(|(_, gap_start, _)| &gap_start[..]).chain([&end[..]]);
    starts.zip(ends).filter(|(from, to)| from < to).map(|(from, to)| range(from, to)).collect()
}

fn put(change: &Change) -> Option<Action> {
    let put = key(&*change.key).put(change.new.as_deref()?);
    Some(if change.old.is_some() { put.keep_lease() } else { put }.into())
}

/// One delete for each run of pruned keys. A run has no gap, so a condition covers all of it.
fn deletes<'a>(roles: &'a [(&[u8], Role)]) -> impl Iterator<Item = Action> + 'a {
    let runs = roles.chunk_by(|a, b| a.1 == b.1).filter(|run| run[0].1 == Role::Pruned);
    runs.map(|run| match run {
        [(only, _)] => key(*only).delete().into(),
        _ => range(run[0].0, successor(run[run.len() - 1].0)).delete().into(),
    })
}

/// Groups the actions in nested transactions until they fit into one branch.
fn nest(prefix: &[u8], mut actions: Vec<Action>) -> Vec<Action> {
    // A transaction without a condition would be merged into its parent's branch.
    let always = Txn::new().when(key(prefix).version(Relation::Less, u64::MAX));
    while actions.len() > BRANCH_MAX {
        let group = |part: &[Action]| part.iter().cloned().fold(always.clone(), Txn::then).into();
        actions = actions.chunks(BRANCH_MAX).map(group).collect();
    }
    actions
}

/// The first key after `key`.
fn successor(key: &[u8]) -> Vec<u8> {
    [key, &[0]].concat()
}

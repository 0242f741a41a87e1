//! The events that one watch has received, which must be exactly the changes of its keys.

use std::collections::BTreeSet;

use super::Clients;
use super::history::{Revision, Version};
use super::messages::{Event, KeyValue};
use crate::{Result, ensure};

pub(super) struct Cursor {
    prefix: &'static str,
    pub(super) epoch: usize,
    created_at: Revision,
    /// The watch resumes after this revision.
    pub(super) position: Revision,
    received: BTreeSet<Version>,
}

impl Cursor {
    pub(super) fn new(prefix: &'static str, epoch: usize, created_at: Revision) -> Cursor {
        Cursor { prefix, epoch, created_at, position: created_at, received: BTreeSet::new() }
    }

    /// Checks the events of one response, which must consist of whole revisions.
    pub(super) fn on_events(&mut self, clients: &Clients, events: Vec<Event>) -> Result {
        // The revision in etcd's first response can be later than the start of the watch.
        let may_precede = self.position == self.created_at
            && self.created_at <= clients.tolerance.get().ran_etcd_until;
        let mut lowest = if may_precede { 0 } else { self.position + 1 };
        for Event { kv, prev_kv, .. } in events {
            let row = kv.ok_or("an event has no key")?;
            let (key, revision) = (str::from_utf8(&row.key)?, row.mod_revision);
            ensure!(key.starts_with(self.prefix), "the watch of {} got {key}", self.prefix);
            ensure!(revision >= lowest, "a watch got revision {revision} after {}", self.position);
            let is_new = self.received.insert((key.to_owned(), revision));
            ensure!(is_new, "a watch got {key} of revision {revision} twice");
            (lowest, self.position) = (revision, revision.max(self.position));

            let mut history = clients.history.borrow_mut();
            if prev_kv.is_some() || !clients.may_be_compacted(revision - 1) {
                history.on_state(self.epoch, key, prev_kv.as_slice(), revision - 1)?;
                ensure!(follows(&row, prev_kv), "{key} has a wrong version at revision {revision}");
            }
            history.on_row(self.epoch, &row)?;
        }
        Ok(())
    }

    /// Checks a revision up to which the watch claims to have reported all changes.
    pub(super) fn on_progress(&mut self, clients: &Clients, revision: Revision) -> Result {
        let position = self.position;
        ensure!(revision >= position, "a watch reported progress {revision} after {position}");
        self.position = revision;
        self.check_gaps(clients)
    }

    /// Checks that a compaction, which has retained the revisions from `oldest`, cancels the watch.
    pub(super) fn check_compaction(&self, clients: &Clients, oldest: Revision) -> Result {
        let (prefix, next) = (self.prefix, self.position + 1);
        ensure!(
            next < oldest && clients.may_be_compacted(oldest - 1),
            "the watch of {prefix} from {next} was canceled as compacted at {oldest}"
        );
        Ok(())
    }

    /// Whether a known change has not been received yet.
    pub(super) fn is_behind(&self, clients: &Clients) -> bool {
        let history = clients.history.borrow();
        history.changes_after(self.epoch, self.prefix, self.position).next().is_some()
    }

    pub(super) fn check_gaps(&self, clients: &Clients) -> Result {
        let history = clients.history.borrow();
        let changes = history.changes_after(self.epoch, self.prefix, self.created_at);
        let due = changes.take_while(|(_, revision)| *revision <= self.position);
        for (key, revision) in due.filter(|version| !self.received.contains(version)) {
            // Older etcd releases drop a delete when they compact at its revision.
            let may_be_dropped = revision <= clients.tolerance.get().ran_etcd_until
                && history.is_delete(self.epoch, revision)
                && (self.epoch < history.epoch()
                    || clients.compactions.borrow().requested.contains(&revision));
            ensure!(may_be_dropped, "a watch missed {key} of revision {revision}");
        }
        Ok(())
    }
}

/// Whether a row's `version` and `create_revision` agree with the previous row of its key.
fn follows(row: &KeyValue, previous: Option<KeyValue>) -> bool {
    let found = (row.version, row.create_revision);
    match previous {
        Some(it) => row.version == 0 || found == (it.version + 1, it.create_revision),
        None => found == (1, row.mod_revision),
    }
}

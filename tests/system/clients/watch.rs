//! A watch that its application never reopens.
//!
//! Like etcd's Go client, it resumes after its last event whenever the connection fails. It starts
//! over only if the server cancels it, which the application would see as an error.

use std::cell::RefCell;
use std::collections::BTreeSet;

use super::Clients;
use super::grpc::Connection;
use super::history::{History, Revision};
use super::keys::{HOT, range_end, revision};
use super::messages::watch_request::RequestUnion;
use super::messages::{WatchCreateRequest, WatchRequest, WatchResponse};
use crate::plan::machine_set::MachineId;
use crate::{Result, ensure};

#[derive(Default)]
pub(crate) struct Watch(RefCell<Option<Cursor>>);

struct Cursor {
    /// The member that sent the latest response.
    machine: MachineId,
    epoch: usize,
    created_at: Revision,
    received: BTreeSet<Revision>,
}

impl Watch {
    /// Requests all events since the bootstrap, instead of starting at the current revision.
    pub(crate) fn rewind(&self, clients: &Clients, machine: MachineId) {
        let epoch = clients.history.borrow().epoch();
        self.0.replace(Some(Cursor { machine, epoch, created_at: 1, received: BTreeSet::new() }));
    }

    pub(crate) async fn follow(&self, clients: &Clients, connection: &Connection) -> Result {
        let (machine, epoch) = (connection.machine, clients.history.borrow().epoch());
        let create = WatchCreateRequest {
            key: HOT.into(),
            range_end: range_end(HOT),
            start_revision: self.0.borrow().as_ref().map_or(0, |cursor| cursor.position() + 1),
            ..Default::default()
        };
        let request = WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
        let mut responses = connection.stream("Watch/Watch", [request]).await?;
        loop {
            let response: WatchResponse = responses.next().await?;
            if response.canceled {
                self.check_gaps(clients);
                self.0.take();
                return Ok(());
            }
            let mut cursor = self.0.borrow_mut();
            let created_at = revision(response.header);
            let cursor = cursor.get_or_insert(Cursor {
                machine,
                epoch,
                created_at,
                received: BTreeSet::new(),
            });
            cursor.machine = machine;
            let verdict = cursor.on_response(&mut clients.history.borrow_mut(), epoch, response);
            clients.report(machine, verdict);
        }
    }

    /// Succeeds once the watch has reached a revision of the current epoch.
    pub(crate) fn check_progress(&self, clients: &Clients, target: Revision) -> Result {
        self.check_gaps(clients);
        let cursor = self.0.borrow();
        let cursor = cursor.as_ref().ok_or("no member accepts a watch")?;
        let (machine, position) = (cursor.machine, cursor.position());
        let is_current = cursor.epoch == clients.history.borrow().epoch();
        ensure!(is_current, "the watch at {machine} got no error for the rollback of the data");
        ensure!(position >= target, "the watch at {machine} is at revision {position} of {target}");
        Ok(())
    }

    fn check_gaps(&self, clients: &Clients) {
        if let Some(cursor) = &*self.0.borrow() {
            clients.report(cursor.machine, cursor.check_gaps(&clients.history.borrow()));
        }
    }
}

impl Cursor {
    fn position(&self) -> Revision {
        self.received.last().copied().unwrap_or(self.created_at)
    }

    fn on_response(
        &mut self,
        history: &mut History,
        epoch: usize,
        response: WatchResponse,
    ) -> Result {
        for event in response.events {
            let row = event.kv.ok_or("an event has no key")?;
            let (revision, position) = (row.mod_revision, self.position());
            ensure!(epoch == self.epoch, "a watch got no error for the rollback of the data");
            ensure!(revision > position, "a watch got revision {revision} after {position}");
            history.on_event(epoch, &row)?;
            self.received.insert(revision);
        }
        Ok(())
    }

    fn check_gaps(&self, history: &History) -> Result {
        let position = self.position();
        for (revision, key) in history.changes_after(self.epoch, self.created_at) {
            let is_due = *revision <= position && key.starts_with(HOT);
            ensure!(
                !is_due || self.received.contains(revision),
                "a watch missed revision {revision}"
            );
        }
        Ok(())
    }
}

//! A stream with a busy watch and a quiet watch, and the reasons for which they may end.
//!
//! As in etcd's Go client, a watch resumes after its last event whenever its stream ends. It starts
//! over only if the server cancels it, which the application would see as an error.

use std::cell::{Cell, RefCell};

use super::Clients;
use super::cursor::Cursor;
use super::grpc::Connection;
use super::history::Revision;
use super::messages::*;
use super::workload::{HOT, QUIET_KEY};
use crate::plan::machine_set::MachineId;
use crate::{Result, ensure};

pub(crate) struct WatchStream {
    /// The member that has responded on the current stream.
    pub(crate) machine: Cell<Option<MachineId>>,
    watches: RefCell<[Watch; 2]>,
    last_id: Cell<i64>,
}

#[derive(Default)]
struct Watch {
    prefix: &'static str,
    id: i64,
    cursor: Option<Cursor>,
    /// Whether the watch was resumed on this stream, and has made no progress since.
    is_resuming: bool,
}

impl WatchStream {
    pub(crate) fn new() -> WatchStream {
        let watches = [QUIET_KEY, HOT].map(|prefix| Watch { prefix, ..Default::default() });
        WatchStream { machine: Cell::new(None), watches: watches.into(), last_id: Cell::new(0) }
    }

    pub(crate) async fn follow(&self, clients: &Clients, connection: &Connection) -> Result {
        let (machine, epoch) = (connection.machine, clients.history.borrow().epoch());
        let requests = self.watches.borrow_mut().each_mut().map(|watch| self.request(watch));
        let mut stream = connection.stream("Watch/Watch", requests).await?;
        let error = loop {
            let response: WatchResponse = match stream.next().await {
                Ok(response) => response,
                Err(error) => break error,
            };
            self.machine.set(Some(machine));
            let mut watches = self.watches.borrow_mut();
            // A member that has lagged may have skipped revisions by installing a snapshot.
            let may_lag = clients.tolerance.get().lagging.contains(machine);
            let delivered = watches.iter().filter_map(Watch::progress).max().filter(|_| !may_lag);
            let id = response.watch_id;
            for watch in watches.iter_mut().filter(|it| id == it.id || id == ALL_WATCHES) {
                if response.canceled {
                    clients.report(machine, watch.on_cancel(clients, &response, delivered));
                    stream.send(self.request(watch));
                } else {
                    clients.report(machine, watch.on_response(clients, epoch, response.clone()));
                }
            }
        };
        if self.machine.take().is_some() && !clients.tolerance.get().disrupted.contains(machine) {
            let violation = format!("a watch stream has ended without a reason: {error}");
            clients.report(machine, Err(violation.into()));
        }
        Ok(())
    }

    /// The request that starts or resumes a watch.
    fn request(&self, watch: &mut Watch) -> WatchRequest {
        self.last_id.update(|id| id + 1);
        (watch.id, watch.is_resuming) = (self.last_id.get(), watch.cursor.is_some());
        let options = WatchCreateRequest {
            watch_id: watch.id,
            start_revision: watch.cursor.as_ref().map_or(0, |cursor| cursor.position + 1),
            prev_kv: true,
            ..Default::default()
        };
        watch_request(watch.prefix, options)
    }

    /// Succeeds once both watches have reached a revision of the current epoch.
    pub(crate) fn check_progress(&self, clients: &Clients, target: Revision) -> Result {
        let machine = self.machine.get().ok_or("no member accepts a watch")?;
        for Watch { prefix, cursor, .. } in &*self.watches.borrow() {
            let name = format!("the watch of {prefix} at {machine}");
            let cursor = cursor.as_ref().ok_or(format!("{name} has not been created"))?;
            clients.report(machine, cursor.check_gaps(clients));
            let is_current = cursor.epoch == clients.history.borrow().epoch();
            ensure!(is_current, "{name} got no error for the rollback of the data");
            let position = cursor.position;
            ensure!(position >= target, "{name} is at revision {position} of {target}");
        }
        Ok(())
    }
}

impl Watch {
    /// The revision that the watch has reached on the current stream.
    fn progress(&self) -> Option<Revision> {
        self.cursor.as_ref().filter(|_| !self.is_resuming).map(|cursor| cursor.position)
    }

    fn on_response(&mut self, clients: &Clients, epoch: usize, response: WatchResponse) -> Result {
        let revision = revision(response.header);
        if response.created {
            self.cursor.get_or_insert_with(|| Cursor::new(self.prefix, epoch, revision));
            return Ok(());
        }
        let Some(cursor) = &mut self.cursor else { return Ok(()) };
        ensure!(epoch == cursor.epoch, "a watch got no error for the rollback of the data");
        self.is_resuming = false;
        ensure!(!response.events.is_empty(), "a watch got an unrequested progress notification");
        cursor.on_events(clients, response.events)
    }

    /// As in etcd, a watch may be canceled only if it needs a compacted revision. It needs none if
    /// it had nothing to receive while its stream `delivered` the compacted revisions.
    fn on_cancel(
        &mut self,
        clients: &Clients,
        response: &WatchResponse,
        delivered: Option<Revision>,
    ) -> Result {
        let (prefix, oldest) = (self.prefix, response.compact_revision);
        ensure!(oldest > 0, "the watch of {prefix} was canceled: {}", response.cancel_reason);
        let cursor = self.cursor.take().ok_or("a watch was canceled before its creation")?;
        cursor.check_gaps(clients)?;
        if cursor.epoch < clients.history.borrow().epoch() {
            return Ok(());
        }
        cursor.check_compaction(clients, oldest)?;
        let was_idle = !self.is_resuming && !cursor.is_behind(clients);
        ensure!(
            !was_idle || delivered < Some(oldest),
            "the watch of {prefix} was up to date, but canceled as compacted at {oldest}"
        );
        Ok(())
    }
}

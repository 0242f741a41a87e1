//! The clients, which run throughout the steps and check every response against the model.
//!
//! A request may fail at any time, and returns its error. A wrong response is a violation, which
//! ends the run.

pub(crate) mod cache;
pub(crate) mod compaction;
mod confined;
pub(crate) mod counts;
mod cursor;
pub(crate) mod grpc;
pub(crate) mod history;
pub(crate) mod holders;
mod keys;
mod late_watches;
pub(crate) mod leases;
pub(crate) mod messages;
pub(crate) mod revoked;
pub(crate) mod stalled;
mod transactions;
pub(crate) mod watch;
pub(crate) mod workload;
pub(crate) mod writes;

use std::cell::{Cell, RefCell, RefMut};
use std::collections::BTreeSet;
use std::fmt::Display;
use std::path::Path;
use std::rc::Rc;
use std::time::Duration;

use tokio::sync::{Mutex, mpsc};
use tokio::task::JoinSet;
use tokio::time::sleep;

use self::compaction::Compactions;
use self::counts::{Counts, Port};
use self::grpc::{Connection, Identity};
use self::history::History;
use self::leases::Leases;
use crate::Result;
use crate::plan::access::Access;
use crate::plan::machine_set::MachineId;
use crate::plan::state::State;
use crate::plan::tolerance::Tolerance;

/// The certificate names of the administrator and of the confined client.
pub(crate) const ADMIN: &str = "client";
pub(crate) const CONFINED: &str = "app";
const RECONNECT_PAUSE: Duration = Duration::from_millis(100);

/// What the clients of a run share.
pub(crate) struct Clients {
    pub(crate) admin: Identity,
    pub(crate) confined: Identity,
    pub(crate) history: RefCell<History>,
    pub(crate) compactions: RefCell<Compactions>,
    pub(crate) leases: RefCell<Leases>,
    /// Each bound on the confined client's access so far. The last one applies now.
    pub(crate) access: RefCell<Vec<Access>>,
    pub(crate) tolerance: Cell<Tolerance>,
    /// Whether any member may run etcd during the current step.
    pub(crate) has_etcd_members: Cell<bool>,
    counts: [RefCell<Counts>; 2],
    temporary_keys: Cell<usize>,
    /// Locked during a round of late watches.
    next_inserted_key: Mutex<usize>,
    violations: mpsc::Sender<String>,
}

impl Clients {
    pub(crate) fn new(
        pki: &Path,
        state: &State,
        violations: mpsc::Sender<String>,
    ) -> Result<Rc<Clients>> {
        Ok(Rc::new(Clients {
            admin: Identity::load(pki, ADMIN)?,
            confined: Identity::load(pki, CONFINED)?,
            history: RefCell::new(History::new()),
            compactions: RefCell::new(Compactions::starting_at(1)),
            leases: RefCell::new(Leases::new(state.setup.leases)),
            access: RefCell::new(vec![Access::default()]),
            tolerance: Cell::new(Tolerance::new(state)),
            has_etcd_members: Cell::new(!state.on_etcd.is_empty()),
            counts: Default::default(),
            temporary_keys: Cell::new(0),
            next_inserted_key: Mutex::new(0),
            violations,
        }))
    }

    pub(crate) fn latest(&self) -> history::Revision {
        self.history.borrow().latest()
    }

    /// The prefixes that together cover all keys of the history.
    pub(crate) fn prefixes(&self) -> BTreeSet<String> {
        self.history.borrow().prefixes()
    }

    pub(crate) fn counts(&self, port: Port) -> RefMut<'_, Counts> {
        self.counts[port as usize].borrow_mut()
    }

    /// Checks a response against the history.
    fn check(&self, source: impl Display, check: impl FnOnce(&mut History) -> Result) {
        self.report(source, check(&mut self.history.borrow_mut()));
    }

    /// Reports a violation if the model has rejected a response.
    pub(crate) fn report(&self, source: impl Display, verdict: Result) {
        if let Err(violation) = verdict {
            // Only the first violation matters.
            let _ = self.violations.try_send(format!("wrong response of {source}: {violation}"));
        }
    }

    /// Starts a client at the machine `first`. When its session ends, it tries the next machine.
    pub(crate) fn spawn(
        self: &Rc<Self>,
        tasks: &mut JoinSet<()>,
        identity: &Identity,
        first: MachineId,
        mut session: impl AsyncFnMut(&Clients, &Connection) -> Result + 'static,
    ) {
        let (clients, identity) = (self.clone(), identity.clone());
        tasks.spawn_local(async move {
            let mut machine = first;
            loop {
                if let Ok(connection) = identity.connect(machine).await {
                    let _ = session(&clients, &connection).await;
                }
                machine = machine.next();
                sleep(RECONNECT_PAUSE).await;
            }
        });
    }
}

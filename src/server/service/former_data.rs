//! Supplies values from the data that this node had before it rejoined its cluster.
//!
//! A leader that has lost a value cannot send a snapshot, and this data may have the last copy. It
//! is loaded on demand, and only until the node needs the memory for a store of its own.

use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::Duration;

use tokio::time::Instant;

use crate::lock::Mutex;
use crate::node::{Admission, Predecessors};
use crate::proto::peer::FetchRange;
use crate::store::{Export, PartialStore};
use crate::task;

pub(crate) struct FormerData {
    pub(crate) predecessors: Predecessors,
    /// Set when the leader's snapshot does not fit on the disk.
    pub(crate) blocks_snapshot: AtomicBool,
    state: Mutex<State>,
}

enum State {
    OnDisk { next_attempt: Instant },
    Loading,
    Loaded(Box<PartialStore>),
    Released,
}

impl FormerData {
    pub(crate) fn new(predecessors: Predecessors) -> Arc<FormerData> {
        let state = Mutex::new(State::OnDisk { next_attempt: Instant::now() });
        Arc::new(FormerData { predecessors, blocks_snapshot: false.into(), state })
    }

    /// The response to a member of `cluster` that requests a lost value. The first request only
    /// starts loading the data. The member repeats it.
    pub(crate) fn export(
        self: &Arc<Self>,
        want: &FetchRange,
        cluster: Arc<Admission>,
    ) -> Option<Export> {
        let mut state = self.state.lock();
        match &*state {
            State::Loaded(store) => store.export(want),
            State::OnDisk { next_attempt } if *next_attempt <= Instant::now() => {
                *state = State::Loading;
                let this = Arc::clone(self);
                task::spawn_blocking(move || this.load(&cluster));
                None
            }
            State::OnDisk { .. } | State::Loading | State::Released => None,
        }
    }

    fn load(&self, cluster: &Admission) {
        let dirs = self.predecessors.dirs(cluster);
        let next = match dirs.iter().find_map(|dir| self.predecessors.load(dir)) {
            Some(store) => State::Loaded(Box::new(store)),
            None => State::OnDisk { next_attempt: Instant::now() + RETRY_PAUSE },
        };
        let mut state = self.state.lock();
        if matches!(*state, State::Loading) {
            *state = next;
        }
    }

    /// Frees the memory and closes the files. The data is not loaded again.
    pub(crate) async fn release(&self) {
        let state = std::mem::replace(&mut *self.state.lock(), State::Released);
        if let State::Loaded(store) = state {
            // Ignore the error: it means that the node is shutting down.
            let _ = task::spawn_blocking(move || drop(store)).await;
        }
    }
}

const RETRY_PAUSE: Duration = Duration::from_secs(10);

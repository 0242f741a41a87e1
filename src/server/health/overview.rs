//! Exposes a node's state to probes, the status page and the service manager.
//!
//! The process creates one [`Overview`] before the node starts, and keeps it across repairs. It can
//! be read even while the node's thread hangs.

use std::sync::Arc;

use super::evaluation::FindingLog;
use crate::lock::Mutex;
use crate::proto::report::Start;
use crate::server::{Activity, Facts, Service, Tokens};

/// A handle for observing a node, which stays valid across in-process restarts.
#[derive(Default)]
pub struct Overview {
    activity: Arc<Activity>,
    service: Mutex<Option<Arc<Service>>>,
    /// The UI tokens, shared by the successive services of this node.
    pub(crate) tokens: Arc<Tokens>,
    /// How the process was started, for restart hints in health findings.
    pub(crate) start: Start,
    /// The findings that have been logged.
    pub(crate) finding_log: Arc<tokio::sync::Mutex<FindingLog>>,
}

impl Overview {
    pub fn new(start: Start) -> Overview {
        Overview { start, ..Overview::default() }
    }

    /// The node's lifecycle phase and liveness.
    pub fn activity(&self) -> &Arc<Activity> {
        &self.activity
    }

    /// The service, once the node's data has been loaded. Do not retain it: it pins the store's
    /// memory, and a repair replaces it.
    pub fn service(&self) -> Option<Arc<Service>> {
        self.service.lock().clone()
    }

    /// Collects the inputs for all health checks, which may wait briefly for a quorum.
    pub async fn facts(&self) -> Facts {
        match self.service() {
            Some(service) => service.facts().await,
            None => Facts::of(&self.activity),
        }
    }

    /// Sets or clears the current service.
    pub(crate) fn set_service(&self, service: Option<Arc<Service>>) {
        let before = std::mem::replace(&mut *self.service.lock(), service);
        // Dropping the old service can be slow, so do it outside the lock.
        drop(before);
    }
}

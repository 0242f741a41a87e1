//! Stores the node's latest evaluation of cluster health, for checks, metrics and reports.

use std::collections::BTreeMap;

use tokio::sync::watch;

use crate::health::{ClusterState, Evaluation};
use crate::lock::Mutex;
use crate::proto::report::Start;

/// The latest health evaluation.
#[derive(Default)]
pub struct Findings {
    last: Mutex<Last>,
    write_stall: watch::Sender<bool>,
}

#[derive(Default)]
struct Last {
    evaluation: Evaluation,
    /// How each member was started, according to its last report.
    starts: BTreeMap<u64, Start>,
}

impl Findings {
    /// The latest health evaluation. It has no findings until the first evaluation has run.
    pub fn newest(&self) -> Evaluation {
        self.last.lock().evaluation.clone()
    }

    /// Follows [`Evaluation::are_writes_stalled`].
    pub fn write_stall(&self) -> watch::Receiver<bool> {
        self.write_stall.subscribe()
    }

    /// The latest [`Evaluation::leader_lacks_disk_quorum`].
    pub(crate) fn leader_lacks_disk_quorum(&self) -> bool {
        self.last.lock().evaluation.leader_lacks_disk_quorum
    }

    /// How a member was last started, even if it is now down.
    pub(crate) fn start(&self, id: u64) -> Option<Start> {
        self.last.lock().starts.get(&id).cloned()
    }

    /// Stores a new evaluation, and the start information from the reports that it was based on.
    pub(crate) fn update(&self, facts: &ClusterState, evaluation: Evaluation) {
        let mut last = self.last.lock();
        for seen in &facts.members {
            let start = seen.report.as_ref().ok().and_then(|report| report.start.clone());
            last.starts.extend(start.map(|start| (seen.member.id, start)));
        }
        let is_stalled = evaluation.are_writes_stalled;
        self.write_stall.send_if_modified(|it| std::mem::replace(it, is_stalled) != is_stalled);
        last.evaluation = evaluation;
    }
}

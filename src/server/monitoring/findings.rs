//! Stores the node's latest evaluation of cluster health, for metrics and reports.

use std::collections::BTreeMap;

use crate::health::{ClusterState, Evaluation};
use crate::lock::Mutex;
use crate::proto::report::Start;

/// The latest health evaluation.
#[derive(Default)]
pub struct Findings(Mutex<Last>);

#[derive(Default)]
struct Last {
    evaluation: Evaluation,
    /// How each member was started, according to its last report.
    starts: BTreeMap<u64, Start>,
}

impl Findings {
    /// The latest health evaluation. It has no findings until the first evaluation has run.
    pub fn newest(&self) -> Evaluation {
        self.0.lock().evaluation.clone()
    }

    /// How a member was last started, even if it is now down.
    pub(crate) fn start(&self, id: u64) -> Option<Start> {
        self.0.lock().starts.get(&id).cloned()
    }

    /// Stores a new evaluation, and the start information from the reports that it was based on.
    pub(crate) fn update(&self, facts: &ClusterState, evaluation: Evaluation) {
        let mut last = self.0.lock();
        for seen in &facts.members {
            let start = seen.report.as_ref().ok().and_then(|report| report.start.clone());
            last.starts.extend(start.map(|start| (seen.member.id, start)));
        }
        last.evaluation = evaluation;
    }
}

//! A clone of a member's disk that runs next to the original, because its startup check reached
//! nobody.
//!
//! The clone has the member's identity, so its peers accept its messages. They respond on their own
//! connections, which lead to the original (see `addresses`). The original therefore receives
//! responses to requests that it never sent, and the clone must never lead or commit on its own.

use std::collections::BTreeSet;

use quicraft::node::{self, Input, Node, Opening, Output};
use quicraft::raft::Index;
use quicraft::store::Pace;
use quicraft::wal::Writer;

use crate::event::Event;
use crate::oracle::{NodeProgress, Violation};
use crate::world::{TICK_US, World};

/// The process of a clone.
pub(crate) struct RunningClone {
    node: Node,
    writer: Writer,
    input: Input,
    seen: NodeProgress,
}

impl World {
    /// Starts a clone of a running node's disk, which is in the state after a power cut.
    pub(crate) fn start_clone(&mut self, node: usize) -> Result<(), Violation> {
        // A clone could advertise a feature level that its downgraded original does not support.
        let has_clones = self.options.has_clones && !self.options.is_rolling;
        let host = &self.hosts[node];
        let original = host.process.as_ref().map(|process| process.node.core());
        let has_joined = original.is_some_and(|core| core.durable_index() > Index(0));
        let is_intact = !host.was_wiped && !host.is_corrupt && !host.may_be_full();
        let is_member = self.oracle.is_bootstrapped() && has_joined && is_intact;
        if !has_clones || !is_member || host.images.clone.is_some() {
            return Ok(());
        }
        let Ok(Opening::Ready(opened)) = node::open(self.options_on(node, &host.image())) else {
            return Err(format!("a clone of n{} does not start", node + 1));
        };
        let node::Opened { node: clone, writer, .. } = *opened;
        // Only the startup check can stop the clone of a node that is a quorum by itself.
        if clone.core().membership().has_quorum(&BTreeSet::from([clone.core().id()])) {
            return Ok(());
        }
        self.coverage.count("image: clone started next to its original");
        let input = Input::default();
        let clone = RunningClone { node: clone, writer, input, seen: NodeProgress::default() };
        self.hosts[node].images.clone = Some(Box::new(clone));
        self.schedule(0, Event::CloneTick { node });
        Ok(())
    }

    /// Runs one turn of a clone, and checks it like a member. Healing stops all clones.
    pub(crate) fn tick_clone(&mut self, node: usize) -> Result<(), Violation> {
        let host = &mut self.hosts[node];
        let Some(mut clone) = host.images.clone.take().filter(|_| !self.is_healed) else {
            return Ok(());
        };
        clone.input.ticks += 1;
        clone.input.now_ms = host.wall_ms;
        clone.input.clock_ms = self.oracle.clock.now_us / 1000;
        let in_clone = |problem: String| format!("the clone of n{}: {problem}", node + 1);
        let output = clone.turn().map_err(in_clone)?;
        let checked = self.oracle.check(CLONE, &clone.node, &mut clone.seen, &mut self.coverage);
        checked.map_err(in_clone)?;
        for (message, batches) in output.messages {
            self.coverage.count("image: clone sent a message");
            self.send(&message, &batches);
        }
        self.hosts[node].images.clone = Some(clone);
        self.schedule(TICK_US, Event::CloneTick { node });
        Ok(())
    }
}

impl RunningClone {
    /// Runs a turn whose disk work completes at once. Snapshots fail.
    fn turn(&mut self) -> Result<Output, Violation> {
        let mut output = Output::default();
        self.node.step_in(&mut self.input, &mut output);
        let work = std::mem::take(&mut output.log_work);
        if !work.is_empty() {
            let persisted = self.writer.write_and_sync(work).map_err(|error| error.to_string())?;
            self.input.persisted.push(persisted);
        }
        self.node.step_out(&mut output);
        output.responses.send();
        let compacted = output.compaction.take().map(|it| it.compaction.run(&Pace::default()).ok());
        self.input.compacted.extend(compacted);
        self.input.compacted.extend(output.catch_up.take().map(|part| Some(part.run())));
        self.input.value_reads.extend(output.value_reads.drain(..).map(|job| job.run()));
        self.input.checkpoints.extend(output.checkpoint.take().map(|_| None));
        Ok(output)
    }
}

/// The host index under which the oracle sees a clone: `n100` in its messages.
const CLONE: usize = 99;

//! The background job that reads a write's values and ranges. `value_reads` schedules it.

use std::sync::Arc;

use bytes::Bytes;

use super::range_counts::{RangeCount, RangeCounter};
use super::{ClientIdentity, Responder};
use crate::proto;
use crate::proto::command::Command;
use crate::raft::Index;
use crate::store::{PreparedWrite, ReadLimits, ReadMode, Reader, Unreadable};

/// Reads the values on which one write depends, on any thread.
pub struct ValueReadJob {
    pub(super) reader: Reader,
    pub(super) counter: RangeCounter,
    pub(super) purpose: Purpose,
}

/// A finished [`ValueReadJob`].
pub struct ValueReadResult {
    pub(super) purpose: Purpose,
    pub(super) prepared: Result<Option<Box<PreparedWrite>>, Unreadable>,
}

pub(super) enum Purpose {
    Propose(ClientWrite),
    Apply(Index, Bytes),
}

/// A write that has not been admitted yet.
pub(super) struct ClientWrite {
    pub(super) responder: Responder,
    pub(super) client: Arc<ClientIdentity>,
    pub(super) command: Bytes,
    /// The result of a job that has counted the write's ranges.
    pub(super) ranges: Option<RangeCount>,
}

impl Purpose {
    fn command(&self) -> &Bytes {
        let (Purpose::Propose(ClientWrite { command, .. }) | Purpose::Apply(_, command)) = self;
        command
    }
}

impl ValueReadJob {
    pub fn run(self) -> ValueReadResult {
        let ValueReadJob { reader, counter, mut purpose } = self;
        let command = purpose.command().clone();
        let Ok(Command::Write { op, .. } | Command::WriteOnce { op, .. }) =
            proto::decode(&command, "command")
        else {
            unreachable!("only a valid write reads values")
        };

        let at = reader.revision();
        let prepared = match &mut purpose {
            Purpose::Propose(write) => match write.ranges.insert(counter.count(&reader, &op)) {
                RangeCount::Excessive => Ok(None),
                RangeCount::Deletes { .. } => {
                    reader.check_values(&op, at, ReadMode::Blocking).map(|()| None)
                }
            },
            Purpose::Apply(..) => reader.prepare(&op, at, &mut { ReadLimits::NONE }).map(Some),
        };
        ValueReadResult { purpose, prepared }
    }
}

impl ValueReadResult {
    /// The size of the encoded write.
    pub fn command_bytes(&self) -> usize {
        self.purpose.command().len()
    }
}

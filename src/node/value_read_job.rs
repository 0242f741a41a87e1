//! The background job that reads a write's values. `value_reads` schedules it.

use std::sync::Arc;

use bytes::Bytes;

use super::{ClientIdentity, Responder};
use crate::proto;
use crate::proto::command::{Command, Revision};
use crate::raft::Index;
use crate::store::{PreparedWrite, ReadMode, Reader, Unreadable};

/// Reads the values on which one write depends, on any thread.
pub struct ValueReadJob {
    pub(super) reader: Reader,
    pub(super) at: Revision,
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
}

impl Purpose {
    fn command(&self) -> &[u8] {
        let (Purpose::Propose(ClientWrite { command, .. }) | Purpose::Apply(_, command)) = self;
        command
    }
}

impl ValueReadJob {
    pub fn run(self) -> ValueReadResult {
        let ValueReadJob { reader, at, purpose } = self;
        let mode = ReadMode::Blocking;
        let prepared = match proto::decode(purpose.command(), "command") {
            Ok(Command::Write { op, .. } | Command::WriteOnce { op, .. }) => match purpose {
                Purpose::Propose(_) => reader.check_values(&op, at, mode).map(|()| None),
                Purpose::Apply(..) => reader.prepare(&op, at, mode).map(Some),
            },
            _ => unreachable!("only a valid write reads values"),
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

//! The cluster that receives a migration, and this process's position in it.

use super::error::{Error, Result};
use crate::client::Client;
use crate::migration::Batch;
use crate::proto::migration::{MigrationOp, MigrationStatus, Runner};
use crate::random;

pub(super) struct Target {
    pub(super) client: Client,
    /// The target's revision. After an error, it is unknown until the next [`Target::begin`].
    pub(super) revision: u64,
    pub(super) runner: Runner,
    /// Whether the target has accepted `runner`.
    has_begun: bool,
}

impl Target {
    pub(super) fn new(client: Client) -> Target {
        let runner = Runner { id: random::number(), attempt: 0 };
        Target { client, revision: 0, runner, has_begun: false }
    }

    /// Starts or resumes the migration. No earlier request can be applied afterwards.
    pub(super) async fn begin(&mut self, source: u64) -> Result<MigrationStatus> {
        self.runner.attempt += u64::from(std::mem::take(&mut self.has_begun));
        self.send(MigrationOp::Begin { source }).await?;
        self.has_begun = true;
        let status = self.status().await?;
        self.revision = status.revision;
        Ok(status)
    }

    pub(super) async fn status(&self) -> Result<MigrationStatus> {
        let status = self.client.migration().await?;
        status.ok_or_else(|| Error::refused("the cluster was replaced during the migration"))
    }

    /// Applies a batch, unless it is empty.
    pub(super) async fn apply(&mut self, batch: Batch) -> Result {
        let Batch { after, revision, records, bytes } = batch.deduplicated();
        let limit = self.client.value_bytes_max().unwrap_or(0);
        let part_bytes = limit.clamp(PART_BYTES_MIN, PART_BYTES_MAX) as usize;
        let mut offset = 0;
        for part in bytes.chunks(part_bytes) {
            let end = offset + part.len() as u64;
            self.send(if end < bytes.len() as u64 {
                MigrationOp::Stage { offset, part }
            } else {
                MigrationOp::Apply { after, records, offset, part }
            })
            .await?;
            offset = end;
        }
        self.revision = revision;
        Ok(())
    }

    /// Ends the migration at the current revision, which makes the cluster writable.
    pub(super) async fn finish(&self) -> Result {
        self.send(MigrationOp::Finish { revision: self.revision }).await
    }

    async fn send(&self, op: MigrationOp<'_>) -> Result {
        Ok(self.client.migrate(self.runner, op).await??)
    }
}

/// A part of this size fits into a request with any `value_max`.
const PART_BYTES_MIN: u64 = 16 << 10;
const PART_BYTES_MAX: u64 = 2 << 20;

//! The steps that write bulk data, up to the size of the disks.

use super::Run;
use crate::clients::grpc::Connection;
use crate::clients::messages::{StatusRequest, StatusResponse};
use crate::clients::workload::BATCHES_PER_LOAD;
use crate::clients::writes::INCOMPRESSIBLE_LENGTH;
use crate::plan::state::State;
use crate::{Result, ensure, eventually};

/// Consecutive keys belong to different groups, so every value file has keys of each group.
const GROUPS: usize = 5;
const BATCHES_PER_PREFIX: usize = 8;

impl Run {
    pub(super) async fn load(&self, index: usize) -> Result {
        for batch in index * BATCHES_PER_LOAD..(index + 1) * BATCHES_PER_LOAD {
            self.write_until_accepted(async |it| self.clients.write_batch(it, batch).await).await?;
        }
        Ok(())
    }

    /// Writes until the disks are full, deletes 20% of the keys, and writes half of that again.
    pub(super) async fn fill(&mut self, next: &State) -> Result {
        let mut batches = 0;
        self.unread_lists.clear();
        while self.try_write(async |it| self.write_filler(it, batches).await).await? {
            batches += 1;
        }
        self.stall_readers(next).await?;
        // The range excludes the rejected batch, which an earlier attempt may have written.
        let (group, end) = (self.state.fills, batches + 1);
        let keys = format!("filler/{group}/")..self.filler_key(batches, group);
        let delete = async |it: &Connection| {
            self.clients.delete(&it.with_long_timeout(), keys.clone()).await
        };
        self.at(self.endpoint(), "deletes keys on a full disk", delete).await?;
        self.compact().await?;
        for batch in end..=end + batches / GROUPS / 2 {
            self.write_until_accepted(async |it| self.write_filler(it, batch).await).await?;
        }
        Ok(())
    }

    /// Writes three keys of each group.
    async fn write_filler(&self, connection: &Connection, batch: usize) -> Result {
        let keys = (0..3 * GROUPS).map(|number| self.filler_key(batch, number));
        self.clients.put_all(connection, keys.collect(), INCOMPRESSIBLE_LENGTH).await
    }

    /// Within a group, the keys sort in the order in which they are written.
    fn filler_key(&self, batch: usize, number: usize) -> String {
        let (group, prefix) = (number % GROUPS, batch / BATCHES_PER_PREFIX);
        format!("filler/{group}/{}/{prefix:03}/{batch:04}-{number:02}", self.state.fills)
    }

    async fn write_until_accepted(&self, write: impl AsyncFn(&Connection) -> Result) -> Result {
        eventually("the free space is usable", async || {
            let lists = self.unread_lists.len();
            ensure!(self.try_write(&write).await?, "the disks are full, with {lists} unread lists");
            Ok(())
        })
        .await
    }

    /// Returns false if there is no space. Slow fsyncs may delay the write, but not make it fail.
    async fn try_write(&self, write: impl AsyncFn(&Connection) -> Result) -> Result<bool> {
        self.at(self.endpoint(), "accepts or rejects new data", async |connection| {
            let must_succeed = self.state.has_only_slow_fsyncs();
            let term = if must_succeed { Some(raft_term(connection).await?) } else { None };
            let Err(error) = write(&connection.with_long_timeout()).await else { return Ok(true) };
            if error.to_string().contains("space") {
                return Ok(false);
            }
            // A member with a full disk asks clients to retry while it is still reclaiming space.
            let awaits_space = error.to_string().contains("too many requests")
                && self.deployment.lab[connection.machine].is_nearly_full();
            // An election makes writes fail in etcd too.
            if must_succeed && !awaits_space && term == Some(raft_term(connection).await?) {
                let violation = format!("a write fails while fsyncs are slow: {error}");
                self.clients.report(connection.machine, Err(violation.into()));
            }
            Err(error)
        })
        .await
    }
}

pub(super) async fn raft_term(connection: &Connection) -> Result<u64> {
    let status: StatusResponse = connection.call("Maintenance/Status", StatusRequest {}).await?;
    ensure!(status.leader != 0, "there is no leader");
    Ok(status.raft_term)
}

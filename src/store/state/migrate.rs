//! Applies the commands of a live migration ([`MigrationOp`]).
//!
//! # Invariants
//!
//! - While a migration is in progress, only its batches change keys, leases and etcd users.
//! - A batch is atomic (see `migration_batch`).

use std::sync::Arc;

use serde_bytes::ByteBuf;

use super::migration::Migration;
use super::progress::MigrationBatch;
use super::slice::Unfinished;
use super::write::WriteContext;
use crate::proto::command::{Outcome, Revision};
use crate::proto::limits::MIGRATION_BATCH_BYTES_MAX;
use crate::proto::migration::{MigrationOp, MigrationRefusal, Phase, Runner};

type Result<T = (), E = MigrationRefusal> = std::result::Result<T, E>;

impl WriteContext<'_> {
    /// Applies a step of a migration.
    pub(super) fn migrate(
        &mut self,
        runner: Runner,
        op: &MigrationOp<'_>,
    ) -> Result<Outcome, Unfinished> {
        let applied = match *op {
            MigrationOp::Begin { source } => self.begin(runner, source),
            MigrationOp::Stage { offset, part } => self.stage(runner, offset, part),
            MigrationOp::Apply { after, records, offset, part } => {
                let batch = match self.progress.batch.take() {
                    Some(unfinished) => Ok(unfinished),
                    None => self
                        .take_staged(runner, after, offset)
                        .map(|staged| Box::new(MigrationBatch::new(staged, part, records))),
                };
                match batch {
                    Ok(batch) => self.apply_batch(batch)?,
                    Err(refusal) => Err(refusal),
                }
            }
            MigrationOp::Finish { revision } => self.end(runner, revision),
        };
        Ok(applied.map_or_else(Outcome::MigrationRefused, |()| Outcome::Done))
    }

    fn begin(&mut self, runner: Runner, source: u64) -> Result {
        let Some(current) = &self.metadata.migration else {
            let is_empty = self.progress.revision == Revision::default()
                && self.leases.len() == 0
                && self.metadata.users.is_empty()
                && self.metadata.roles.is_empty();
            require(is_empty, MigrationRefusal::NotEmpty)?;
            let (phase, staged) = (Phase::Loading, Vec::new());
            let migration = Migration { source, phase, auth_revision: 0, runner, staged };
            Arc::make_mut(self.metadata).migration = Some(migration);
            return Ok(());
        };
        require(current.source == source, MigrationRefusal::OtherSource)?;
        require(current.is_in_progress(), MigrationRefusal::Finished)?;
        let is_own = runner.id == current.runner.id;
        let attempt_is_valid =
            if is_own { runner.attempt >= current.runner.attempt } else { runner.attempt == 0 };
        require(attempt_is_valid, MigrationRefusal::Superseded)?;
        self.update_migration(|migration| {
            (migration.runner, migration.staged) = (runner, Vec::new())
        });
        Ok(())
    }

    fn stage(&mut self, runner: Runner, offset: u64, part: &[u8]) -> Result {
        let staged_bytes = self.migration_of(runner)?.staged_bytes();
        require(staged_bytes == offset, MigrationRefusal::OutOfOrder)?;
        let fits = offset + part.len() as u64 <= MIGRATION_BATCH_BYTES_MAX;
        require(fits && !part.is_empty(), MigrationRefusal::Invalid)?;
        self.update_migration(|migration| migration.staged.push(Arc::new(ByteBuf::from(part))));
        Ok(())
    }

    fn end(&mut self, runner: Runner, revision: u64) -> Result {
        self.check_position(runner, revision)?;
        let is_loaded = self.migration_of(runner)?.phase == Phase::Following;
        require(is_loaded, MigrationRefusal::OutOfOrder)?;
        let phase = Phase::Finished { revision };
        self.update_migration(|migration| {
            (migration.phase, migration.staged) = (phase, Vec::new())
        });
        Ok(())
    }

    /// The migration, if it is in progress and driven by `runner`.
    fn migration_of(&self, runner: Runner) -> Result<&Migration> {
        let migration = self.metadata.migration.as_ref().ok_or(MigrationRefusal::OutOfOrder)?;
        require(migration.is_in_progress(), MigrationRefusal::Finished)?;
        require(migration.runner == runner, MigrationRefusal::Superseded)?;
        Ok(migration)
    }

    fn check_position(&self, runner: Runner, revision: u64) -> Result {
        self.migration_of(runner)?;
        require(self.progress.revision.0 == revision, MigrationRefusal::OutOfOrder)
    }

    pub(super) fn update_migration(&mut self, change: impl FnOnce(&mut Migration)) {
        change(Arc::make_mut(self.metadata).migration.as_mut().expect("a migration has begun"));
    }

    /// Takes the `offset` staged bytes of the batch that follows the revision `after`.
    fn take_staged(
        &mut self,
        runner: Runner,
        after: u64,
        offset: u64,
    ) -> Result<Vec<Arc<ByteBuf>>> {
        self.check_position(runner, after)?;
        require(self.migration_of(runner)?.staged_bytes() == offset, MigrationRefusal::OutOfOrder)?;
        let mut staged = Vec::new();
        if offset > 0 {
            self.update_migration(|migration| staged = std::mem::take(&mut migration.staged));
        }
        Ok(staged)
    }
}

fn require(condition: bool, otherwise: MigrationRefusal) -> Result {
    if condition { Ok(()) } else { Err(otherwise) }
}

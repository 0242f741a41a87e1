//! Deletes WAL segments that are no longer needed.

use super::Error;
use super::segment::{Extent, TORN, path, segment_path};
use super::writer::Writer;
use crate::raft::Index;

impl Writer {
    /// Carries out a pending purge. A segment is deleted if a reset made it obsolete, or if all its
    /// entries are below the purge index and covered by a durable snapshot. The mark is updated
    /// first, so a crash leaves only files that the next recovery deletes.
    pub(super) fn purge(&mut self) -> Result<(), Error> {
        let Some(below) = self.undone.purge_below else { return Ok(()) };
        let covered = self.snapshot.map_or(Index(0), |snapshot| snapshot.0.next());
        let below = below.min(covered);
        // A reset that is still waiting for disk space is not durable.
        let dead_before = if self.undone.carried.is_empty() { self.dead_before } else { 0 };
        let others = self.segments.len().saturating_sub(1);
        let is_needless = |it: &&Extent| it.seq < dead_before || it.index_max < below;
        let count = self.segments.iter().take(others).take_while(is_needless).count();
        let removed: Vec<Extent> = self.segments.drain(..count).collect();
        if count > 0 && !self.sync_mark()? {
            removed.into_iter().rev().for_each(|extent| self.segments.push_front(extent));
            return Ok(());
        }
        self.undone.purge_below =
            self.undone.purge_below.filter(|_| !self.undone.carried.is_empty());
        for Extent { seq, .. } in &removed {
            self.home.disk.remove(&segment_path(&self.home.dir, *seq))?;
            match self.home.disk.remove(&path(&self.home.dir, *seq, TORN)) {
                Err(e) if !e.is_not_found() => return Err(e.into()),
                Ok(()) | Err(_) => {}
            }
        }
        if count > 0 {
            self.home.disk.sync_dir(&self.home.dir)?;
        }
        Ok(())
    }
}

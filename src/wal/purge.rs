//! Deletes WAL segments that are no longer needed.

use super::Error;
use super::segment::{SegmentInfo, TORN, path, segment_path};
use super::writer::Writer;
use crate::raft::Index;

impl Writer {
    /// Carries out a pending purge. A segment is deleted if a reset made it obsolete, or if all its
    /// entries are below the purge index and covered by a durable snapshot. The mark is updated
    /// first, so a crash leaves only files that the next recovery deletes.
    pub(super) fn purge(&mut self) -> Result<(), Error> {
        let Some(below) = self.unsynced.purge_below else { return Ok(()) };
        let covered = self.snapshot.map_or(Index(0), |snapshot| snapshot.0.next());
        let below = below.min(covered);
        // A reset that is still waiting for disk space is not durable.
        let obsolete_before =
            if self.unsynced.carried.is_empty() { self.obsolete_before } else { 0 };
        let others = self.segments.len().saturating_sub(1);
        let is_obsolete = |it: &&SegmentInfo| it.seq < obsolete_before || it.index_max < below;
        let count = self.segments.iter().take(others).take_while(is_obsolete).count();
        let removed: Vec<SegmentInfo> = self.segments.drain(..count).collect();
        if count > 0 && !self.sync_mark()? {
            removed.into_iter().rev().for_each(|extent| self.segments.push_front(extent));
            return Ok(());
        }
        self.unsynced.purge_below =
            self.unsynced.purge_below.filter(|_| !self.unsynced.carried.is_empty());
        for SegmentInfo { seq, .. } in &removed {
            self.log_dir.disk.remove(&segment_path(&self.log_dir.dir, *seq))?;
            match self.log_dir.disk.remove(&path(&self.log_dir.dir, *seq, TORN)) {
                Err(e) if !e.is_not_found() => return Err(e.into()),
                Ok(()) | Err(_) => {}
            }
        }
        if count > 0 {
            self.log_dir.disk.sync_dir(&self.log_dir.dir)?;
        }
        Ok(())
    }
}

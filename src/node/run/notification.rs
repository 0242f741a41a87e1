//! Decides whether a report of the sync thread needs a turn of its own.
//!
//! Every report is queued, and the driver collects it in its next turn. A notification only makes
//! that turn start earlier.

use crate::wal::{DiskSpace, Ordinal, Record};

/// What the sync thread has taken from its queue.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum SyncWork {
    /// No records.
    Idle,
    /// Only commit index records, for which no request waits.
    CommitIndex,
    /// At least one other record.
    Records,
}

impl SyncWork {
    pub(super) fn of(records: &[(Ordinal, Record)]) -> SyncWork {
        if records.is_empty() {
            SyncWork::Idle
        } else if records.iter().all(|(_, record)| matches!(record, Record::Committed { .. })) {
            SyncWork::CommitIndex
        } else {
            SyncWork::Records
        }
    }
}

/// Whether the driver is notified of a report.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Notification {
    /// Nothing waits for the report, so it does not count as a completed fsync.
    Unneeded,
    /// The report counts as a completed fsync, but the driver does not await one.
    Suppressed,
    Required,
}

impl Notification {
    /// Decides from the work, the disk space before and after it, and
    /// [`Reports::is_sync_silent`](super::Reports::is_sync_silent).
    pub(super) fn decide(
        work: SyncWork,
        space_before: DiskSpace,
        space_after: DiskSpace,
        is_sync_silent: bool,
    ) -> Notification {
        let stays_available =
            space_before == DiskSpace::Available && space_after == DiskSpace::Available;

        match work {
            SyncWork::CommitIndex => Notification::Unneeded,
            // The report is only a new measurement of the free space.
            SyncWork::Idle if stays_available => Notification::Unneeded,
            // The disk is or was full, so records that waited for space may now be durable.
            SyncWork::Idle => Notification::Required,
            SyncWork::Records if is_sync_silent => Notification::Suppressed,
            SyncWork::Records => Notification::Required,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::raft::{Index, Term};

    #[test]
    fn work_is_classified_by_its_records() {
        let commit = || (Ordinal(1), Record::Committed { index: Index(1), term: Term(1) });
        let purge = || (Ordinal(2), Record::Purge { below: Index(1) });

        assert_eq!(SyncWork::of(&[]), SyncWork::Idle);
        assert_eq!(SyncWork::of(&[commit(), commit()]), SyncWork::CommitIndex);
        assert_eq!(SyncWork::of(&[purge()]), SyncWork::Records);
        assert_eq!(SyncWork::of(&[commit(), purge()]), SyncWork::Records);
    }

    #[test]
    fn only_awaited_records_and_idle_rounds_on_a_full_disk_notify_the_driver() {
        use DiskSpace::Available;
        use Notification::{Required, Suppressed, Unneeded};
        use SyncWork::{CommitIndex, Idle, Records};

        for full in [DiskSpace::Low, DiskSpace::Exhausted] {
            // The work, the space before and after it, and the result if awaited and if silent.
            let table = [
                (Records, Available, Available, Required, Suppressed),
                (Records, Available, full, Required, Suppressed),
                (Records, full, Available, Required, Suppressed),
                (Records, full, full, Required, Suppressed),
                (CommitIndex, Available, Available, Unneeded, Unneeded),
                (CommitIndex, Available, full, Unneeded, Unneeded),
                (CommitIndex, full, Available, Unneeded, Unneeded),
                (CommitIndex, full, full, Unneeded, Unneeded),
                (Idle, Available, Available, Unneeded, Unneeded),
                (Idle, Available, full, Required, Required),
                (Idle, full, Available, Required, Required),
                (Idle, full, full, Required, Required),
            ];

            for (work, before, after, if_awaited, if_silent) in table {
                let decide = |is_silent| Notification::decide(work, before, after, is_silent);
                assert_eq!(decide(false), if_awaited, "awaited: {work:?}, {before:?} to {after:?}");
                assert_eq!(decide(true), if_silent, "silent: {work:?}, {before:?} to {after:?}");
            }
        }
    }
}

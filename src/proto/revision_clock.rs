//! The clock from which a restored or forced cluster takes its first revision.
//!
//! The restored state cannot know which revisions the old cluster and earlier restores have used.
//! The clock exceeds them all, provided that no cluster has averaged more than 100,000 revisions
//! per second since its own restore.
//!
//! | Revisions | Clock | Used for |
//! |---|---|---|
//! | Short | Steps of 10 µs since 2026 | All new clusters. Lua encodes only 14 digits, which last until 2057 |
//! | Long | Unix microseconds, with 16 digits | A state whose revision is already long, and must not decrease |

use super::command::Revision;

/// The first revision of a successor to a cluster that is known to have reached `old`.
pub fn first_revision(old: Revision, now_us: u64) -> Revision {
    let now = if is_long(old) { Revision(now_us) } else { short_revision(now_us) };
    if now > old { now } else { old.plus(SKIPPED_IF_CLOCK_IS_BEHIND) }
}

/// Whether the revisions `from..to` may include those that [`first_revision`] has skipped.
pub(crate) fn may_span_restore(from: u64, to: u64) -> bool {
    to >= SKIPPED_IF_CLOCK_IS_BEHIND && to.saturating_sub(from) >= SKIPPED_MIN
}

/// The short revision at a time in Unix microseconds.
pub fn short_revision(time_us: u64) -> Revision {
    Revision(time_us.saturating_sub(EPOCH_US) / STEP_US)
}

/// Whether a revision has at least 16 digits.
pub fn is_long(revision: Revision) -> bool {
    revision.0 >= LONG_MIN
}

/// The time at which the clock reaches a short revision, in Unix microseconds. `None` for a long
/// revision, and for one that is too low to come from a correct clock.
pub fn time_us(revision: Revision) -> Option<u64> {
    (SHORT_MIN..LONG_MIN).contains(&revision.0).then(|| EPOCH_US + revision.0 * STEP_US)
}

/// 2026-01-01T00:00:00Z.
const EPOCH_US: u64 = 1_767_225_600_000_000;
const STEP_US: u64 = 10;
const SHORT_MIN: u64 = 10_u64.pow(11);
const LONG_MIN: u64 = 10_u64.pow(15);
/// The clock's advance in 0.1 s, which is less than the time between two restores of a cluster.
const SKIPPED_MIN: u64 = 100_000 / STEP_US;
/// The revisions to skip if the old revision is ahead of this machine's clock: more than three
/// hours of writes at 90,000 per second.
const SKIPPED_IF_CLOCK_IS_BEHIND: u64 = 1_000_000_000;

#[cfg(test)]
mod tests {
    use super::*;

    const YEAR_US: u64 = 31_557_600_000_000;
    const NOW_US: u64 = EPOCH_US + YEAR_US;

    #[test]
    fn a_restore_every_day_for_30_years_reuses_no_revision_and_keeps_14_digits() {
        let mut reached = Revision(7);
        for now_us in (NOW_US..NOW_US + 30 * YEAR_US).step_by(86_400_000_000) {
            let first = first_revision(reached, now_us);
            assert_eq!(first_revision(Revision(7), now_us), first, "the oldest backup");
            assert!(first > reached && first.0 < 10_u64.pow(14));
            assert_eq!(time_us(first), Some(now_us));
            reached = first.plus(86_400 * 99_000);
        }
    }

    #[test]
    fn a_revision_never_decreases() {
        assert_eq!(first_revision(Revision(NOW_US), NOW_US + 5), Revision(NOW_US + 5));
        for old in [Revision(7), short_revision(NOW_US), Revision(NOW_US)] {
            assert_eq!(first_revision(old, 0), old.plus(SKIPPED_IF_CLOCK_IS_BEHIND));
        }
    }
}

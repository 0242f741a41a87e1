//! The `NOSPACE` alarm that a member reports for a full store or disk.
//!
//! Unlike etcd's alarm, it blocks nothing: writes succeed again as soon as there is space. etcd's
//! recovery procedure ends by disarming the alarm, and expects to find it before and not
//! afterwards. An alarm that was listed or disarmed therefore stays in that state until the next
//! write.

use crate::lock::Mutex;
use crate::server::Service;

pub(super) struct SpaceAlarm {
    /// Whether a listed alarm outlasts its cause, as it does with etcd's flags.
    is_latching: bool,
    latch: Mutex<Option<Latch>>,
}

struct Latch {
    full_member: Option<u64>,
    writes: [u64; 2],
}

impl SpaceAlarm {
    pub(super) fn new(is_latching: bool) -> SpaceAlarm {
        SpaceAlarm { is_latching, latch: Mutex::default() }
    }

    /// The ID of the node for which the alarm is raised, if it is.
    pub(super) fn member(&self, service: &Service) -> Option<u64> {
        let (full_member, writes) = (service.full_member(), write_counts(service));
        let mut latch = self.latch.lock();
        latch.take_if(|latch| latch.writes != writes);
        if self.is_latching && full_member.is_some() {
            latch.get_or_insert(Latch { full_member, writes });
        }
        latch.as_ref().map_or(full_member, |latch| latch.full_member)
    }

    pub(super) fn disarm(&self, service: &Service) {
        *self.latch.lock() = Some(Latch { full_member: None, writes: write_counts(service) });
    }
}

/// Numbers of which one changes with every write, whether or not it succeeds.
fn write_counts(service: &Service) -> [u64; 2] {
    [service.position().revision, service.metrics.failed_writes()]
}

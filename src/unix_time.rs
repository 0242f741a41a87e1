//! Converts wall-clock times to Unix time. The caller reads the clock.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

/// The time since the Unix epoch; zero for an earlier time.
pub(crate) fn unix_time(time: SystemTime) -> Duration {
    time.duration_since(UNIX_EPOCH).unwrap_or_default()
}

/// [`unix_time`] in milliseconds.
pub(crate) fn unix_ms(time: SystemTime) -> u64 {
    u64::try_from(unix_time(time).as_millis()).unwrap_or(u64::MAX)
}

/// [`unix_time`] in microseconds.
#[cfg(feature = "server")]
pub(crate) fn unix_us(time: SystemTime) -> u64 {
    u64::try_from(unix_time(time).as_micros()).unwrap_or(u64::MAX)
}

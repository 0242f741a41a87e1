//! Counts slow requests by cause. Both the node's thread and the API threads write these counters.

use std::fmt;

use super::Counter;

/// The cause of a slow request, as classified by `server/monitoring/slow.rs`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Cause {
    /// A WAL fsync.
    Disk,
    /// The round trip to another node.
    Network,
    /// Waiting behind earlier requests.
    Queue,
    /// Processing on this node.
    Cpu,
    /// The client, or the network path to it.
    Client,
}

impl fmt::Display for Cause {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(CAUSES[*self as usize])
    }
}

/// The number of slow requests for each cause.
#[derive(Debug, Default)]
pub struct SlowRequests([Counter; CAUSES.len()]);

impl SlowRequests {
    /// Counts slow requests with this cause.
    pub fn count(&self, cause: Cause, requests: u64) {
        self.0[cause as usize].add_shared(requests);
    }

    /// The name and count of each cause.
    pub fn counts(&self) -> impl Iterator<Item = (&'static str, u64)> {
        CAUSES.into_iter().zip(self.0.iter().map(Counter::get))
    }
}

/// Label values, in the order of [`Cause`].
const CAUSES: [&str; 5] = ["disk", "network", "queue", "cpu", "client"];

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn slow_requests_are_counted_by_their_cause() {
        let slow = SlowRequests::default();
        for (cause, requests) in [(Cause::Disk, 2), (Cause::Client, 1), (Cause::Disk, 3)] {
            slow.count(cause, requests);
        }
        let counts: Vec<_> = slow.counts().filter(|&(_, count)| count > 0).collect();
        assert_eq!(counts, [("disk", 5), ("client", 1)]);
        assert_eq!(Cause::Client.to_string(), "client");
    }
}

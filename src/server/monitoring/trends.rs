//! Tracks how long problems persist: no leader, uncommitted entries, and lagging followers.
//!
//! [`Trends::record`] takes the node's status once per second. The resulting durations and each
//! follower's catch-up rate are inputs for [`crate::health`].
//!
//! A follower is not lagging if it has all entries that were in the log [`LAG_THRESHOLD_S`] seconds
//! ago, however busy the cluster is. An unknown match index is not reported as a lag.

use std::collections::{BTreeMap, VecDeque};

use crate::lock::Mutex;
use crate::proto::client::{PeerStatus, RoleName, Status};
use crate::proto::report::Behind;

/// The durations of ongoing problems.
#[derive(Default)]
pub(crate) struct Trends(Mutex<Seconds>);

#[derive(Default)]
struct Seconds {
    leaderless_since: Option<u64>,
    /// The commit index at the last sample but one, and at the last.
    commits: [u64; 2],
    /// The leader's last log index at each recent sample.
    ends: VecDeque<u64>,
    /// The time and last log index of each sample whose entries are still uncommitted.
    waiting: VecDeque<(u64, u64)>,
    behind: BTreeMap<u64, Lagging>,
}

/// A lagging follower.
#[derive(Default)]
struct Lagging {
    since_ms: u64,
    /// Recent samples of the follower's lag, as time and number of entries.
    lags: VecDeque<(u64, u64)>,
}

impl Trends {
    /// Records the status at the end of a second.
    pub(crate) fn record(&self, status: &Status, now_ms: u64) {
        let mut seconds = self.0.lock();
        match status.leader {
            Some(_) => seconds.leaderless_since = None,
            None => {
                seconds.leaderless_since.get_or_insert(now_ms);
            }
        }
        seconds.commits = [seconds.commits[1], status.commit_index];
        if status.role != RoleName::Leader {
            let Seconds { leaderless_since, commits, .. } = *seconds;
            *seconds = Seconds { leaderless_since, commits, ..Seconds::default() };
            return;
        }
        let is_new = seconds.waiting.back().is_none_or(|&(_, end)| end < status.last_log_index);
        if is_new && seconds.waiting.len() < SECONDS_MAX {
            seconds.waiting.push_back((now_ms, status.last_log_index));
        }
        seconds.waiting.retain(|&(_, end)| end > status.commit_index);
        // Followers lag if they lack the entry that was last `LAG_THRESHOLD_S` samples ago.
        let due = match seconds.ends.len() {
            LAG_THRESHOLD_S => seconds.ends.pop_front(),
            _ => None,
        };
        seconds.ends.push_back(status.last_log_index);
        let is_late =
            |peer: &&PeerStatus| peer.alive && due.is_some_and(|due| peer.match_index < due);
        let late: Vec<&PeerStatus> = status.peers.iter().filter(is_late).collect();
        seconds.behind.retain(|id, _| late.iter().any(|peer| peer.id == *id));
        for peer in late {
            let fresh = || Lagging { since_ms: now_ms, lags: VecDeque::new() };
            let late = seconds.behind.entry(peer.id).or_insert_with(fresh);
            if peer.match_index > 0 {
                let lag = status.last_log_index.saturating_sub(peer.match_index);
                late.lags.push_back((now_ms, lag));
                if late.lags.len() > LAGS_MAX {
                    late.lags.pop_front();
                }
            }
        }
    }

    /// The commit index of one to two seconds ago.
    pub(crate) fn earlier_commit_index(&self) -> u64 {
        self.0.lock().commits[0]
    }

    /// How long the node has been without a leader.
    pub(crate) fn leaderless_ms(&self, now_ms: u64) -> u64 {
        self.0.lock().leaderless_since.map_or(0, |since| now_ms.saturating_sub(since))
    }

    /// How long this leader's oldest uncommitted entry has been waiting for a quorum.
    pub(crate) fn uncommitted_ms(&self, now_ms: u64) -> u64 {
        let oldest = self.0.lock().waiting.front().copied();
        oldest.map_or(0, |(since, _)| now_ms.saturating_sub(since))
    }

    /// How far a follower is behind this leader, if it is lagging.
    pub(crate) fn behind(&self, id: u64, now_ms: u64) -> Option<Behind> {
        let seconds = self.0.lock();
        let late = seconds.behind.get(&id)?;
        let entries = late.lags.back().map(|&(_, lag)| lag);
        let for_ms = now_ms.saturating_sub(late.since_ms);
        Some(Behind { entries, for_ms, left_ms: late.left_ms(), ..Behind::default() })
    }
}

impl Lagging {
    /// Estimated time for the follower to catch up, if its lag is shrinking.
    fn left_ms(&self) -> Option<u64> {
        let (from_ms, first) = *self.lags.front()?;
        let (to_ms, last) = *self.lags.back()?;
        let gained = first.checked_sub(last).filter(|&gained| gained > 0)?;
        let took_ms = to_ms.saturating_sub(from_ms);
        let left_ms = u128::from(last) * u128::from(took_ms) / u128::from(gained);
        Some(u64::try_from(left_ms).unwrap_or(u64::MAX))
    }
}

/// The delay at which a follower counts as lagging. Equal to the clients' request timeout.
const LAG_THRESHOLD_S: usize = 5;
/// Maximum per-second samples kept to time uncommitted entries. Newer ones are dropped when full.
const SECONDS_MAX: usize = 64;
/// Number of seconds over which a follower's catch-up rate is measured.
const LAGS_MAX: usize = 10;

#[cfg(test)]
mod tests {
    use super::*;

    /// A leader's status with these last and commit indexes, and one follower's match index.
    fn status(last: u64, commit: u64, matched: u64) -> Status {
        let peers = vec![PeerStatus { id: 2, match_index: matched, alive: true }];
        let role = RoleName::Leader;
        let leader = Some(1);
        let last_log_index = last;
        let commit_index = commit;
        Status { role, leader, last_log_index, commit_index, peers, ..Status::default() }
    }

    /// Records one status per second.
    fn after(seconds: impl IntoIterator<Item = Status>) -> (Trends, u64) {
        let trends = Trends::default();
        let mut now_ms = 0;
        for status in seconds {
            now_ms += 1000;
            trends.record(&status, now_ms);
        }
        (trends, now_ms)
    }

    #[test]
    fn a_stalled_follower_lags_but_a_busy_one_does_not() {
        let (busy, now) = after((0..20).map(|s| status(s * 9000 + 9000, s * 9000, s * 9000)));
        assert_eq!((busy.behind(2, now), busy.uncommitted_ms(now)), (None, 0));
        let (idle, now) =
            after((0..20).map(|_| status(1_000_000_385, 1_000_000_385, 1_000_000_384)));
        let behind = idle.behind(2, now).unwrap();
        assert_eq!((behind.entries, behind.left_ms), (Some(1), None));
        assert_eq!(behind.for_ms, 14_000);
    }

    #[test]
    fn an_unknown_match_index_is_not_a_lag() {
        let (trends, now) = after((0..20).map(|_| status(1_000_000_385, 1_000_000_385, 0)));
        assert_eq!(trends.behind(2, now).unwrap().entries, None);
    }

    #[test]
    fn a_follower_that_catches_up_has_an_estimate() {
        let (trends, now) = after((0..20).map(|s| status(100_000, 100_000, 1 + s * 1000)));
        let behind = trends.behind(2, now).unwrap();
        assert_eq!((behind.entries, behind.left_ms), (Some(80_999), Some(80_999)));
    }

    #[test]
    fn uncommitted_time_starts_at_the_first_sample() {
        let (trends, now) =
            after((0..9).map(|s| status(100 + s, if s < 3 { 100 + s } else { 102 }, 100)));
        assert_eq!(trends.uncommitted_ms(now), 5000);
        trends.record(&status(109, 109, 109), now + 1000);
        assert_eq!(trends.uncommitted_ms(now + 1000), 0);
    }

    #[test]
    fn a_time_without_a_leader_is_counted() {
        let alone = Status { role: RoleName::Candidate, ..Status::default() };
        let (trends, now) = after([status(9, 9, 9), alone.clone(), alone.clone(), alone]);
        assert_eq!(trends.leaderless_ms(now), 2000);
    }
}

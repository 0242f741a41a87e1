//! Selects the clients that have their own series in the metrics.
//!
//! Free labels go to the busiest clients. Once all are taken, a client that is much busier than a
//! labeled one replaces it, at most once per [`REPLACE_INTERVAL`], which bounds the number of
//! series that Prometheus stores.
//!
//! Each increase of a client's counters is added to exactly one series, so no series decreases.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use crate::proto::usage::{ClientName, Load, Ranking};

#[derive(Default)]
pub(super) struct Labels {
    series: BTreeMap<ClientName, Load>,
    /// The series of all clients without a label.
    other: Load,
    replaced_at: Option<Instant>,
}

impl Labels {
    /// Adds an increase to the client's series.
    pub(super) fn add(&mut self, name: &ClientName, increase: Load) {
        *self.series.get_mut(name).unwrap_or(&mut self.other) += increase;
    }

    /// Adds each client's increase since the last scrape, and returns all series.
    pub(super) fn scrape(
        &mut self,
        mut increases: Vec<(&ClientName, Load)>,
        now: Instant,
    ) -> Ranking<ClientName, Load> {
        increases.retain(|(_, increase)| *increase != Load::default());
        increases.sort_by_key(|(_, increase)| Reverse(increase.rank()));
        self.assign(&increases, now);
        self.series.values_mut().chain([&mut self.other]).for_each(|load| load.watches = 0);
        increases.iter().for_each(|(name, increase)| self.add(name, *increase));
        Ranking { rows: self.series.clone().into_iter().collect(), other: self.other }
    }

    /// Gives labels to the busiest clients that have none. `increases` starts with the busiest.
    fn assign(&mut self, increases: &[(&ClientName, Load)], now: Instant) {
        for (name, increase) in increases {
            if self.series.contains_key(*name) {
                continue;
            }
            if self.series.len() >= LABELS_MAX {
                let rank = |labeled: &ClientName| {
                    let found = increases.iter().find(|(name, _)| *name == labeled);
                    found.map_or(0, |(_, increase)| increase.rank())
                };
                let is_due = self.replaced_at.is_none_or(|at| now >= at + REPLACE_INTERVAL);
                let least = self.series.keys().map(|it| (rank(it), it)).min();
                let least = least.filter(|(rank, _)| is_due && *rank < increase.rank() / 2);
                let Some(least) = least.map(|(_, name)| name.clone()) else { return };
                self.series.remove(&least);
                self.replaced_at = Some(now);
            }
            self.series.insert((*name).clone(), Load::default());
        }
    }
}

/// The most clients that have their own series at a time.
const LABELS_MAX: usize = 32;
const REPLACE_INTERVAL: Duration = Duration::from_secs(60);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_busy_client_gets_a_label_from_an_idle_one_once_per_interval() {
        let name = |number: u32| ClientName { client: number.to_string(), user: None };
        let names: Vec<ClientName> = (0..100).map(name).collect();
        let requests = |requests| Load { requests, ..Load::default() };
        let mut labels = Labels::default();
        let start = Instant::now();
        let first = labels.scrape(names.iter().map(|name| (name, requests(1))).collect(), start);
        assert_eq!((first.rows.len(), first.other), (LABELS_MAX, requests(68)));
        let mut scrape = |seconds| {
            let increases = vec![(&names[98], requests(100)), (&names[99], requests(500))];
            let series = labels.scrape(increases, start + Duration::from_secs(seconds));
            assert_eq!(series.rows.len(), LABELS_MAX);
            let of = |name| series.rows.iter().find(|row| row.0 == name).map(|it| it.1.requests);
            (of(name(98)), of(name(99)), series.other.requests)
        };
        assert_eq!(scrape(1), (None, Some(500), 168));
        assert_eq!(scrape(30), (None, Some(1000), 268));
        assert_eq!(scrape(61), (Some(100), Some(1500), 268));
    }
}

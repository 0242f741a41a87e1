//! A sequential reference for the store: a plain list of all changes.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;

use crate::proto::command::Revision;
use crate::proto::range::KeyRange;
use crate::store::{Change, Row};

/// A put, or a delete if there is no value.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Event {
    pub(crate) revision: Revision,
    pub(crate) key: String,
    pub(crate) value: Option<Vec<u8>>,
}

impl Event {
    pub(crate) fn of_change(change: &Change<'_>) -> Event {
        let value = change.value().map(|found| found.value.to_vec());
        Event { revision: change.revision(), key: text(change.key()), value }
    }

    pub(super) fn of_row(row: &Row<'_>) -> Event {
        Event { revision: row.revision, key: text(row.key), value: Some(row.value.to_vec()) }
    }
}

#[derive(Default)]
pub(crate) struct Reference {
    /// All events, in the order in which they are applied.
    events: Vec<Event>,
    /// The positions of each key's events.
    positions: BTreeMap<String, Vec<usize>>,
}

impl Reference {
    pub(super) fn add(&mut self, event: Event) {
        self.positions.entry(event.key.clone()).or_default().push(self.events.len());
        self.events.push(event);
    }

    /// The put that has written the key's value as of revision `at`.
    pub(super) fn get(&self, key: &str, at: Revision) -> Option<Event> {
        self.live(self.positions.get(key)?, at).cloned()
    }

    /// The puts that have written the values of these keys as of revision `at`, in key order.
    pub(super) fn rows(&self, keys: &KeyRange<'_>, at: Revision) -> Vec<&Event> {
        let from = self.positions.range(text(keys.from)..);
        let inside = from.take_while(|(key, _)| keys.contains(key.as_bytes()));
        inside.filter_map(|(_, positions)| self.live(positions, at)).collect()
    }

    /// The changes to these keys in these revisions.
    pub(crate) fn events(
        &self,
        keys: &KeyRange<'_>,
        revisions: RangeInclusive<Revision>,
    ) -> Vec<Event> {
        let first = self.events.partition_point(|event| event.revision < *revisions.start());
        let inside = self.events[first..].iter().take_while(|it| it.revision <= *revisions.end());
        inside.filter(|event| keys.contains(event.key.as_bytes())).cloned().collect()
    }

    /// The key of an event, which may have been deleted since.
    pub(super) fn key(&self, number: u64) -> String {
        self.events[number as usize % self.events.len()].key.clone()
    }

    fn live(&self, positions: &[usize], at: Revision) -> Option<&Event> {
        let mut newest_first = positions.iter().rev().map(|&position| &self.events[position]);
        newest_first.find(|event| event.revision <= at).filter(|event| event.value.is_some())
    }
}

fn text(key: &[u8]) -> String {
    String::from_utf8(key.to_vec()).unwrap()
}

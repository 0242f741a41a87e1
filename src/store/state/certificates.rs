//! The replicated table of the client certificates that the cluster has issued or seen in use.
//!
//! # Invariants
//!
//! - Recording is idempotent, so a node may repeat a write whose outcome it does not know.
//! - The table has at most [`CERTIFICATES_MAX`] records. A full table evicts the least recently
//!   used record of the client that has the most, so that one client cannot displace the others.
//! - An expired certificate is dropped once it no longer counts as in use, except that a client's
//!   last certificate stays for 30 days.

use std::cmp::Reverse;

use serde::{Deserialize, Serialize};

use crate::proto::author::{Author, Stamp};
use crate::proto::certificate_use::{CERTIFICATES_MAX, CertificateRecord, DAY_MS, TEXT_BYTES_MAX};
use crate::proto::users::UsersRefusal;

/// The known client certificates, sorted by [`CertificateRecord::key`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct CertificateTable(Vec<CertificateRecord>);

impl CertificateTable {
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// The records of each client, ordered by name and then by expiry time.
    pub fn by_client(&self) -> impl Iterator<Item = &[CertificateRecord]> {
        self.0.chunk_by(|a, b| a.name == b.name)
    }

    /// The records of one client, ordered by expiry time.
    pub fn of(&self, name: &str) -> &[CertificateRecord] {
        let rest = &self.0[self.0.partition_point(|it| *it.name < *name)..];
        &rest[..rest.partition_point(|it| it.name == name)]
    }

    /// The last certificate in the chain of renewals that starts with `serial`. A successor is the
    /// last certificate that was issued before its predecessor was recorded as renewed.
    pub fn latest_renewal(&self, name: &str, serial: &str) -> Option<&CertificateRecord> {
        let records = self.of(name);
        let first = records.iter().find(|it| it.serial == serial);
        let chain = std::iter::successors(first, |old| {
            let period = old.issued_ms.checked_add(1)?..=old.renewed_ms?;
            let issued = records.iter().filter(|it| period.contains(&it.issued_ms));
            issued.filter(|it| it.role == old.role).max_by_key(|it| it.issued_ms)
        });
        chain.last()
    }

    /// Replaces the abbreviated name of each client of an external CA with its common name.
    pub fn resolve_common_names(&self, stamps: &mut [(u64, Stamp)]) {
        for (_, stamp) in stamps {
            let Author::Client { name, .. } = &mut stamp.author else { continue };
            let known = self.of(name).first().and_then(|record| record.common_name.as_ref());
            // Parentheses mark the authors that are not clients.
            if let Some(common_name) = known.filter(|it| !it.starts_with('(')) {
                name.clone_from(common_name);
            }
        }
    }

    /// The table's record of the same certificate.
    pub fn get(&self, record: &CertificateRecord) -> Option<&CertificateRecord> {
        self.search(record).ok().map(|index| &self.0[index])
    }

    /// Adds a record, or merges it into the existing one, without enforcing the size limit.
    pub fn merge(&mut self, record: &CertificateRecord) {
        match self.search(record) {
            Ok(index) => self.0[index].merge(record),
            Err(index) => self.0.insert(index, record.clone()),
        }
    }

    /// Applies
    /// [`MetadataOp::RecordCertificates`](crate::proto::users::MetadataOp::RecordCertificates).
    pub(super) fn record(
        &mut self,
        records: &[CertificateRecord],
        now_ms: u64,
    ) -> Result<(), UsersRefusal> {
        if records.len() > CERTIFICATES_MAX || !records.iter().all(is_valid) {
            return Err(UsersRefusal::Invalid);
        }
        records.iter().for_each(|record| self.merge(record));
        self.drop_expired(now_ms);
        while self.0.len() > CERTIFICATES_MAX {
            self.evict();
        }
        Ok(())
    }

    /// The CA of each record, which is not part of the table's own encoding.
    pub(super) fn authorities(&self) -> Vec<Option<&String>> {
        self.0.iter().map(|record| record.authority.as_ref()).collect()
    }

    /// Loads the result of [`CertificateTable::authorities`]. Returns `None` if it does not match.
    pub(super) fn set_authorities(&mut self, all: Vec<Option<String>>) -> Option<()> {
        (all.len() == self.0.len())
            .then(|| self.0.iter_mut().zip(all).for_each(|(record, id)| record.authority = id))
    }

    fn search(&self, record: &CertificateRecord) -> Result<usize, usize> {
        self.0.binary_search_by(|it| it.key().cmp(&record.key()))
    }

    fn drop_expired(&mut self, now_ms: u64) {
        let mut all = std::mem::take(&mut self.0).into_iter().peekable();
        while let Some(record) = all.next() {
            let is_last = all.peek().is_none_or(|next| next.name != record.name);
            let retention_ms = if is_last { 30 * DAY_MS } else { record.idle_ms() };
            if now_ms.saturating_sub(record.expires_ms) <= retention_ms {
                self.0.push(record);
            }
        }
    }

    fn evict(&mut self) {
        let sized = self.by_client().flat_map(|all| all.iter().map(move |it| (all.len(), it)));
        let victim = sized.enumerate().min_by_key(|(_, (len, it))| (Reverse(*len), it.active_ms()));
        if let Some((index, _)) = victim {
            self.0.remove(index);
        }
    }
}

fn is_valid(record: &CertificateRecord) -> bool {
    let optional = [&record.role, &record.common_name, &record.address, &record.authority]
        .into_iter()
        .flatten();
    let mut texts = optional.chain([&record.name, &record.serial]);
    record.role.is_some() && texts.all(|text| text.len() <= TEXT_BYTES_MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn record(name: &str, expires_ms: u64, last_seen_ms: u64) -> CertificateRecord {
        CertificateRecord {
            name: name.to_owned(),
            role: Some("readwrite".to_owned()),
            expires_ms,
            last_seen_ms: Some(last_seen_ms),
            ..CertificateRecord::default()
        }
    }

    #[test]
    fn an_author_gets_its_common_name_unless_that_resembles_a_label() {
        let mut table = CertificateTable::default();
        for (name, common_name) in [("a--1", "A.example"), ("b--2", "(no certificate)")] {
            let common_name = Some(common_name.to_owned());
            table.merge(&CertificateRecord { common_name, ..record(name, 1, 0) });
        }
        let mut stamps = ["a--1", "b--2", "c"].map(|name| {
            let author = Author::of_client(name, true, None).into_owned();
            (2, Stamp { time_ms: None, author })
        });
        table.resolve_common_names(&mut stamps);
        assert_eq!(stamps.map(|(_, stamp)| stamp.author.to_string()), ["A.example", "b--2", "c"]);
    }

    #[test]
    fn records_merge_in_any_order_and_may_be_repeated() {
        let early = CertificateRecord { renewed_ms: Some(3), ..record("a", 100, 5) };
        let late = CertificateRecord { renewed_ms: Some(8), ..record("a", 100, 9) };
        for order in [[&early, &late, &early], [&late, &early, &late]] {
            let mut table = CertificateTable::default();
            table.record(&order.map(Clone::clone), 0).unwrap();
            assert_eq!(table.of("a"), [CertificateRecord { renewed_ms: Some(3), ..late.clone() }]);
        }
    }

    #[test]
    fn only_the_last_certificate_of_a_client_is_kept_long_after_its_expiry() {
        let mut table = CertificateTable::default();
        table.record(&[record("a", 1, 0), record("a", 2, 0), record("b", 1, 0)], 0).unwrap();
        for (now_ms, left) in [(10_000, [2, 1]), (DAY_MS, [1, 1]), (31 * DAY_MS, [0, 0])] {
            table.record(&[], now_ms).unwrap();
            assert_eq!(["a", "b"].map(|name| table.of(name).len()), left, "{now_ms}");
        }
    }

    #[test]
    fn a_full_table_evicts_from_the_client_with_the_most_certificates() {
        let mut table = CertificateTable::default();
        table.record(&[record("quiet", 100, 0)], 0).unwrap();
        let many: Vec<_> = (1..=CERTIFICATES_MAX as u64).map(|n| record("busy", n, n)).collect();
        table.record(&many, 0).unwrap();
        assert_eq!(table.of("quiet").len(), 1);
        assert_eq!(table.of("busy"), &many[1..]);
        let long = record(&"x".repeat(TEXT_BYTES_MAX + 1), 1, 1);
        assert_eq!(table.record(&[long], 0), Err(UsersRefusal::Invalid));
    }

    #[test]
    fn a_chain_of_renewals_omits_other_certificates_with_the_same_name() {
        let mut table = CertificateTable::default();
        let all = [("a1", 10, Some(31)), ("b1", 20, Some(61)), ("a2", 30, Some(51))];
        for (serial, issued_ms, renewed_ms) in
            all.into_iter().chain([("a3", 50, None), ("b2", 60, None)])
        {
            let serial = serial.to_owned();
            table.merge(&CertificateRecord {
                serial,
                issued_ms,
                renewed_ms,
                ..record("a", 100, 5)
            });
        }
        let latest = |serial| table.latest_renewal("a", serial).map(|it| it.serial.as_str());
        assert_eq!(["a1", "a3", "b1", "c"].map(latest), [Some("a3"), Some("a3"), Some("b2"), None]);
    }
}

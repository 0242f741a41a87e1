//! Records the certificates that this node issues or sees in use.
//!
//! A frontend reports each connection, never a request. A record is due for replication only if it
//! has news for the cluster: a new certificate, its first use, its renewal, its use after it became
//! overdue, or a coarse time of its last use. Records of node certificates stay local, where
//! `quicraft cert revoke` reads them.

use std::collections::BTreeMap;
use std::future::pending;
use std::net::IpAddr;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use rustls::pki_types::CertificateDer;
use tokio::sync::{Notify, watch};
use tokio::time::sleep;

use crate::lock::Mutex;
use crate::pki::{Certificate, Credentials, IdentityKind};
use crate::proto::certificate_use::{
    CERTIFICATES_MAX, CertificateIssuer, CertificateRecord, TEXT_BYTES_MAX,
};
use crate::server::activity::wall_clock_ms;
use crate::store::CertificateTable;
use crate::tls::ExternalKeyring;
use crate::unix_time::unix_ms;

/// The certificates that this node has issued or seen since it started. Beyond
/// [`CERTIFICATES_MAX`], the least recently used one without a connection is forgotten.
#[derive(Default)]
pub struct SeenCertificates {
    entries: Mutex<BTreeMap<(String, u64, String), Entry>>,
    /// Notified when a record should be replicated without delay.
    pub(super) changed: Notify,
    /// The external PKI of the etcd port, once that is open.
    pub external: OnceLock<Arc<ExternalKeyring>>,
}

struct Entry {
    record: CertificateRecord,
    /// The record as this node last wrote it, so that it is not written again after an eviction.
    written: Option<CertificateRecord>,
    /// When the newest connection was opened.
    opened_ms: u64,
    /// Publishes [`CertificateRecord::switch_ms`]. Each open connection holds a receiver.
    switch_ms: watch::Sender<Option<u64>>,
}

/// Marks a certificate as in use until it is dropped.
#[derive(Default)]
pub struct CertificateUse {
    /// `None` for a connection without a certificate.
    switch_ms: Option<watch::Receiver<Option<u64>>>,
    opened_ms: u64,
}

impl CertificateUse {
    /// Completes when the connection should be closed gracefully, because its certificate has been
    /// renewed. A client that has loaded the new certificate then loses no request when the old one
    /// expires, and any other client reveals itself by reconnecting with the old one.
    pub async fn superseded(&self) {
        let Some(mut receiver) = self.switch_ms.clone() else { return pending().await };
        let switch_ms = receiver.wait_for(Option::is_some).await.ok().and_then(|known| *known);
        match switch_ms.filter(|switch_ms| self.opened_ms <= *switch_ms) {
            Some(at) => sleep(Duration::from_millis(at.saturating_sub(wall_clock_ms()))).await,
            None => pending().await,
        }
    }
}

impl SeenCertificates {
    /// Records a connection with a verified certificate of this cluster.
    pub fn connect(
        &self,
        certificate: &Certificate,
        chain: &[CertificateDer<'_>],
        own: &Credentials,
        from: Option<IpAddr>,
    ) -> CertificateUse {
        let Some(record) = record_of(certificate) else { return CertificateUse::default() };
        // During a rotation, finding the CA means verifying the chain again, so do that only once.
        let known =
            self.entries.lock().get(&key_of(&record)).and_then(|it| it.record.authority.clone());
        let known = known.filter(|id| own.authority_ids().contains(id));
        let authority = known.or_else(|| own.authority_of(chain));
        self.open(CertificateRecord { authority, ..record }, from, wall_clock_ms())
    }

    /// Records a connection with a verified certificate of an external CA.
    pub fn connect_external(
        &self,
        who: &IdentityKind,
        chain: &[CertificateDer<'_>],
        from: Option<IpAddr>,
    ) -> CertificateUse {
        let Some(der) = chain.first() else { return CertificateUse::default() };
        let Some((serial, [issued_ms, expires_ms])) = crate::tls::serial_and_validity(der) else {
            return CertificateUse::default();
        };
        let record = CertificateRecord {
            serial: truncated(&serial),
            issuer: CertificateIssuer::External,
            authority: self.external.get().and_then(|files| files.current().authority_of(chain)),
            common_name: crate::tls::common_name(der).as_deref().map(truncated),
            issued_ms,
            earliest_issue_ms: issued_ms,
            expires_ms,
            ..owned_by(who)
        };
        self.open(record, from, wall_clock_ms())
    }

    fn open(&self, record: CertificateRecord, from: Option<IpAddr>, now_ms: u64) -> CertificateUse {
        let address = from.map(|ip| ip.to_canonical().to_string());
        let seen = Some(now_ms);
        let record =
            CertificateRecord { first_seen_ms: seen, last_seen_ms: seen, address, ..record };
        self.update(&record, |entry| {
            entry.opened_ms = now_ms;
            CertificateUse { switch_ms: Some(entry.switch_ms.subscribe()), opened_ms: now_ms }
        })
    }

    /// Records that this node has issued the first certificate of a PEM chain, as the successor of
    /// `renewed` if that is given.
    pub(crate) fn issued(&self, pem: &str, renewed: Option<&Certificate>, own: &Credentials) {
        let chain = crate::pki::pem::certificates("<certificate>".as_ref(), pem.as_bytes());
        let chain = chain.unwrap_or_default();
        let new = chain.first().and_then(|der| record_of(&Certificate::parse(der).ok()?));
        let new = new.map(|new| CertificateRecord { authority: own.authority_of(&chain), ..new });
        let renewed_ms = Some(wall_clock_ms());
        let old = renewed.and_then(record_of).map(|old| CertificateRecord { renewed_ms, ..old });
        new.iter().chain(&old).for_each(|record| self.update(record, |_| ()));
    }

    /// The records of this node, which may be ahead of the replicated table.
    pub(crate) fn records(
        &self,
        filter: impl Fn(&CertificateRecord) -> bool,
    ) -> Vec<CertificateRecord> {
        let entries = self.entries.lock();
        entries.values().map(|entry| &entry.record).filter(|it| filter(it)).cloned().collect()
    }

    fn update<T>(&self, record: &CertificateRecord, then: impl FnOnce(&mut Entry) -> T) -> T {
        let mut entries = self.entries.lock();
        let key = key_of(record);
        if entries.len() >= CERTIFICATES_MAX && !entries.contains_key(&key) {
            let unused = entries.iter().filter(|(_, entry)| !entry.is_connected());
            let oldest = unused.min_by_key(|(_, entry)| entry.record.active_ms());
            if let Some(oldest) = oldest.map(|(key, _)| key.clone()) {
                entries.remove(&oldest);
            }
        }
        let entry = entries.entry(key).or_insert_with(|| Entry {
            record: record.clone(),
            written: None,
            opened_ms: 0,
            switch_ms: watch::Sender::new(None),
        });
        entry.record.merge(record);
        if entry.written.is_none() || record.renewed_ms.is_some() {
            self.changed.notify_one();
        }
        then(entry)
    }

    /// Learns of renewals on other nodes, counts open connections as use, and forgets the
    /// certificates that have expired.
    pub(super) fn refresh(&self, table: &CertificateTable, now_ms: u64) {
        self.entries.lock().retain(|_, entry| {
            if let Some(known) = table.get(&entry.record) {
                entry.record.merge(known);
            }
            let switch_ms = entry.record.switch_ms();
            entry.switch_ms.send_if_modified(|old| std::mem::replace(old, switch_ms) != switch_ms);
            if entry.is_connected() {
                // A connection that is being closed does not show which certificate its client has.
                let until_ms = switch_ms.filter(|switch_ms| entry.opened_ms <= *switch_ms);
                let seen_ms = now_ms.min(until_ms.unwrap_or(entry.record.expires_ms));
                entry.record.last_seen_ms = entry.record.last_seen_ms.max(Some(seen_ms));
                return true;
            }
            now_ms.saturating_sub(entry.record.expires_ms) <= entry.record.idle_ms()
        });
    }

    /// The records to write now. If there are any, includes those that will soon be due, so that
    /// the long-lived connections of all clients share one write.
    pub(super) fn due(&self, table: &CertificateTable) -> Vec<CertificateRecord> {
        let entries = self.entries.lock();
        let due = |divisor: u64| {
            let all = entries.values().filter(move |entry| entry.is_due(table, divisor));
            all.map(|entry| entry.record.clone())
        };
        if due(1).next().is_none() { Vec::new() } else { due(2).take(BATCH_MAX).collect() }
    }

    pub(super) fn mark_written(&self, records: Vec<CertificateRecord>) {
        let mut entries = self.entries.lock();
        for record in records {
            if let Some(entry) = entries.get_mut(&key_of(&record)) {
                entry.written = Some(record);
            }
        }
    }
}

impl Entry {
    fn is_connected(&self) -> bool {
        self.switch_ms.receiver_count() > 0
    }

    /// Whether the record has news for the cluster. The time of the last use is news once it has
    /// advanced by its resolution (30 minutes for a long-lived certificate), divided by `divisor`.
    fn is_due(&self, table: &CertificateTable, divisor: u64) -> bool {
        let own = &self.record;
        let step_ms = (own.idle_ms() / 50).max(5000) / divisor;
        let is_current = |known: &CertificateRecord| {
            let is_overdue = |it: &CertificateRecord| it.last_seen_ms > Some(own.overdue_ms());
            let next_ms = known.last_seen_ms.map(|seen_ms| seen_ms.saturating_add(step_ms));
            own.last_seen_ms <= next_ms
                && (known.authority.is_none() || known.authority == own.authority)
                && (known.renewed_ms.is_some() || own.renewed_ms.is_none())
                && (is_overdue(known) || !is_overdue(own))
        };
        own.role.is_some() && !self.written.iter().chain(table.get(own)).any(is_current)
    }
}

/// Describes an unused certificate of this cluster; `None` for a CA.
fn record_of(certificate: &Certificate) -> Option<CertificateRecord> {
    let is_manual = !certificate.is_auto_renewed();
    Some(CertificateRecord {
        serial: truncated(&certificate.serial),
        issuer: if is_manual { CertificateIssuer::Manual } else { CertificateIssuer::Cluster },
        issued_ms: unix_ms(certificate.issued_at()),
        earliest_issue_ms: certificate.earliest_issue_ms(),
        expires_ms: unix_ms(certificate.not_after),
        ..owned_by(&certificate.identity().ok()?.who)
    })
}

fn owned_by(who: &IdentityKind) -> CertificateRecord {
    let (name, role) = match who {
        IdentityKind::Node { name } => (name.clone(), None),
        IdentityKind::Client { name, role } => (name.clone(), Some(role.to_string())),
    };
    CertificateRecord { name, role, ..CertificateRecord::default() }
}

fn key_of(record: &CertificateRecord) -> (String, u64, String) {
    let (name, expires_ms, serial) = record.key();
    (name.to_owned(), expires_ms, serial.to_owned())
}

fn truncated(text: &str) -> String {
    text[..text.floor_char_boundary(TEXT_BYTES_MAX)].to_owned()
}

/// The maximum number of records per write, which keeps it below the smallest request size limit.
const BATCH_MAX: usize = 128;

#[cfg(test)]
mod tests {
    use tokio::time::timeout;

    use super::*;
    use crate::pki::Role;
    use crate::proto::certificate_use::DAY_MS;

    const MINUTE_MS: u64 = 60_000;

    fn certificate(name: &str) -> CertificateRecord {
        let who = IdentityKind::Client { name: name.to_owned(), role: Role::ReadWrite };
        CertificateRecord { expires_ms: 100 * DAY_MS, ..owned_by(&who) }
    }

    /// Runs one round of replication, and returns the number of records written.
    fn replicate(seen: &SeenCertificates, table: &mut CertificateTable, now_ms: u64) -> usize {
        seen.refresh(table, now_ms);
        let due = seen.due(table);
        due.iter().for_each(|record| table.merge(record));
        seen.mark_written(due.clone());
        due.len()
    }

    #[test]
    fn only_a_first_use_and_a_coarse_last_use_are_written() {
        let (seen, mut table) = (SeenCertificates::default(), CertificateTable::default());
        let long_lived = [("a", 0), ("b", 5 * MINUTE_MS)].map(|(name, now_ms)| {
            let open = seen.open(certificate(name), None, now_ms);
            assert_eq!(replicate(&seen, &mut table, now_ms), 1);
            open
        });
        let writes = (6..70).map(|minute| {
            drop(seen.open(certificate("a"), None, minute * MINUTE_MS));
            (minute, replicate(&seen, &mut table, minute * MINUTE_MS))
        });
        assert_eq!(writes.filter(|(_, count)| *count > 0).collect::<Vec<_>>(), [(31, 2), (62, 2)]);
        drop(long_lived);
        assert_eq!(replicate(&seen, &mut table, DAY_MS), 0, "nothing is connected");
        let evicted = &mut CertificateTable::default();
        assert_eq!(replicate(&seen, evicted, DAY_MS), 0, "an eviction causes no write");

        let other_node = SeenCertificates::default();
        drop(other_node.open(certificate("a"), None, 70 * MINUTE_MS));
        assert_eq!(replicate(&other_node, &mut table, 70 * MINUTE_MS), 0);
    }

    #[tokio::test]
    async fn only_connections_from_before_the_switch_are_closed_and_discounted() {
        let (seen, mut table) = (SeenCertificates::default(), CertificateTable::default());
        let early = seen.open(certificate("a"), None, 0);
        table.merge(&CertificateRecord { renewed_ms: Some(70 * DAY_MS), ..certificate("a") });
        replicate(&seen, &mut table, 90 * DAY_MS);
        assert_eq!(table.of("a")[0].last_seen_ms, Some(80 * DAY_MS));
        early.superseded().await;

        let late = seen.open(certificate("a"), None, 91 * DAY_MS);
        replicate(&seen, &mut table, 92 * DAY_MS);
        assert_eq!(table.of("a")[0].last_seen_ms, Some(92 * DAY_MS));
        assert!(timeout(Duration::from_millis(50), late.superseded()).await.is_err());
    }
}

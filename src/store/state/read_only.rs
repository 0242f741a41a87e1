//! The names of the read-only clients, which outlast the records of their certificates, so that
//! enrolling again does not promote a client.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::certificates::CertificateTable;
use crate::proto::certificate_use::{CertificateIssuer, CertificateRecord};
use crate::proto::command::Level;
use crate::proto::level::BACKUP_ROLE;

/// The clients whose newest certificate is read-only, each with that certificate's issue time.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReadOnlyClients(BTreeMap<String, u64>);

impl ReadOnlyClients {
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Whether further names are not recorded, so that an unknown client may be read-only.
    pub fn is_full(&self) -> bool {
        self.0.len() >= CLIENTS_MAX
    }

    pub fn contains(&self, name: &str) -> bool {
        self.0.contains_key(name)
    }

    pub(super) fn extend(&mut self, other: &ReadOnlyClients) {
        for (name, issued_ms) in &other.0 {
            let known_ms = self.0.entry(name.clone()).or_default();
            *known_ms = *issued_ms.max(known_ms);
        }
    }

    /// Adds the read-only clients in the table, and removes the clients that have been promoted.
    pub(super) fn update(&mut self, table: &CertificateTable, level: Level) {
        let cannot_write = |record: &CertificateRecord| match record.role.as_deref() {
            Some("readonly") => true,
            Some("backup") => level >= BACKUP_ROLE,
            _ => false,
        };
        for all in table.by_client().filter(|all| all[0].issuer != CertificateIssuer::External) {
            let newest_ms = |is_read_only: bool| {
                let matching = all.iter().filter(|it| cannot_write(it) == is_read_only);
                matching.map(|it| it.issued_ms).max()
            };
            let name = &all[0].name;
            if let Some(issued_ms) = self.0.remove(name).max(newest_ms(true))
                && Some(issued_ms) >= newest_ms(false)
                && !self.is_full()
            {
                self.0.insert(name.clone(), issued_ms);
            }
        }
    }
}

const CLIENTS_MAX: usize = 16_384;

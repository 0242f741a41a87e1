//! The clients and nodes that have presented or received a certificate since this node started.
//!
//! The cluster has no list of all certificates, because they can be issued offline. This record
//! lets `quicraft cert revoke` report whether a name is in use.

use std::collections::BTreeMap;

use crate::lock::Mutex;
use crate::proto::users::CertificateOwner;

/// The issue time of each owner's newest certificate, in Unix milliseconds.
#[derive(Default)]
pub(crate) struct SeenCertificates(Mutex<BTreeMap<CertificateOwner, u64>>);

impl SeenCertificates {
    pub(crate) fn record(&self, owner: CertificateOwner, issued_ms: u64) {
        let mut all = self.0.lock();
        if all.len() < OWNERS_MAX || all.contains_key(&owner) {
            let newest = all.entry(owner).or_default();
            *newest = issued_ms.max(*newest);
        }
    }

    pub(crate) fn newest_ms(&self, owner: &CertificateOwner) -> Option<u64> {
        self.0.lock().get(owner).copied()
    }

    pub(crate) fn owners(&self) -> Vec<CertificateOwner> {
        self.0.lock().keys().cloned().collect()
    }
}

/// Maximum number of recorded owners. Further ones are not recorded.
const OWNERS_MAX: usize = 4096;

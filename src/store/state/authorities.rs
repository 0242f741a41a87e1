//! The replicated record of CA rotations, from which a restore learns which CAs were dropped.
//!
//! A node's `ca.crt` alone decides what it trusts. The record is empty until the first rotation.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use crate::proto::certificate_use::TEXT_BYTES_MAX;
use crate::proto::users::UsersRefusal;

/// The IDs of the CAs that the cluster trusts and has trusted.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct AuthorityHistory {
    pub(crate) trusted: BTreeSet<String>,
    pub(crate) dropped: BTreeSet<String>,
}

impl AuthorityHistory {
    /// Whether a leader that trusts these CAs has a step of a rotation to record.
    pub fn is_outdated(&self, trusted: &BTreeSet<String>) -> bool {
        self.trusted != *trusted && (trusted.len() > 1 || !self.trusted.is_empty())
    }

    pub(super) fn set(&mut self, trusted: &[String]) -> Result<(), UsersRefusal> {
        if trusted.is_empty() || trusted.iter().any(|id| id.len() > TEXT_BYTES_MAX) {
            return Err(UsersRefusal::Invalid);
        }
        if self.dropped.len() + trusted.len() > AUTHORITIES_MAX {
            return Err(UsersRefusal::Full);
        }
        self.dropped.append(&mut self.trusted);
        self.dropped.retain(|id| !trusted.contains(id));
        self.trusted.extend(trusted.iter().cloned());
        Ok(())
    }
}

/// Enough for a daily rotation during the ten years for which a CA is valid.
const AUTHORITIES_MAX: usize = 4096;

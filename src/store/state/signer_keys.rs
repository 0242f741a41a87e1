//! The replicated record of the nodes that have the intermediate CA's key.
//!
//! That key can issue any certificate, so revoking a node that has it withdraws nothing until the
//! CA is rotated.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use crate::proto::certificate_use::TEXT_BYTES_MAX;
use crate::proto::users::{SignerKeyEvent, UsersRefusal};

/// What is known about each node's copy of the intermediate CA's key.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SignerKeys {
    /// The root CA of each node's key; `None` for a removed node that is known to have no key.
    pub(crate) holders: BTreeMap<String, Option<String>>,
    /// The name and the root CA of each node that was revoked while it may have had a key. An entry
    /// stays when another machine takes the name.
    pub(crate) revoked: BTreeSet<(String, String)>,
}

impl SignerKeys {
    pub(super) fn record(
        &mut self,
        node: &str,
        event: &SignerKeyEvent,
    ) -> Result<(), UsersRefusal> {
        let authority = match event {
            SignerKeyEvent::Held(id) | SignerKeyEvent::Revoked(id) => Some(id),
            SignerKeyEvent::Absent => None,
        };
        if node.len().max(authority.map_or(0, String::len)) > TEXT_BYTES_MAX {
            return Err(UsersRefusal::Invalid);
        }

        if let SignerKeyEvent::Revoked(authority) = event {
            let entry = (node.to_owned(), authority.clone());
            // A single entry for a CA is enough to demand its rotation.
            if self.revoked.len() >= ENTRIES_MAX && !self.revoked.contains(&entry) {
                let other = self.revoked.iter().find(|(_, id)| id != authority).cloned();
                self.revoked.remove(&other.ok_or(UsersRefusal::Full)?);
            }
            self.revoked.insert(entry);
        } else {
            // A node without an entry counts as a holder, so any entry can be evicted.
            if self.holders.len() >= ENTRIES_MAX && !self.holders.contains_key(node) {
                self.holders.pop_first();
            }
            self.holders.insert(node.to_owned(), authority.cloned());
        }
        Ok(())
    }

    /// Forgets a node's entry, because a machine with that name has received the current key.
    pub(super) fn forget(&mut self, node: &str) {
        self.holders.remove(node);
    }
}

const ENTRIES_MAX: usize = 1024;

#[cfg(test)]
mod tests {
    use super::*;
    use SignerKeyEvent::{Absent, Held, Revoked};

    #[test]
    fn a_revocation_outlasts_the_reuse_of_the_name() {
        let mut keys = SignerKeys::default();
        for event in [Held("a".into()), Revoked("a".into()), Held("a".into()), Absent] {
            keys.record("n3", &event).unwrap();
        }
        assert_eq!(keys.holders, [("n3".to_owned(), None)].into());
        assert_eq!(keys.revoked, [("n3".to_owned(), "a".to_owned())].into());
    }

    #[test]
    fn a_full_table_still_records_a_revocation_under_a_new_ca() {
        let mut keys = SignerKeys::default();
        for node in (0..ENTRIES_MAX).map(|number| format!("n{number}")) {
            keys.record(&node, &Held("a".into())).unwrap();
            keys.record(&node, &Revoked("a".into())).unwrap();
        }
        assert_eq!(keys.record("x", &Revoked("a".into())), Err(UsersRefusal::Full));
        keys.record("x", &Held("b".into())).unwrap();
        keys.record("x", &Revoked("b".into())).unwrap();
        assert!(keys.revoked.contains(&("x".to_owned(), "b".to_owned())));
        assert_eq!((keys.holders.len(), keys.revoked.len()), (ENTRIES_MAX, ENTRIES_MAX));
    }
}

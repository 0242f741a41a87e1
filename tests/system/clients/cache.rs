//! A cache of the hot keys, which one native watch maintains across restores and forced clusters.

use std::cell::RefCell;
use std::collections::BTreeMap;

use bytes::Bytes;
use quicraft::client::{Change, Error, WatchStream};
use tokio::time::sleep;

use super::RECONNECT_PAUSE;
use super::history::Revision;
use super::messages::KeyValue;
use crate::{Result, ensure};

#[derive(Default)]
pub(crate) struct Cache {
    /// The `mod_revision` of each key that exists.
    revisions: RefCell<BTreeMap<Bytes, Revision>>,
    last_error: RefCell<Option<Error>>,
}

impl Cache {
    /// Applies the changes of a watch that starts with the current values and fills its gaps.
    pub(crate) async fn follow(&self, mut changes: WatchStream) {
        loop {
            match changes.next().await {
                Ok(Change { key, now: Some(row), .. }) => {
                    self.revisions.borrow_mut().insert(key, row.revision as Revision);
                }
                Ok(Change { key, now: None, .. }) => {
                    self.revisions.borrow_mut().remove(&key);
                }
                Err(error) => {
                    self.last_error.replace(Some(error));
                    sleep(RECONNECT_PAUSE).await;
                }
            }
        }
    }

    /// Succeeds if the cache holds exactly these rows.
    pub(crate) fn compare(&self, rows: &[KeyValue]) -> Result {
        let stored = BTreeMap::from_iter(rows.iter().map(|it| (it.key.clone(), it.mod_revision)));
        let (cached, error) = (self.revisions.borrow(), self.last_error.borrow());
        ensure!(*cached == stored, "it has {cached:?} instead of {stored:?}, after {error:?}");
        Ok(())
    }
}

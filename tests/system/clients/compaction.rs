//! A client that compacts the history continuously, and reads on both sides of the compaction.

use std::collections::BTreeSet;
use std::time::Duration;

use tokio::time::sleep;

use super::Clients;
use super::grpc::Connection;
use super::history::Revision;
use super::messages::*;
use crate::Result;

const INTERVAL: Duration = Duration::from_secs(1);
const COMPACTED: &str = "etcdserver: mvcc: required revision has been compacted";
const FUTURE: &str = "etcdserver: mvcc: required revision is a future revision";

/// The history compactions of the current epoch.
pub(crate) struct Compactions {
    /// The first revision of the epoch.
    first: Revision,
    pub(super) requested: BTreeSet<Revision>,
    acknowledged: Revision,
}

impl Compactions {
    pub(crate) fn starting_at(first: Revision) -> Compactions {
        Compactions { first, requested: BTreeSet::new(), acknowledged: first }
    }
}

impl Clients {
    /// Like Kubernetes, compacts up to the revision that was the latest one interval earlier.
    pub(crate) async fn keep_compacting(
        &self,
        connection: &Connection,
        is_suspended: impl Fn() -> bool,
    ) -> Result {
        loop {
            let revision = self.latest();
            sleep(INTERVAL).await;
            // On a slow machine, this compaction would cancel every late watch before it starts.
            if !is_suspended() && !self.is_watching_late() {
                self.compact(connection, revision).await?;
            }
        }
    }

    pub(crate) async fn compact(&self, connection: &Connection, revision: Revision) -> Result {
        if revision <= self.compactions.borrow().acknowledged {
            return Ok(());
        }
        self.compactions.borrow_mut().requested.insert(revision);
        let request = CompactionRequest { revision, physical: false };
        if let Err(error) = connection.call::<CompactionResponse>("KV/Compact", request).await
            && error.to_string() != COMPACTED
        {
            return Err(error);
        }
        let acknowledged = &mut self.compactions.borrow_mut().acknowledged;
        *acknowledged = revision.max(*acknowledged);
        Ok(())
    }

    pub(super) fn may_be_compacted(&self, revision: Revision) -> bool {
        let (compactions, tolerance) = (self.compactions.borrow(), self.tolerance.get());
        let requested = compactions.requested.last().unwrap_or(&compactions.first);
        // The conversion to etcd may compact one more revision.
        let oldest = requested + Revision::from(revision <= tolerance.ran_etcd_until);
        revision < oldest || revision <= tolerance.lacked_space_until
    }

    /// Reads the state of `age` revisions ago, which must succeed unless it has been compacted.
    pub(super) async fn read_past(
        &self,
        connection: &Connection,
        prefix: &str,
        age: Revision,
    ) -> Result {
        let Compactions { first, acknowledged, .. } = *self.compactions.borrow();
        let revision = first.max(self.latest() - age);
        let request = RangeRequest { revision, ..list_request(prefix) };
        let verdict = match connection.call("KV/Range", request).await {
            Ok(_) if revision < acknowledged => {
                Err(format!("it succeeds after a compaction at {acknowledged}").into())
            }
            Ok(RangeResponse { kvs, .. }) => {
                let epoch = self.history.borrow().epoch();
                self.history.borrow_mut().on_state(epoch, prefix, &kvs, revision)
            }
            Err(error) => match &*error.to_string() {
                COMPACTED if self.may_be_compacted(revision) => Ok(()),
                COMPACTED | FUTURE => Err(error),
                _ => return Err(error),
            },
        };
        self.report(format_args!("{} to a read at {revision}", connection.machine), verdict);
        Ok(())
    }
}

//! Translates the effect that a log entry had on the store into etcd's Raft entries.
//!
//! An entry needs one request for each lease that it grants or revokes, for each revision, and for
//! a history compaction. Empty entries fill its remaining indexes.

use std::collections::BTreeSet;
use std::sync::Arc;

use bytes::Bytes;
use prost::Message;

use crate::migration::error::Error;
use crate::migration::history::History;
use crate::migration::requests::{Header, Operation, RaftRequest, Request};
use crate::proto::command::Revision;
use crate::proto::etcd::etcdserverpb::{
    DeleteRangeRequest, LeaseGrantRequest, PutRequest, RequestOp, TxnRequest,
};
use crate::proto::lease::LeaseId;
use crate::proto::users::ROOT;
use crate::store::{ClusterMetadata, Reader, Store};

/// The state of a store before its next entry.
pub(super) struct Translator {
    index: u64,
    revision: Revision,
    oldest: Revision,
    leases: BTreeSet<LeaseId>,
    metadata: Arc<ClusterMetadata>,
}

impl Translator {
    pub(super) fn new(store: &Store) -> Translator {
        Translator {
            index: etcd_index(store),
            revision: store.revision(),
            oldest: store.oldest(),
            leases: lease_ids(store),
            metadata: Arc::clone(store.metadata()),
        }
    }

    /// The index of the last etcd entry.
    pub(super) fn index(&self) -> u64 {
        self.index
    }

    /// Returns the data of the etcd entries for the one entry that `store` has applied since.
    pub(super) fn translate(&mut self, store: &Store) -> Result<Vec<Vec<u8>>, Error> {
        let (old, new) = (&self.metadata, store.metadata());
        // etcd 3.4 has no request that takes a password hash, and would set an empty password.
        if (old.has_auth, old.revision, &old.users, &old.roles)
            != (new.has_auth, new.revision, &new.users, &new.roles)
        {
            return Err(Error::Uncommitted("a change to users or roles"));
        }
        let reader = store.reader();
        let (mut requests, revocations) = self.lease_changes(store);
        for revision in self.revision.0 + 1..=store.revision().0 {
            requests.push(transaction(&reader, Revision(revision))?);
        }
        requests.extend(revocations);
        if store.oldest() > self.oldest {
            // Members that disagree about sub-revisions fail etcd's corruption check.
            let compacted = History { reader, oldest: self.oldest, newest: store.oldest() };
            if compacted.is_renumbered_by_compaction() {
                return Err(Error::Uncommitted("a history compaction"));
            }
            requests.push(Request::Compact(store.oldest().0.cast_signed()));
        }
        let count = etcd_index(store).saturating_sub(self.index) as usize;
        if count < requests.len().max(1) {
            return Err(Error::Uncommitted("an import"));
        }
        (self.index, self.revision, self.oldest) =
            (etcd_index(store), store.revision(), store.oldest());
        let mut entries: Vec<_> = requests.into_iter().map(|it| self.encode(it)).collect();
        entries.resize(count, Vec::new());
        Ok(entries)
    }

    /// The requests that grant the new leases, and the requests that revoke the missing leases.
    fn lease_changes(&mut self, store: &Store) -> (Vec<Request>, Vec<Request>) {
        // Only a put with a TTL can replace a lease without changing the number of leases.
        let reader = store.reader();
        let is_new = |id: LeaseId| id.is_some() && !self.leases.contains(&id);
        let has_new_lease = store.revision() > self.revision
            && reader
                .changes_within(Revision(self.revision.0 + 1)..=store.revision())
                .any(|change| change.value().is_some_and(|it| is_new(LeaseId(it.lease))));
        if store.leases() == self.leases.len() && !has_new_lease {
            return Default::default();
        }
        let before = std::mem::replace(&mut self.leases, lease_ids(store));
        let granted = store.leases_after(LeaseId::NONE).filter(|(id, _)| !before.contains(id));
        let grants = granted.map(|(id, it)| {
            Request::GrantLease(LeaseGrantRequest {
                ttl: it.ttl_s.cast_signed(),
                id: id.0.cast_signed(),
            })
        });
        let revocations = before.difference(&self.leases).map(|id| Request::RevokeLease(id.0));
        (grants.collect(), revocations.collect())
    }

    /// The request runs as root, because etcd checks permissions again when it applies an entry.
    fn encode(&self, request: Request) -> Vec<u8> {
        let header = Header { user: ROOT.to_owned(), auth_revision: self.metadata.revision };
        RaftRequest { header, request: Some(request), auth: None }.encode_to_vec()
    }
}

/// The index of the last etcd entry for the last entry of `store`. It depends only on the state, so
/// all members agree on it. Each revision and each revoked lease adds one index to the two that
/// every entry has, and a granted lease leaves one.
fn etcd_index(store: &Store) -> u64 {
    INDEX_BASE + 2 * store.applied_index().0 + store.revision().0 - store.leases() as u64
}

fn lease_ids(store: &Store) -> BTreeSet<LeaseId> {
    store.leases_after(LeaseId::NONE).map(|(id, _)| id).collect()
}

/// An unconditional transaction with the changes of one revision.
fn transaction(reader: &Reader, revision: Revision) -> Result<Request, Error> {
    let mut success = Vec::new();
    for change in reader.changes_within(revision..=revision) {
        let key = Bytes::copy_from_slice(change.key());
        let operation = match change.value() {
            Some(new) => {
                let value = Bytes::from(new.value.read()?.to_vec());
                let lease = new.lease.cast_signed();
                Operation::RequestPut(PutRequest { key, value, lease, ..PutRequest::default() })
            }
            None => Operation::RequestDeleteRange(DeleteRangeRequest {
                key,
                ..DeleteRangeRequest::default()
            }),
        };
        success.push(RequestOp { request: Some(operation) });
    }
    if success.is_empty() {
        return Err(Error::Uncommitted("an import"));
    }
    Ok(Request::Transaction(TxnRequest { success, ..TxnRequest::default() }))
}

/// More than the number of leases in any store, so that every index is positive.
const INDEX_BASE: u64 = 1 << 32;

//! Checked transactions: batches of puts, and the compare-and-swap that Kubernetes uses.

use super::Clients;
use super::grpc::Connection;
use super::history::{Revision, Version};
use super::messages::compare::{CompareResult, CompareTarget, TargetUnion};
use super::messages::request_op::Request;
use super::messages::response_op::Response;
use super::messages::*;
use crate::{Result, ensure};

impl Clients {
    pub(crate) async fn put_all(
        &self,
        connection: &Connection,
        keys: Vec<String>,
        length: usize,
    ) -> Result {
        let floor = self.latest();
        let (id, puts) = self.history.borrow_mut().start_write(keys, length);
        let success = operations(puts.into_iter().map(Request::RequestPut));
        let request = TxnRequest { success, ..Default::default() };
        let TxnResponse { header, .. } = connection.call("KV/Txn", request).await?;
        self.check(connection.machine, |history| history.on_write(id, floor, revision(header)));
        Ok(())
    }

    /// Puts keys if the key of `expected` still has that version.
    pub(super) async fn put_if(
        &self,
        connection: &Connection,
        expected: Version,
        keys: Vec<String>,
        length: usize,
    ) -> Result {
        let floor = self.latest();
        let (id, puts) = self.history.borrow_mut().start_write(keys, length);
        let puts = puts.into_iter().map(Request::RequestPut);
        let applied_at = self.apply_if(connection, &expected, puts).await?;
        self.check(connection.machine, |history| match applied_at {
            Some(revision) => history.on_write(id, floor, revision),
            None => history.on_rejected_write(id),
        });
        Ok(())
    }

    /// Deletes a key if it still has this version.
    pub(super) async fn delete_if(&self, connection: &Connection, expected: Version) -> Result {
        let (floor, versions) = (self.latest(), std::slice::from_ref(&expected));
        self.history.borrow_mut().start_delete(versions);
        let delete = DeleteRangeRequest { key: expected.0.clone().into(), ..Default::default() };
        let applied_at =
            self.apply_if(connection, &expected, [Request::RequestDeleteRange(delete)]).await?;
        self.check(connection.machine, |history| {
            history.finish_delete(versions);
            applied_at.map_or(Ok(()), |revision| history.on_delete(versions, floor, revision))
        });
        Ok(())
    }

    /// Returns the revision of the changes, if the comparison succeeds. Both branches first read
    /// the compared key, which shows whether the right branch was taken.
    async fn apply_if(
        &self,
        connection: &Connection,
        (key, expected): &Version,
        changes: impl IntoIterator<Item = Request>,
    ) -> Result<Option<Revision>> {
        let (floor, read) = (self.latest(), [Request::RequestRange(list_request(key))]);
        let request = TxnRequest {
            compare: vec![Compare {
                result: CompareResult::Equal.into(),
                target: CompareTarget::Mod.into(),
                key: key.clone().into(),
                target_union: Some(TargetUnion::ModRevision(*expected)),
                ..Default::default()
            }],
            failure: operations(read.clone()),
            success: operations(read.into_iter().chain(changes)),
        };
        let TxnResponse { header, succeeded, responses } =
            connection.call("KV/Txn", request).await?;
        self.check(connection.machine, |history| {
            let first = responses.into_iter().next().and_then(|it| it.response);
            let Some(Response::ResponseRange(RangeResponse { kvs, .. })) = first else {
                return Err("a transaction lacks the result of its read".into());
            };
            let found = kvs.first().map_or(0, |row| row.mod_revision);
            ensure!(
                succeeded == (found == *expected),
                "comparing {key} of revision {found} with revision {expected} yields {succeeded}"
            );
            history.on_read(key, &kvs, floor, revision(header) - Revision::from(succeeded))
        });
        Ok(succeeded.then_some(revision(header)))
    }
}

//! Checked reads, puts and deletes, on the etcd port and on the native port.
//!
//! No key is a prefix of another key, so a key can be read and checked as a prefix.

use std::ops::Range;

use quicraft::client::Client;

use super::Clients;
use super::grpc::Connection;
use super::history::{RecoveryPoint, Revision};
use super::messages::*;
use crate::Result;

impl Clients {
    pub(crate) async fn read(
        &self,
        connection: &Connection,
        prefix: &str,
    ) -> Result<Vec<KeyValue>> {
        let floor = self.latest();
        let RangeResponse { header, kvs, .. } =
            connection.call("KV/Range", list_request(prefix)).await?;
        self.check(connection.machine, |it| it.on_read(prefix, &kvs, floor, revision(header)));
        Ok(kvs)
    }

    /// Reads from a restored or forced cluster, before any client has written to it.
    pub(crate) async fn read_recovered(
        &self,
        connection: &Connection,
        prefix: &str,
        point: &RecoveryPoint,
    ) -> Result {
        let rows = self.read(connection, prefix).await?;
        self.check(connection.machine, |history| history.compare(prefix, &rows, point).map(drop));
        Ok(())
    }

    /// Every other put also requests the previous value.
    pub(crate) async fn put(
        &self,
        connection: &Connection,
        key: &str,
        length: usize,
    ) -> Result<Revision> {
        let floor = self.latest();
        let (id, mut puts) = self.history.borrow_mut().start_write(vec![key.into()], length);
        let wants_previous = id.is_multiple_of(2);
        let request = PutRequest { prev_kv: wants_previous, ..puts.remove(0) };
        let PutResponse { header, prev_kv } = connection.call("KV/Put", request).await?;
        self.check(connection.machine, |history| {
            if wants_previous {
                history.on_state(history.epoch(), key, prev_kv.as_slice(), revision(header) - 1)?;
            }
            history.on_write(id, floor, revision(header))
        });
        Ok(revision(header))
    }

    /// Deletes keys that no client will write again. Checks the previous value of a single key.
    pub(crate) async fn delete(&self, connection: &Connection, keys: Range<String>) -> Result {
        let (floor, versions) = (self.latest(), self.history.borrow().versions(keys.clone()));
        self.history.borrow_mut().start_delete(&versions);
        let (key, range_end) = (keys.start.into(), keys.end.into());
        let request = DeleteRangeRequest { key, range_end, prev_kv: versions.len() == 1 };
        let DeleteRangeResponse { header, deleted, prev_kvs } =
            connection.call("KV/DeleteRange", request).await?;
        let revision = revision(header);
        self.check(connection.machine, |history| {
            history.finish_delete(&versions);
            if deleted == 0 {
                let mut keys = versions.iter().map(|(key, _)| key);
                return keys.try_for_each(|key| history.on_read(key, &[], floor, revision));
            }
            if let [(key, _)] = &versions[..] {
                history.on_state(history.epoch(), key, &prev_kvs, revision - 1)?;
            }
            history.on_delete(&versions, floor, revision)
        });
        Ok(())
    }

    pub(super) async fn put_natively(&self, client: &Client, key: &str, length: usize) -> Result {
        let floor = self.latest();
        let (id, puts) = self.history.borrow_mut().start_write(vec![key.into()], length);
        let revision = client.put(key, puts[0].value.to_vec()).await? as Revision;
        self.check("the native port", |history| history.on_write(id, floor, revision));
        Ok(())
    }

    pub(super) async fn get_natively(&self, client: &Client, key: &str) -> Result {
        let floor = self.latest();
        let row = client.get(key).await?.map(|value| KeyValue {
            key: key.to_owned().into(),
            mod_revision: value.revision as Revision,
            version: value.version as i64,
            value: value.bytes,
            ..Default::default()
        });
        self.check("the native port", |history| {
            // The response does not carry the revision of the read.
            let point = RecoveryPoint { epoch: history.epoch(), revisions: floor..=Revision::MAX };
            row.iter().try_for_each(|row| history.on_row(point.epoch, row))?;
            history.compare(key, row.as_slice(), &point).map(drop)
        });
        Ok(())
    }
}

//! Writers and readers, on the etcd port and on the native port.

use std::time::Duration;

use bytes::Bytes;
use harness::rng::Rng;
use quicraft::client::Client;
use tokio::time::sleep;

use super::Clients;
use super::grpc::Connection;
use super::history::{RecoveryPoint, Revision};
use super::messages::*;
use crate::Result;

/// The prefix of the keys that change all the time.
pub(crate) const HOT: &str = "hot/";
const HOT_KEYS: u64 = 8;
/// Only some keys are ever deleted, because a failed delete excuses the loss of its key.
const DELETED_KEYS: u64 = 2;
/// These lie on both sides of the thresholds for value files, compression and one datagram.
const VALUE_LENGTHS: [usize; 5] = [0, 40, 200, 900, 4000];
const REQUEST_INTERVAL: Duration = Duration::from_millis(50);
/// A session ends after this number of requests, so that every member gets some.
const SESSION_REQUESTS: usize = 40;
const PROBE_KEY: &str = "hot/probe";
const PROBE_LENGTH: usize = 4000;

const BATCHES_PER_LOAD: usize = 20;
const KEYS_PER_BATCH: usize = 16;
const BULK_LENGTH: usize = 48 << 10;

/// The prefixes that the `load` step with this index fills. Each fits in one response.
pub(crate) fn batches(load: usize) -> impl Iterator<Item = String> {
    (0..BATCHES_PER_LOAD).map(move |batch| format!("bulk/{load}/{batch}/"))
}

pub(crate) fn all_prefixes(loads: usize) -> impl Iterator<Item = String> {
    (0..loads).flat_map(batches).chain([HOT.to_owned()])
}

pub(super) fn range_end(prefix: &str) -> Bytes {
    format!("{prefix}\x7f").into()
}

pub(super) fn revision(header: Option<ResponseHeader>) -> Revision {
    header.unwrap_or_default().revision
}

impl Clients {
    pub(crate) async fn write_and_read(&self, connection: &Connection, rng: &mut Rng) -> Result {
        for _ in 0..SESSION_REQUESTS {
            match rng.below(8) {
                0 => self.delete(connection, &hot_key(rng, DELETED_KEYS)).await?,
                1..3 => self.read(connection, HOT).await.map(drop)?,
                _ => {
                    let length = *rng.pick(&VALUE_LENGTHS);
                    self.put(connection, &hot_key(rng, HOT_KEYS), length).await?;
                }
            }
            sleep(REQUEST_INTERVAL).await;
        }
        Ok(())
    }

    pub(crate) async fn write_and_read_natively(&self, client: &Client, mut rng: Rng) {
        loop {
            let length = *rng.pick(&VALUE_LENGTHS);
            let _ = self.put_natively(client, &hot_key(&mut rng, HOT_KEYS), length).await;
            let _ = self.get_natively(client, &hot_key(&mut rng, HOT_KEYS)).await;
            sleep(2 * REQUEST_INTERVAL).await;
        }
    }

    /// Writes a watched key, with a value that needs full-size datagrams.
    pub(crate) async fn probe(&self, connection: &Connection) -> Result<Revision> {
        self.put(connection, PROBE_KEY, PROBE_LENGTH).await
    }

    pub(crate) async fn probe_natively(&self, client: &Client) -> Result {
        self.put_natively(client, PROBE_KEY, PROBE_LENGTH).await
    }

    pub(crate) async fn write_batch(&self, connection: &Connection, prefix: &str) -> Result {
        let keys: Vec<_> = (0..KEYS_PER_BATCH).map(|number| format!("{prefix}{number}")).collect();
        let puts = keys.iter().map(|key| self.put(connection, key, BULK_LENGTH));
        futures_util::future::try_join_all(puts).await.map(drop)
    }

    pub(crate) async fn read(
        &self,
        connection: &Connection,
        prefix: &str,
    ) -> Result<Vec<KeyValue>> {
        let floor = self.latest();
        let (key, range_end) = (prefix.to_owned().into(), range_end(prefix));
        let request = RangeRequest { key, range_end, ..Default::default() };
        let RangeResponse { header, kvs, .. } = connection.call("KV/Range", request).await?;
        let verdict = self.history.borrow_mut().on_read(prefix, &kvs, floor, revision(header));
        self.report(connection.machine, verdict);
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
        self.report(connection.machine, self.history.borrow().compare(prefix, &rows, point));
        Ok(())
    }

    async fn put(&self, connection: &Connection, key: &str, length: usize) -> Result<Revision> {
        let floor = self.latest();
        let (id, value) = self.history.borrow_mut().start_put(key, length);
        let request =
            PutRequest { key: key.to_owned().into(), value: value.into(), ..Default::default() };
        let PutResponse { header, .. } = connection.call("KV/Put", request).await?;
        let verdict = self.history.borrow_mut().on_write(key, Some(id), floor, revision(header));
        self.report(connection.machine, verdict);
        Ok(revision(header))
    }

    async fn delete(&self, connection: &Connection, key: &str) -> Result {
        let floor = self.latest();
        self.history.borrow_mut().start_delete(key);
        let request = DeleteRangeRequest { key: key.to_owned().into(), ..Default::default() };
        let DeleteRangeResponse { header, deleted, .. } =
            connection.call("KV/DeleteRange", request).await?;
        let mut history = self.history.borrow_mut();
        history.confirm_delete(key);
        let verdict = match deleted {
            0 => history.on_read(key, &[], floor, revision(header)),
            _ => history.on_write(key, None, floor, revision(header)),
        };
        self.report(connection.machine, verdict);
        Ok(())
    }

    async fn put_natively(&self, client: &Client, key: &str, length: usize) -> Result {
        let floor = self.latest();
        let (id, value) = self.history.borrow_mut().start_put(key, length);
        let revision = client.put(key, value).await? as Revision;
        let verdict = self.history.borrow_mut().on_write(key, Some(id), floor, revision);
        self.report("the native port", verdict);
        Ok(())
    }

    async fn get_natively(&self, client: &Client, key: &str) -> Result {
        let floor = self.latest();
        let row = client.get(key).await?.map(|value| KeyValue {
            key: key.to_owned().into(),
            mod_revision: value.revision as Revision,
            version: value.version as i64,
            value: value.bytes,
            ..Default::default()
        });
        // The response does not carry the revision of the read.
        let mut history = self.history.borrow_mut();
        let point = RecoveryPoint { epoch: history.epoch(), revisions: floor..=Revision::MAX };
        let verdict = row.iter().try_for_each(|row| history.on_event(point.epoch, row));
        self.report("the native port", verdict.and(history.compare(key, row.as_slice(), &point)));
        Ok(())
    }
}

fn hot_key(rng: &mut Rng, keys: u64) -> String {
    format!("{HOT}{}", rng.below(keys))
}

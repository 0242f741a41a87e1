//! The keys of the store, and the mix of requests that the writers send.

use std::time::Duration;

use futures_util::future::try_join_all;
use harness::rng::Rng;
use quicraft::client::Client;
use tokio::time::sleep;

use super::Clients;
use super::grpc::Connection;
use super::history::Revision;
use crate::Result;

/// The prefix of the keys that change all the time.
pub(crate) const HOT: &str = "hot/";
/// A key that only the `check` step writes, so that its last change is usually compacted.
pub(crate) const QUIET_KEY: &str = "quiet/key";
const HOT_KEYS: u64 = 8;
/// These lie on both sides of the thresholds for value files, compression and one datagram.
const VALUE_LENGTHS: [usize; 5] = [0, 40, 200, 900, 4000];
const REQUEST_INTERVAL: Duration = Duration::from_millis(50);
/// A session ends after this number of requests, so that every member gets some.
const SESSION_REQUESTS: usize = 40;
/// Reads of old revisions reach this far back, which is beyond the last compaction.
const PAST_REVISIONS: u64 = 60;
const PROBE_KEY: &str = "hot/probe";
const PROBE_LENGTH: usize = 4000;

pub(crate) const BATCHES_PER_LOAD: usize = 20;
const LARGE_KEYS_PER_BATCH: usize = 16;
const LARGE_LENGTH: usize = 48 << 10;
const KEYS_PER_BATCH: usize = 64;

impl Clients {
    pub(crate) async fn write_and_read(&self, connection: &Connection, rng: &mut Rng) -> Result {
        // The transactions compare with these rows, of which more and more are outdated.
        let mut rows = self.read(connection, HOT).await?;
        for _ in 0..SESSION_REQUESTS {
            let (key, length) = (hot_key(rng), *rng.pick(&VALUE_LENGTHS));
            let seen = rows.iter().find(|row| row.key == key).map_or(0, |row| row.mod_revision);
            match rng.below(16) {
                0..3 => rows = self.read(connection, HOT).await?,
                3 => self.read_past(connection, HOT, rng.below(PAST_REVISIONS) as Revision).await?,
                4 if seen > 0 => self.delete_if(connection, (key, seen)).await?,
                4..8 => {
                    let mut keys = vec![key.clone(), hot_key(rng)];
                    keys.dedup();
                    self.put_if(connection, (key, seen), keys, length).await?;
                }
                8 => self.put_and_delete(connection, length).await?,
                9 => self.update_bulk_key(connection, rng).await?,
                _ => self.put(connection, &key, length).await.map(drop)?,
            }
            sleep(REQUEST_INTERVAL).await;
        }
        Ok(())
    }

    pub(crate) async fn write_and_read_natively(&self, client: &Client, mut rng: Rng) {
        loop {
            let length = *rng.pick(&VALUE_LENGTHS);
            let _ = self.put_natively(client, &hot_key(&mut rng), length).await;
            let _ = self.get_natively(client, &hot_key(&mut rng)).await;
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

    /// Writes the large values of a batch concurrently, and its small values in one transaction.
    pub(crate) async fn write_batch(&self, connection: &Connection, batch: usize) -> Result {
        let mut large: Vec<_> = (0..KEYS_PER_BATCH).map(|number| bulk_key(batch, number)).collect();
        let small = large.split_off(LARGE_KEYS_PER_BATCH);
        try_join_all(large.iter().map(|key| self.put(connection, key, LARGE_LENGTH))).await?;
        self.put_all(connection, small, small_length(batch)).await
    }

    /// Replaces a value of the first load, and reads the old value, which is usually in a file.
    async fn update_bulk_key(&self, connection: &Connection, rng: &mut Rng) -> Result {
        let (batch, number) = (rng.index(BATCHES_PER_LOAD), rng.index(KEYS_PER_BATCH));
        let length = if number < LARGE_KEYS_PER_BATCH { LARGE_LENGTH } else { small_length(batch) };
        let key = bulk_key(batch, number);
        let revision = self.put(connection, &key, length).await?;
        self.read_past(connection, &key, self.latest() - revision + 1).await
    }

    /// The key is never used again, because a failed delete may take effect at any later time.
    async fn put_and_delete(&self, connection: &Connection, length: usize) -> Result {
        let number = self.temporary_keys.replace(self.temporary_keys.get() + 1);
        let key = format!("{HOT}temporary-{number:06}");
        self.put(connection, &key, length).await?;
        self.delete(connection, key.clone()..key + "\0").await
    }
}

fn hot_key(rng: &mut Rng) -> String {
    format!("{HOT}{}", rng.below(HOT_KEYS))
}

fn bulk_key(batch: usize, number: usize) -> String {
    format!("bulk/{batch}/{number:02}")
}

fn small_length(batch: usize) -> usize {
    VALUE_LENGTHS[batch % VALUE_LENGTHS.len()]
}

//! Range watches that start far behind, while ascending keys are inserted directly below the range.
//!
//! A node serves such a watch by searching the keys of its range instead of the change log. It does
//! so only if the watch is at least 256 revisions behind, and if the range has at most one key or
//! new version per 8 of these revisions. The range is therefore small, and changes rarely.
//!
//! A round deletes the previous round's inserts, changes the range, and inserts keys until these
//! changes are far behind. It then starts watches at the changes, while the inserts continue.

use std::collections::BTreeMap;
use std::time::Duration;

use futures_util::future::try_join_all;
use quicraft::client::{Client, Error, WatchStream, prefix};
use tokio::time::{sleep, timeout};

use super::Clients;
use super::counts::Port;
use super::cursor::Cursor;
use super::grpc::{Connection, REQUEST_TIMEOUT, Responses};
use super::history::Revision;
use super::messages::*;
use crate::{Result, ensure};

/// No key sorts between these prefixes. Only the watched keys are part of the history.
const INSERTED: &str = "late/inserted/";
const WATCHED: &str = "late/watched/";
const VALUE_LENGTH: usize = 40;
/// The number of inserts before the watches start, and the most while they run.
const INSERTS: usize = 300;
const CONCURRENT_INSERTS: usize = 20;
/// How often a round starts its watches. It compacts the history during the middle wave.
const WAVES: usize = 5;
const ROUND_INTERVAL: Duration = Duration::from_secs(5);
/// A member ignores a progress request while a watch is far behind.
const PROGRESS_INTERVAL: Duration = Duration::from_millis(100);

impl Clients {
    pub(crate) async fn pause_and_watch_late(
        &self,
        connection: &Connection,
        native: Option<&Client>,
    ) -> Result {
        sleep(ROUND_INTERVAL).await;
        if self.has_etcd_members.get() {
            return Ok(());
        }
        self.watch_late(connection, native).await
    }

    /// Whether a round is in progress.
    pub(super) fn is_watching_late(&self) -> bool {
        self.next_inserted_key.try_lock().is_err()
    }

    /// Runs one round at the member of `connection`.
    pub(crate) async fn watch_late(
        &self,
        connection: &Connection,
        native: Option<&Client>,
    ) -> Result {
        // Concurrent rounds would give the range too many versions.
        let mut next_key = self.next_inserted_key.lock().await;
        let RangeRequest { key, range_end, .. } = list_request(INSERTED);
        let request = DeleteRangeRequest { key, range_end, prev_kv: false };
        connection.call::<DeleteRangeResponse>("KV/DeleteRange", request).await?;

        let starts = self.change_watched_keys(connection).await?;
        insert_ascending(connection, &mut next_key).await?;
        // After a linearizable read, the member has applied the inserts.
        self.read(connection, WATCHED).await?;

        tokio::select! {
            result = self.start_waves(connection, native, &starts) => result,
            Err(error) = insert_ascending(connection, &mut next_key) => Err(error),
        }
    }

    /// Returns the revisions of a put, a transaction, a delete and another put.
    async fn change_watched_keys(&self, connection: &Connection) -> Result<Vec<Revision>> {
        let [a, b, c] = ["a", "b", "c"].map(|name| format!("{WATCHED}{name}"));
        let first = self.put(connection, &a, VALUE_LENGTH).await?;
        self.put_all(connection, vec![b.clone(), c], VALUE_LENGTH).await?;
        self.delete_if(connection, (a, first)).await?;
        self.put(connection, &b, VALUE_LENGTH).await?;

        let history = self.history.borrow();
        let changes = history.changes_after(history.epoch(), WATCHED, first - 1);
        let mut revisions: Vec<_> = changes.map(|(_, revision)| revision).collect();
        revisions.dedup();
        Ok(revisions)
    }

    /// Each wave starts a watch at each of these revisions, on each port.
    async fn start_waves(
        &self,
        connection: &Connection,
        native: Option<&Client>,
        starts: &[Revision],
    ) -> Result {
        for wave in 0..WAVES {
            let on_native_port = async {
                let Some(client) = native else { return Ok(()) };
                self.watch_natively(connection, client, starts).await
            };
            let compaction = async {
                // A member that stops in the middle of a compaction cannot be converted to etcd.
                if wave != WAVES / 2 || self.has_etcd_members.get() {
                    return Ok(());
                }
                self.compact(connection, starts[starts.len() / 2]).await
            };
            // The failure of one port must not interrupt the checks on the other port.
            let (on_etcd_port, on_native_port, compaction) = tokio::join!(
                self.watch_on_etcd_port(connection, starts),
                on_native_port,
                compaction
            );
            on_etcd_port.and(on_native_port).and(compaction)?;
        }
        Ok(())
    }

    /// Changes the range after the watches have started, and returns the revision to wait for.
    async fn end_wave(&self, connection: &Connection) -> Result<Revision> {
        self.put(connection, &format!("{WATCHED}c"), VALUE_LENGTH).await
    }

    fn cursor_from(&self, start: Revision) -> Cursor {
        Cursor::new(WATCHED, self.history.borrow().epoch(), start - 1)
    }

    async fn watch_on_etcd_port(&self, connection: &Connection, starts: &[Revision]) -> Result {
        let creations = starts.iter().map(|&start| {
            let options = WatchCreateRequest {
                watch_id: start,
                start_revision: start,
                prev_kv: true,
                ..Default::default()
            };
            watch_request(WATCHED, options)
        });
        let requests = creations.chain([progress_request()]);
        let mut stream = connection.stream("Watch/Watch", requests).await?;
        let target = self.end_wave(connection).await?;
        stream.send(progress_request());

        let mut cursors: BTreeMap<_, _> =
            starts.iter().map(|&start| (start, self.cursor_from(start))).collect();
        let source = format!("{} to a late watch", connection.machine);
        loop {
            let response = timeout(REQUEST_TIMEOUT, next_response(&mut stream)).await??;
            ensure!(!(response.created && response.canceled), "{}", response.cancel_reason);
            let is_last = response.watch_id == ALL_WATCHES && revision(response.header) >= target;
            self.report(&source, self.on_stream_response(&mut cursors, response));
            if is_last || cursors.is_empty() {
                self.counts(Port::Etcd).caught_up += cursors.len();
                return Ok(());
            }
        }
    }

    /// `cursors` has the watches that have not been canceled, by their IDs.
    fn on_stream_response(
        &self,
        cursors: &mut BTreeMap<i64, Cursor>,
        response: WatchResponse,
    ) -> Result {
        let id = response.watch_id;
        if id == ALL_WATCHES {
            let progress = revision(response.header);
            return cursors.values_mut().try_for_each(|cursor| cursor.on_progress(self, progress));
        }

        let cursor = cursors.get_mut(&id).ok_or("a response belongs to no active watch")?;
        if !response.canceled {
            return cursor.on_events(self, response.events);
        }

        ensure!(response.compact_revision > 0, "it was canceled: {}", response.cancel_reason);
        cursor.check_gaps(self)?;
        cursor.check_compaction(self, response.compact_revision)?;
        cursors.remove(&id);
        self.counts(Port::Etcd).compacted += 1;
        Ok(())
    }

    async fn watch_natively(
        &self,
        connection: &Connection,
        client: &Client,
        starts: &[Revision],
    ) -> Result {
        let name = connection.machine.to_string();
        let member = client.members().into_iter().find(|member| member.name == name);
        let watch = client.watch(prefix(WATCHED)).previous().local(member.map(|it| it.id));
        let streams = try_join_all(starts.iter().map(|&it| watch.clone().since(it as u64).start()));
        let streams = streams.await?;
        let target = self.end_wave(connection).await?;

        for (&start, stream) in starts.iter().zip(streams) {
            self.follow_natively(self.cursor_from(start), stream, target).await?;
        }
        Ok(())
    }

    async fn follow_natively(
        &self,
        mut cursor: Cursor,
        mut stream: WatchStream,
        target: Revision,
    ) -> Result {
        let source = format!("{} to a late watch", Port::Native);
        while (stream.revision() as Revision) < target {
            match timeout(REQUEST_TIMEOUT, stream.next_revision()).await? {
                Ok(changes) => {
                    let events = changes.into_iter().map(event_of).collect();
                    self.report(&source, cursor.on_events(self, events));
                    self.report(&source, cursor.on_progress(self, stream.revision() as Revision));
                }
                Err(Error::Compacted { oldest }) => {
                    self.report(&source, cursor.check_compaction(self, oldest as Revision));
                    self.counts(Port::Native).compacted += 1;
                    return Ok(());
                }
                Err(error) => return Err(error.into()),
            }
        }
        self.counts(Port::Native).caught_up += 1;
        Ok(())
    }
}

/// Each insert has its own revision. Keys are never reused, because a deleted key stays in the
/// skiplist until the next memory compaction.
async fn insert_ascending(connection: &Connection, next_key: &mut usize) -> Result {
    for _ in 0..INSERTS / CONCURRENT_INSERTS {
        let numbers = *next_key..*next_key + CONCURRENT_INSERTS;
        *next_key = numbers.end;
        let puts = numbers.map(|number| {
            let key = format!("{INSERTED}{number:09}").into();
            connection.call::<PutResponse>("KV/Put", PutRequest { key, ..Default::default() })
        });
        try_join_all(puts).await?;
    }
    Ok(())
}

/// Repeats the progress request while the stream is silent.
async fn next_response(stream: &mut Responses) -> Result<WatchResponse> {
    loop {
        match timeout(PROGRESS_INTERVAL, stream.next()).await {
            Ok(response) => return response,
            Err(_) => stream.send(progress_request()),
        }
    }
}

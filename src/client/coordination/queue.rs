//! A queue for something that one client at a time may have: the way of locks and elections.
//!
//! **In and out:** each client that waits has a key of its own, which ends with its lease. The key
//! that was created first has its turn. Each waits only for the key before its own.
//!
//! **Always:**
//! - Keys and order are the same as in etcd's tools ([`Queue`]), so both kinds of clients respect
//!   each other. The revision that created a key is greater than the revisions of all who had their
//!   turn before. It serves as the fencing revision.
//! - A client that loses its place while it waits has nothing else to lose. So it takes the last
//!   place again, for as long as its caller waits.

use std::time::Duration;

use tokio::time::sleep;

use super::lease::Lease;
use crate::client::data::rows::Row;
use crate::client::data::steps::{Read, Txn};
use crate::client::{
    Client, Condition, Error, Keys, Relation, Revision, ScanMode, ScanRequest, Sort, check_key,
    key, range,
};
use crate::proto::queue::Queue;
use crate::task::Boxed;

/// A place in a queue.
#[derive(Debug)]
pub(in crate::client) struct Place {
    pub(in crate::client) client: Client,
    /// Its own, so that the place is free as soon as it is dropped.
    pub(in crate::client) lease: Lease,
    queue: Queue,
    pub(in crate::client) key: Vec<u8>,
    /// The revision that created the key.
    pub(in crate::client) revision: Revision,
    /// Whether it was the first at its creation.
    is_first: bool,
}

impl Place {
    /// Takes the last place of a queue, and waits for its turn. An error ends the waiting only
    /// before there was a place, or if it would come again.
    pub(in crate::client) fn wait<'a>(
        client: &'a Client,
        name: &'a [u8],
        value: &'a [u8],
    ) -> Boxed<'a, Result<Place, Error>> {
        Box::pin(async move {
            let mut has_waited = false;
            loop {
                let error = match Place::take(client, name, value).await {
                    Ok(place) => match place.turn().await {
                        Ok(()) => return Ok(place),
                        Err(error) => {
                            has_waited = true;
                            // Before the new place is taken, which would be behind this one.
                            place.lease.close_for_certain().await;
                            error
                        }
                    },
                    Err(error) => error,
                };
                let may_pass = error.is_retryable() || !error.outcome_known();
                if error != Error::Lost && !(has_waited && may_pass) {
                    return Err(error);
                }
                sleep(RETRY).await;
            }
        })
    }

    /// Takes a place if it is the first one.
    pub(in crate::client) fn take_first<'a>(
        client: &'a Client,
        name: &'a [u8],
        value: &'a [u8],
    ) -> Boxed<'a, Result<Option<Place>, Error>> {
        Box::pin(async move {
            let place = Place::take(client, name, value).await?;
            if place.before().await?.0.is_none() {
                return Ok(Some(place));
            }
            place.lease.close().await?;
            Ok(None)
        })
    }

    /// Takes the last place of a queue.
    async fn take(client: &Client, name: &[u8], value: &[u8]) -> Result<Place, Error> {
        check_key(name)?;
        let lease = client.lease(client.lock_ttl).await?;
        let queue = Queue::of(name);
        let own = queue.place(lease.id());
        // Nobody else has this lease, so the key is a new one.
        let put = key(&*own).put(value).lease(lease.id());
        let done = client.txn().then(put).then(first(&queue)).commit().await;
        let done = done.map_err(|error| match error {
            Error::LeaseUnknown => Error::Lost,
            other => other,
        })?;
        let revision = done.revision;
        let is_first = done.rows(1).first().is_some_and(|row| row.create_revision == revision);
        Ok(Place { client: client.clone(), lease, queue, key: own, revision, is_first })
    }

    /// Waits for its turn.
    async fn turn(&self) -> Result<(), Error> {
        let turn = async {
            loop {
                match self.before().await {
                    Ok((None, _)) => return Ok(()),
                    Ok((Some(before), at)) => {
                        change(&self.client, &key(&*before.key), at).await;
                    }
                    Err(error) if error.is_retryable() => sleep(RETRY).await,
                    Err(error) => return Err(error),
                }
            }
        };
        tokio::select! {
            turn = turn => turn,
            () = self.lease.lost() => Err(Error::Lost),
        }
    }

    /// The place right before this one, and the revision at which it is there.
    async fn before(&self) -> Result<(Option<Row>, Revision), Error> {
        if self.is_first {
            return Ok((None, self.revision));
        }
        let (mut places, at) = places(&self.client, &self.queue).await?;
        let is_own = |row: &Row| row.key == self.key && row.create_revision == self.revision;
        let own = places.iter().position(is_own).ok_or(Error::Lost)?;
        places.truncate(own);
        Ok((places.pop(), at))
    }

    /// Returns when the place is lost.
    pub(in crate::client) fn lost(&self) -> Boxed<'_, ()> {
        Box::pin(async move {
            let own = key(&*self.key);
            let has_lease = own.lease(Relation::Equal, self.lease.id());
            let look = Txn::new().when(self.condition()).when(has_lease).then(own.get());
            let removed = async {
                loop {
                    match self.client.transact(&look).await {
                        Ok(found) if found.succeeded => {
                            change(&self.client, &own, found.revision).await;
                        }
                        Err(error) if error.is_retryable() => sleep(RETRY).await,
                        Ok(_) | Err(_) => return,
                    }
                }
            };
            tokio::select! {
                () = removed => {}
                () = self.lease.lost() => {}
            }
        })
    }

    /// The place is not lost. For a transaction.
    pub(in crate::client) fn condition(&self) -> Condition {
        key(&*self.key).create_revision(Relation::Equal, self.revision)
    }
}

/// The first place of a queue: whoever has its turn. The second result is the revision at which
/// that is so.
pub(in crate::client) fn holder<'a>(
    client: &'a Client,
    name: &'a [u8],
) -> Boxed<'a, Result<(Option<Row>, Revision), Error>> {
    Box::pin(async move {
        let queue = Queue::of(name);
        let done = client.txn().then(first(&queue)).commit().await?;
        match done.rows(0).first() {
            Some(row) if !is_place(&queue, row) => {}
            first => return Ok((first.cloned(), done.revision)),
        }
        let (places, at) = places(client, &queue).await?;
        let Some(first) = places.first() else { return Ok((None, at)) };
        let done = client.txn().then(key(&*first.key).get().at(at)).commit().await?;
        Ok((done.rows(0).first().cloned(), at))
    })
}

/// All places of a queue in their order, without their values, and the revision at which they are
/// there.
async fn places(client: &Client, queue: &Queue) -> Result<(Vec<Row>, Revision), Error> {
    let all = ScanRequest::range(&*queue.from, &*queue.to);
    let mut rows = client.scan(ScanRequest { mode: ScanMode::Keys, ..all }).await?;
    let mut places = Vec::new();
    while let Some(row) = rows.next().await? {
        if is_place(queue, &row) {
            places.push(row);
        }
    }
    places.sort_by_key(|row| row.create_revision);
    Ok((places, rows.finish().await?.revision))
}

fn is_place(queue: &Queue, row: &Row) -> bool {
    queue.has(&row.key, row.lease, row.version)
}

/// The key of a queue's range that was created first. It need not be a place.
fn first(queue: &Queue) -> Read {
    all_keys(queue).get().sort(Sort::CreateRevision).limit(1)
}

/// All keys of a queue's range.
pub(in crate::client) fn all_keys(queue: &Queue) -> Keys {
    range(&*queue.from, &*queue.to)
}

/// Returns once some key may have changed after a revision. It may also return without a change, so
/// the caller looks again.
pub(in crate::client) fn change<'a>(
    client: &'a Client,
    keys: &'a Keys,
    after: Revision,
) -> Boxed<'a, ()> {
    Box::pin(async move {
        let hasty = client.with_timeout(client.timeout().min(PATIENCE));
        match hasty.watch(keys.clone()).since(after + 1).start().await {
            // After an error the caller looks again, as after a change.
            Ok(mut changes) => drop(changes.next().await),
            Err(_) => sleep(POLL).await,
        }
    })
}

/// The pause while the cluster does not answer.
const RETRY: Duration = Duration::from_millis(100);
/// How long a node may take to begin a watch. The caller looks again then.
const PATIENCE: Duration = Duration::from_secs(2);
/// How often the caller looks if the cluster refuses watches.
const POLL: Duration = Duration::from_millis(50);

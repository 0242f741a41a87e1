//! Streaming workloads of the etcd client: watches and lease keep-alives.

use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail};
use tokio::time::timeout_at;

use crate::load::Tally;
use crate::peer::Connection;

/// Watches the key and records each event's latency. The value contains the put's start time.
pub async fn watch(connection: Connection, started: Instant, tally: Arc<Tally>) {
    let watching = async {
        while events(&connection, started, &tally).await.is_err() {
            tally.error().await;
        }
    };
    let _ = timeout_at(tally.end.into(), watching).await;
}

async fn events(connection: &Connection, started: Instant, tally: &Tally) -> Result<()> {
    let Connection::Etcd(client) = connection else { bail!("watches need the etcd client") };
    let mut watch = client.watch_client().watch(WATCHED, None).await?;
    loop {
        let message = watch.message().await?.context("the stream was closed")?;
        for event in message.events() {
            let value = event.kv().and_then(|row| row.value().first_chunk());
            let put_at = Duration::from_micros(u64::from_le_bytes(*value.context("no timestamp")?));
            tally.success(started.elapsed().saturating_sub(put_at));
        }
    }
}

/// Writes the watched key in a loop.
pub async fn write(
    mut connection: Connection,
    value_bytes: usize,
    started: Instant,
    tally: Arc<Tally>,
) {
    let mut value = vec![0; value_bytes.max(8)];
    while Instant::now() < tally.end {
        value[..8].copy_from_slice(&(started.elapsed().as_micros() as u64).to_le_bytes());
        if connection.put(WATCHED, &value).await.is_err() {
            tally.error().await;
        }
    }
}

/// Sends keep-alives for one lease in a loop, and records each response.
pub async fn keep_alive(connection: Connection, tally: Arc<Tally>) {
    let renewing = async {
        while renew(&connection, &tally).await.is_err() {
            tally.error().await;
        }
    };
    let _ = timeout_at(tally.end.into(), renewing).await;
}

async fn renew(connection: &Connection, tally: &Tally) -> Result<()> {
    let Connection::Etcd(client) = connection else { bail!("leases need the etcd client") };
    let mut leases = client.lease_client();
    let id = leases.grant(LEASE_TTL_S, None).await?.id();
    let (mut keeper, mut responses) = leases.keep_alive(id).await?;
    loop {
        let sent = Instant::now();
        keeper.keep_alive().await?;
        responses.message().await?.context("the stream was closed")?;
        tally.success(sent.elapsed());
    }
}

const WATCHED: &str = "watched";
/// Lease TTL. The leases of one round expire during later rounds.
const LEASE_TTL_S: i64 = 30;

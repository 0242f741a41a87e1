//! Soak-test clients for transactions, watches, locks, leases and compactions. Each client runs one
//! operation at a time and checks the responses.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use quicraft::client::{Client, Error, ScanRequest, key, prefix};

use crate::registers;
use crate::stats::Stats;

/// Transfers money between accounts, preserving the total. Sleeps for `pause` between transfers.
pub(crate) async fn transfers(client: Client, number: u64, pause: Option<Duration>, stats: Stats) {
    for seq in 1_u64.. {
        if stats.is_stopped() {
            return;
        }
        if let Some(pause) = pause {
            tokio::time::sleep(pause).await;
        }
        let from = (seq * 7 + number) % ACCOUNTS;
        let to = (seq * 13 + number * 3 + 1) % ACCOUNTS;
        if from != to
            && let Err(error) = transfer(&client, &account(from), &account(to), seq % 5).await
        {
            stats.error(&error);
        }
    }
}

async fn transfer(client: &Client, from: &str, to: &str, amount: u64) -> Result<(), Error> {
    let payer = balance(client, from).await?;
    let payee = balance(client, to).await?;
    if payer.0 >= amount {
        let left = (payer.0 - amount).to_string();
        client
            .txn()
            .when(key(from).has_revision(payer.1))
            .when(key(to).has_revision(payee.1))
            .then(key(from).put(left))
            .then(key(to).put((payee.0 + amount).to_string()))
            .commit()
            .await?;
    }
    Ok(())
}

async fn balance(client: &Client, account: &str) -> Result<(u64, u64), Error> {
    let found = client.get(account).await?.expect("all accounts were created");
    Ok((amount(&found.bytes), found.revision))
}

fn amount(text: &[u8]) -> u64 {
    std::str::from_utf8(text).unwrap().parse().unwrap()
}

pub(crate) async fn open_accounts(client: &Client) {
    for number in 0..ACCOUNTS {
        client.put(account(number), INITIAL_BALANCE.to_string()).await.unwrap();
    }
}

/// Periodically checks the total balance, rereads it at the same revision, and compacts history.
pub(crate) async fn audits(client: Client, stats: Stats) {
    while !stats.is_stopped() {
        tokio::time::sleep(PAUSE).await;
        if let Err(error) = audit(&client, &stats).await {
            stats.error(&error);
        }
    }
}

async fn audit(client: &Client, stats: &Stats) -> Result<(), Error> {
    let mut now = client.scan(ScanRequest::prefix("account/")).await?;
    let sum = sum(&mut now).await?;
    let revision = now.end().expect("the scan has finished").revision;
    if sum != ACCOUNTS * INITIAL_BALANCE {
        stats.violation(format!("the total balance is {sum} at revision {revision}"));
    }
    let past = ScanRequest { revision: Some(revision), ..ScanRequest::prefix("account/") };
    let again = self::sum(&mut client.scan(past).await?).await?;
    if again != sum {
        stats.violation(format!("the total at revision {revision} changed from {sum} to {again}"));
    }
    client.compact(revision).await
}

async fn sum(rows: &mut quicraft::client::ScanStream) -> Result<u64, Error> {
    let mut sum = 0;
    while let Some(row) = rows.next().await? {
        sum += amount(&row.value);
    }
    Ok(sum)
}

/// Watches all register keys, and checks that each key's versions arrive without gaps.
pub(crate) async fn watches(client: Client, stats: Stats) {
    let mut versions: BTreeMap<_, u64> = BTreeMap::new();
    let mut changes = loop {
        match client.watch(prefix(registers::PREFIX)).start().await {
            Ok(changes) => break changes,
            Err(error) => stats.error(&error),
        }
    };
    while !stats.is_stopped() {
        match tokio::time::timeout(PAUSE, changes.next()).await {
            Ok(Ok(change)) => {
                let version = change.now.map_or(0, |row| row.version);
                // Copy the key, which would otherwise keep its whole message buffer alive.
                let before = versions.insert(change.key.to_vec(), version);
                if before.is_some_and(|before| version != before + 1) {
                    let after = format!("version {version} of {:?} after {before:?}", change.key);
                    stats.violation(format!("a watch received {after}"));
                }
            }
            // A gap is expected: the changes were compacted before this client read them.
            Ok(Err(Error::Compacted { .. })) => versions.clear(),
            Ok(Err(error)) => stats.error(&error),
            Err(_) => {}
        }
    }
}

/// Acquires a lock in a loop, and checks that fencing revisions strictly increase.
pub(crate) async fn locks(client: Client, newest: Arc<AtomicU64>, stats: Stats) {
    while !stats.is_stopped() {
        match client.lock("soak").await {
            Ok(lock) => {
                let fence = lock.fencing_revision();
                let before = newest.fetch_max(fence, Ordering::Relaxed);
                if before >= fence {
                    stats.violation(format!("fencing revision {fence} was granted after {before}"));
                }
                tokio::time::sleep(HOLD).await;
                let _ = lock.release().await;
            }
            Err(error) => stats.error(&error),
        }
    }
}

/// Writes a key with a lease in a loop, and checks that it exists exactly as long as the lease.
pub(crate) async fn leases(client: Client, stats: Stats) {
    while !stats.is_stopped() {
        if let Err(error) = lease(&client, &stats).await {
            stats.error(&error);
        }
    }
}

async fn lease(client: &Client, stats: &Stats) -> Result<(), Error> {
    let lease = client.lease(LEASE_TTL).await?;
    client.write("leased").lease(lease.id()).put("yes").await?;
    for _ in 0..LEASE_CHECKS {
        tokio::time::sleep(HOLD).await;
        let exists = client.get("leased").await?.is_some();
        if !exists && lease.is_alive() {
            stats.violation("a key was deleted while its lease was alive".to_owned());
        }
    }
    lease.close().await?;
    if client.get("leased").await?.is_some() {
        stats.violation("a key still exists after its lease was revoked".to_owned());
    }
    Ok(())
}

fn account(number: u64) -> String {
    format!("account/{number}")
}

const ACCOUNTS: u64 = 20;
const INITIAL_BALANCE: u64 = 100;
const PAUSE: Duration = Duration::from_secs(5);
const HOLD: Duration = Duration::from_millis(50);
const LEASE_TTL: Duration = Duration::from_secs(5);
const LEASE_CHECKS: u32 = 100;

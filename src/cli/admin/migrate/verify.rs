//! Compares the content of the source and the target while the source is being written to.
//!
//! Each page of keys is compared at the target's revision of that moment, so no old revision has to
//! stay readable. Keys that change afterwards are compared again, one by one. If the source is
//! fenced and no changed key is left, both clusters are equal.

use bytes::Bytes;

use super::error::{Error, Result};
use super::mirror::{Mirror, Verification, concurrently};
use super::source::{FIRST_KEY, NO_END};
use crate::api::etcd::messages::etcdserverpb::RangeRequest;
use crate::api::etcd::messages::mvccpb::KeyValue;
use crate::cli::console::{counted, terminal_text};
use crate::client::{Client, Row, ScanMode, ScanRequest};

/// Compares all keys and their number, and then the changed keys until few enough are left for the
/// write pause.
pub(super) async fn bulk(mirror: &mut Mirror<'_>) -> Result {
    mirror.poll().await?;
    mirror.verification = Some(Verification::default());
    let mut from = Some(Bytes::from_static(FIRST_KEY));
    while let Some(key) = from {
        from = page(mirror, key).await?;
        mirror.poll().await?;
    }
    while !count(mirror).await? {
        mirror.poll().await?;
    }
    mirror.sync().await?;
    for _ in 0..ROUNDS_MAX {
        changed_keys(mirror).await?;
        mirror.poll().await?;
        if verification(mirror).changed.len() <= TAIL_KEYS {
            break;
        }
    }
    Ok(())
}

/// Compares the remaining changed keys. The source must be fenced, and the target must have its
/// revision.
pub(super) async fn tail(mirror: &mut Mirror<'_>) -> Result {
    changed_keys(mirror).await?;
    if !verification(mirror).changed.is_empty() {
        return Err(Error::Transient("etcd has compacted its history while fenced".to_owned()));
    }
    Ok(())
}

/// Compares the number of keys, or returns `false` if etcd has compacted the revision. etcd visits
/// every key to count them, which is too slow for the write pause.
async fn count(mirror: &Mirror<'_>) -> Result<bool> {
    let revision = mirror.target.revision;
    let (key, range_end) = (FIRST_KEY.into(), NO_END.into());
    let request = RangeRequest { key, range_end, count_only: true, ..RangeRequest::default() };
    let count_own = async {
        let request = ScanRequest { mode: ScanMode::Count, ..ScanRequest::default() };
        Ok::<_, Error>(mirror.target.client.scan(request).await?.finish().await?.rows)
    };
    let (theirs, own) = tokio::try_join!(mirror.source.range(revision, request), count_own)?;
    let Some(theirs) = theirs else { return Ok(false) };
    if theirs.count.cast_unsigned() != own {
        let keys = counted(theirs.count.cast_unsigned(), "key");
        let what = format!("etcd has {keys}, and this cluster has {own}");
        return Err(mismatch(revision, &what));
    }
    Ok(true)
}

fn verification<'m>(mirror: &'m mut Mirror<'_>) -> &'m mut Verification {
    mirror.verification.get_or_insert_default()
}

/// Compares the keys that start at `from`, and returns the start of the next page.
async fn page(mirror: &mut Mirror<'_>, from: Bytes) -> Result<Option<Bytes>> {
    let revision = mirror.target.revision;
    let request = ScanRequest { from: from.to_vec(), limit: PAGE_ROWS, ..ScanRequest::default() };
    let mut scan = mirror.target.client.scan(request).await?;
    let mut rows = Vec::new();
    let mut bytes = 0;
    let mut end = None;
    while let Some(row) = scan.next().await? {
        if bytes >= PAGE_BYTES || rows.len() as u64 + 1 == PAGE_ROWS {
            end = Some(row.key);
            break;
        }
        check_size(&mirror.target.client, &row.key, &row.value)?;
        bytes += row.key.len() + row.value.len();
        rows.push(key_value(row));
    }
    drop(scan);
    // etcd counts the whole range of a request, so an open range would take quadratic time.
    let range_end = end.clone().unwrap_or(NO_END.into());
    let limit = rows.len() as i64 + 1;
    let request = RangeRequest { key: from.clone(), range_end, limit, ..RangeRequest::default() };
    let Some(theirs) = mirror.source.range(revision, request).await? else { return Ok(Some(from)) };
    compare(revision, &theirs.kvs, &rows)?;
    verification(mirror).keys += rows.len() as u64;
    Ok(end)
}

/// Compares the changed keys. If etcd has compacted the revision meanwhile, they remain changed.
async fn changed_keys(mirror: &mut Mirror<'_>) -> Result {
    let revision = mirror.target.revision;
    let keys = std::mem::take(&mut verification(mirror).changed);
    let comparisons = keys.into_iter().map(|key| {
        let (source, client) = (mirror.source.clone(), mirror.target.client.clone());
        async move {
            let request = RangeRequest { key: key.clone(), ..RangeRequest::default() };
            let own = async { client.get(&key).await.map_err(Error::from) };
            let (theirs, own) = tokio::try_join!(source.range(revision, request), own)?;
            let Some(theirs) = theirs else { return Ok(Some(key)) };
            let own = own.map(|value| key_value(Row::new(key, value)));
            own.iter().try_for_each(|it| check_size(&client, &it.key, &it.value))?;
            compare(revision, &theirs.kvs, own.as_slice()).map(|()| None)
        }
    });
    let left = concurrently(comparisons).await?;
    verification(mirror).changed.extend(left.into_iter().flatten());
    Ok(())
}

/// Checks that clients will be able to write a value again after the cutover.
fn check_size(target: &Client, key: &[u8], value: &[u8]) -> Result {
    match target.value_bytes_max() {
        Some(limit) if value.len() as u64 > limit => Err(Error::refused(format!(
            "the value of key {} is {} bytes, and this cluster accepts at most {limit}, so there \
             was no cutover: raise value_max (--max-request-bytes) on all nodes, or delete the key",
            terminal_text(key),
            value.len()
        ))),
        Some(_) | None => Ok(()),
    }
}

fn key_value(row: Row) -> KeyValue {
    KeyValue {
        key: row.key,
        create_revision: row.create_revision.cast_signed(),
        mod_revision: row.revision.cast_signed(),
        version: row.version.cast_signed(),
        value: row.value,
        lease: row.lease.0.cast_signed(),
    }
}

/// Checks that two sorted lists of keys are equal, and otherwise names the first difference.
fn compare(revision: u64, theirs: &[KeyValue], own: &[KeyValue]) -> Result {
    let same = theirs.iter().zip(own).take_while(|(theirs, own)| theirs == own).count();
    let first = [theirs.get(same), own.get(same)].into_iter().flatten().map(|it| &it.key).min();
    first.map_or(Ok(()), |key| Err(mismatch(revision, &format!("key {}", terminal_text(key)))))
}

fn mismatch(revision: u64, what: &str) -> Error {
    Error::refused(format!(
        "the copy differs from etcd at revision {revision} ({what}), so there was no cutover: \
         compare etcd's members with `etcdctl endpoint hashkv --cluster`, and migrate into a new \
         cluster"
    ))
}

const PAGE_ROWS: u64 = 5000;
const PAGE_BYTES: usize = 4 << 20;
/// The number of changed keys that is small enough to compare while writes are paused.
const TAIL_KEYS: usize = 256;
/// How often the changed keys are compared before the pause starts, however many are left.
const ROUNDS_MAX: usize = 20;

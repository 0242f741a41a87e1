//! The key browser of the status page: paginated key listings, and a key's version history.
//!
//! Produces the JSON of `/api/v1/keys` and `/api/v1/key` from a store reader.
//!
//! The size of a response and the work to produce it are bounded, whatever the store contains.

use std::ops::Bound;

use serde::Serialize;

use super::base64url;
use crate::batch_size::STATUS_PAGE_STEPS;
use crate::proto::command::Revision;
use crate::proto::lease::LeaseId;
use crate::proto::range::{KeyRange, prefix_end};
use crate::store::Unreadable;
use crate::store::{CertificateTable, Range, Reader, Versioned};

/// The parameters for one page of a key listing.
#[derive(Clone, Copy, Debug)]
pub(super) struct ListOptions<'a> {
    /// The prefix of the keys to list.
    pub(super) prefix: &'a [u8],
    /// The key to resume from: the `next` of the previous page.
    pub(super) from: Option<&'a [u8]>,
    /// The exclusive end of the listing.
    pub(super) to: Option<&'a [u8]>,
    pub(super) limit: usize,
    /// Keys that contain this byte after the prefix are grouped into one folder row.
    pub(super) delimiter: Option<u8>,
}

#[derive(Debug, Serialize)]
pub(super) struct List {
    revision: u64,
    rows: Vec<Row>,
    /// The first key of the next page; `None` on the last page.
    next: Option<String>,
}

/// A row of a key listing: a key, or a folder that stands for the keys with a common prefix.
#[derive(Debug, Serialize)]
#[serde(untagged)]
pub(super) enum Row {
    Folder { folder: String },
    Key(Value),
}

/// A key with its value.
#[derive(Debug, Serialize)]
pub(super) struct Value {
    key: String,
    /// The first bytes of the value, in base64url.
    value: String,
    /// The full length of the value.
    bytes: usize,
    revision: u64,
    create_revision: u64,
    version: u64,
    /// The lease ID as `quicraft lease` prints it. A string, because JavaScript would round it.
    lease: Option<String>,
}

/// A key at one revision, with its version history.
#[derive(Debug, Serialize)]
pub(super) struct KeyDetails {
    revision: u64,
    /// The key and its value; `None` if the key does not exist at this revision.
    row: Option<Value>,
    /// The versions that have not been compacted, newest first.
    versions: Vec<KeyVersion>,
    /// Whether `versions` omits older versions.
    more: bool,
    /// The oldest readable revision, if the key's value there was written before it.
    base_revision: Option<u64>,
}

#[derive(Debug, PartialEq, Eq, Serialize)]
struct KeyVersion {
    revision: u64,
    /// The length of the value at this revision; `None` if the revision deleted the key.
    bytes: Option<usize>,
    /// The time of the revision in Unix milliseconds, and its author, if they are known.
    time_ms: Option<u64>,
    author: Option<String>,
}

impl KeyVersion {
    fn new(revision: Revision, found: Option<Versioned<'_>>) -> KeyVersion {
        let bytes = found.map(|found| found.value.len());
        KeyVersion { revision: revision.0, bytes, time_ms: None, author: None }
    }
}

/// Returns one page of keys and folders.
pub(super) fn list(
    reader: &Reader,
    at: Revision,
    options: ListOptions<'_>,
) -> Result<List, Unreadable> {
    let ListOptions { prefix, from, to, limit, delimiter } = options;
    let end = prefix_end(prefix);
    let range = Range {
        from: Bound::Included(from.map_or(prefix, |from| from.max(prefix))),
        to: end.as_deref().into_iter().chain(to).min().map_or(Bound::Unbounded, Bound::Excluded),
        reverse: false,
    };
    let mut rows = Vec::new();
    let mut next = None;
    let mut scan = reader.scan(range, at);
    let mut steps = STATUS_PAGE_STEPS.get();
    let mut key_bytes = 0;
    loop {
        let row = match scan.next_within(&mut steps) {
            Ok(Some(row)) => row,
            Ok(None) => break,
            // The scan limit was reached in a run of deleted keys: the next page resumes there.
            Err(seen) => {
                next = Some([seen, &[0]].concat());
                break;
            }
        };
        if rows.len() >= limit || key_bytes >= PAGE_KEY_BYTES {
            next = Some(row.key.to_vec());
            break;
        }
        key_bytes += row.key.len();
        let is_delimiter = |byte: &u8| Some(*byte) == delimiter;
        let Some(offset) = row.key[prefix.len()..].iter().position(is_delimiter) else {
            rows.push(Row::Key(value(row.key, &row.versioned(), PREVIEW_BYTES)?));
            continue;
        };
        let folder = &row.key[..=prefix.len() + offset];
        rows.push(Row::Folder { folder: base64url(folder) });
        match prefix_end(folder) {
            Some(after) => scan.seek(&after),
            None => break,
        }
    }
    Ok(List { revision: at.0, rows, next: next.as_deref().map(base64url) })
}

/// Returns the key at revision `at`, and its versions up to `newest`.
pub(super) fn show(
    reader: &Reader,
    certificates: &CertificateTable,
    newest: Revision,
    at: Revision,
    key: &[u8],
) -> Result<KeyDetails, Unreadable> {
    let row = reader.get(key, at).map(|found| value(key, &found, VALUE_BYTES)).transpose()?;
    let oldest = reader.oldest();
    let found = reader.revisions_of(&KeyRange::key(key), oldest, newest, VERSIONS_STEPS_MAX);
    let old = |&revision: &Revision| KeyVersion::new(revision, reader.get(key, revision));
    let (mut versions, more) = match found {
        Some(all) => {
            let newest: Vec<KeyVersion> = all.iter().rev().take(VERSIONS_MAX).map(old).collect();
            (newest, all.len() > VERSIONS_MAX)
        }
        // Too many versions to search: list the newest ones, back to the key's latest creation.
        None => {
            let versions = std::iter::successors(reader.get(key, newest), |newer| {
                let before = Revision(newer.revision.0.saturating_sub(1));
                reader.get(key, before).filter(|it| it.revision >= oldest)
            });
            let versions = versions.take(VERSIONS_MAX);
            let old = |it: Versioned<'_>| KeyVersion::new(it.revision, Some(it));
            (versions.map(old).collect(), true)
        }
    };
    let mut stamps = reader.stamps(versions.iter().map(|it| Revision(it.revision)));
    certificates.resolve_common_names(&mut stamps);
    for (revision, stamp) in stamps {
        if let Some(version) = versions.iter_mut().find(|it| it.revision == revision) {
            (version.time_ms, version.author) = (stamp.time_ms, Some(stamp.author.to_string()));
        }
    }
    let base = reader.get(key, oldest).filter(|it| !more && it.revision < oldest);
    Ok(KeyDetails { revision: at.0, row, versions, more, base_revision: base.map(|_| oldest.0) })
}

/// Describes a key, with its value truncated to `bytes_max`.
pub(super) fn value(
    key: &[u8],
    found: &Versioned<'_>,
    bytes_max: usize,
) -> Result<Value, Unreadable> {
    let lease = LeaseId(found.lease);
    Ok(Value {
        key: base64url(key),
        value: base64url(&found.value.read()?[..found.value.len().min(bytes_max)]),
        bytes: found.value.len(),
        revision: found.revision.0,
        create_revision: found.create_revision.0,
        version: found.version,
        lease: lease.is_some().then(|| lease.to_string()),
    })
}

/// The length to which values are truncated in a listing: about one line of text.
pub(super) const PREVIEW_BYTES: usize = 120;
/// The length to which the value is truncated when a single key is shown.
const VALUE_BYTES: usize = 64 << 10;
/// The maximum number of rows in one page of a listing.
pub(super) const ROWS_MAX: usize = 1000;
/// A list ends once its keys reach this size.
pub(super) const PAGE_KEY_BYTES: usize = 4 << 20;
/// The maximum number of versions that are listed for a key.
const VERSIONS_MAX: usize = 50;
/// The maximum number of versions that the search for a key's history visits.
const VERSIONS_STEPS_MAX: usize = 1000;

#[cfg(test)]
mod tests;

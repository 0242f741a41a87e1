//! Lists one directory of a bucket, following continuation tokens to the end of the listing.
//!
//! Nothing else shows where an archive ends, so a listing is either complete or an error. Servers
//! deviate from S3: they ignore `start-after` or the delimiter, return empty or unsorted responses,
//! or start over if the key in a token was deleted. Names are therefore filtered, sorted and
//! deduplicated here.

use std::collections::{BTreeMap, BTreeSet};

use object_store::ListResult;
use object_store::list::{PaginatedListOptions, PaginatedListResult};
use object_store::path::Path;

use super::backend::{Cursor, Object, Page};
use super::response::IsTruncated;
use crate::backup::error::Error;

pub(super) struct Lister<'a> {
    /// The directory's key prefix: empty, or ending in a slash.
    pub(super) prefix: String,
    /// The directory's location, for error messages.
    pub(super) url: String,
    pub(super) request: ListRequest<'a>,
}

/// A function that sends one `ListObjectsV2` request for a key prefix.
type ListRequest<'a> =
    Box<dyn Fn(&str, PaginatedListOptions) -> Result<PaginatedListResult, Error> + 'a>;

impl Lister<'_> {
    /// The objects after `cursor`, from as many responses as it takes to find `names_max` of them.
    pub(super) fn objects(&self, cursor: &Cursor, names_max: usize) -> Result<Page, Error> {
        let mut objects = BTreeMap::new();
        let token = self.follow(cursor, names_max.min(PAGE_NAMES_MAX), |response| {
            for found in response.objects {
                let [name] = self.components(&found.location)[..] else { continue };
                if name > cursor.after.as_str() {
                    let modified_ms = found.last_modified.timestamp_millis();
                    let modified_ms = modified_ms.try_into().unwrap_or(u64::MAX);
                    let object = Object { name: name.to_owned(), bytes: found.size, modified_ms };
                    objects.insert(name.to_owned(), object);
                } else if cursor.token.is_some() && name != cursor.after {
                    // The object belongs in an earlier page, which may have lacked it.
                    return Err(self.error(NOT_SORTED));
                }
            }
            Ok(objects.len())
        })?;
        let after = objects.keys().next_back().unwrap_or(&cursor.after).clone();
        let next = token.is_some().then_some(Cursor { after, token });
        Ok(Page { objects: Box::new(objects.into_values().map(Ok)), next })
    }

    /// The sorted names of the subdirectories.
    pub(super) fn dirs(&self) -> Result<Vec<String>, Error> {
        let mut names = BTreeSet::new();
        self.follow(&Cursor::after(String::new()), usize::MAX, |response| {
            let keys = response.objects.iter().map(|found| &found.location);
            let nested = keys.filter(|key| self.components(key).len() > 1);
            for path in response.common_prefixes.iter().chain(nested) {
                names.extend(self.components(path).first().map(|name| (*name).to_owned()));
            }
            Ok(names.len())
        })?;
        Ok(names.into_iter().collect())
    }

    /// Passes each response to `collect`, which returns the number of distinct names so far.
    /// Returns `None` at the end of the listing, or the next token after `names_max` names.
    fn follow(
        &self,
        cursor: &Cursor,
        names_max: usize,
        mut collect: impl FnMut(ListResult) -> Result<usize, Error>,
    ) -> Result<Option<String>, Error> {
        let mut token = cursor.token.clone();
        let mut names = 0;
        // The number of responses without a new name, by the token that was requested next.
        let mut stalls = BTreeMap::new();
        loop {
            let response = self.send(&cursor.after, token.clone())?;
            let is_truncated = response.result.extensions.get().map(|IsTruncated(it)| *it);
            let names_before = std::mem::replace(&mut names, collect(response.result)?);
            let has_new_names = names > names_before;
            match response.page_token.filter(|next| !next.is_empty()) {
                // A token in the last response is followed only as long as it yields names.
                Some(_) if is_truncated == Some(false) && !has_new_names => return Ok(None),
                Some(next) if names >= names_max => return Ok(Some(next)),
                Some(next) => token = Some(next),
                // The token is missing, so the request is repeated.
                None if is_truncated == Some(true) => {}
                None => return Ok(None),
            }
            if !has_new_names {
                let repeats = stalls.entry(token.clone()).or_insert(0);
                *repeats += 1;
                if *repeats > TOKEN_REPEATS_MAX || stalls.len() > STALLED_TOKENS_MAX {
                    return Err(self.error(NO_PROGRESS));
                }
            }
        }
    }

    fn send(&self, after: &str, page_token: Option<String>) -> Result<PaginatedListResult, Error> {
        let needs_offset = page_token.is_none() && !after.is_empty();
        let offset = needs_offset.then(|| format!("{}{after}", self.prefix));
        let delimiter = Some("/".into());
        let options = PaginatedListOptions { offset, delimiter, page_token, ..Default::default() };
        (self.request)(&self.prefix, options)
    }

    /// The components of a key below the directory. The empty object that some tools create for
    /// the directory itself has none.
    fn components<'p>(&self, key: &'p Path) -> Vec<&'p str> {
        key.as_ref().split('/').skip(self.prefix.matches('/').count()).collect()
    }

    fn error(&self, reason: &str) -> Error {
        let reason = format!("{reason}; if this persists, the server is not compatible with S3");
        Error::Request { op: "list", url: self.url.clone(), reason }
    }
}

/// The most names that are sorted together: about three years of a merged archive.
const PAGE_NAMES_MAX: usize = 50_000;
/// A server that starts over repeats its tokens, but then proceeds.
const TOKEN_REPEATS_MAX: u32 = 5;
/// Allows a server that ignores `start-after` to list 10 million earlier objects.
const STALLED_TOKENS_MAX: usize = 10_000;
const NO_PROGRESS: &str =
    "the listing is incomplete, and the server returns no continuation token that advances it";
const NOT_SORTED: &str = "the listing is not in key order, and is too long to be sorted";

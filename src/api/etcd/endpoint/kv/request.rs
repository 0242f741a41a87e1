//! Parses a request for `/kv`. A parameter or a condition that would have no effect is an error.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use std::time::Duration;

use http::header::{CONTENT_ENCODING, CONTENT_RANGE, IF_MATCH, IF_NONE_MATCH};
use http::request::Parts;
use http::{HeaderMap, Method, StatusCode};
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, percent_decode_str, percent_encode};

use super::response::{Error, Result};
use crate::api::etcd::errors::excerpt;
use crate::proto::limits::{LEASE_TTL_S_MIN, USER_TTL_S_MAX};
use crate::proto::range::{KeyRange, prefix_end};
use crate::text::parse_time;

#[derive(Debug, PartialEq, Eq)]
pub(super) enum Operation {
    Get { key: Vec<u8>, revision: Option<u64>, condition: Option<Condition> },
    List(Page),
    Poll(Poll),
    Put { key: Vec<u8>, ttl_s: Option<u64>, condition: Option<Condition> },
    Delete { key: Vec<u8>, condition: Option<Condition> },
}

/// One page of the keys with a prefix.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Page {
    pub(super) prefix: Vec<u8>,
    pub(super) from: Vec<u8>,
    pub(super) revision: Option<u64>,
    pub(super) limit: u64,
}

/// A wait for the first change after a revision.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Poll {
    pub(super) target: Target,
    pub(super) after: u64,
    pub(super) wait: Duration,
}

#[derive(Debug, PartialEq, Eq)]
pub(super) enum Target {
    Key(Vec<u8>),
    Prefix { prefix: Vec<u8>, end: Option<Vec<u8>> },
}

impl Target {
    pub(super) fn range(&self) -> KeyRange<'_> {
        match self {
            Target::Key(key) => KeyRange::key(key),
            Target::Prefix { prefix, end } => KeyRange::between(prefix, end.as_deref()),
        }
    }
}

/// `If-Match` or `If-None-Match` (RFC 9110 13.1).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Condition {
    pub(super) must_match: bool,
    /// The revision of the key; `None` for `*`, which matches every existing key.
    pub(super) revision: Option<u64>,
}

impl Operation {
    pub(super) fn parse(head: &Parts) -> Result<Operation> {
        let mut query = Query::parse(head.uri.query().unwrap_or_default())?;
        let condition = Condition::parse(&head.headers)?;
        let operation = match head.method {
            Method::GET | Method::HEAD => Operation::of_read(&mut query, condition)?,
            Method::PUT
                if [CONTENT_ENCODING, CONTENT_RANGE]
                    .iter()
                    .any(|it| head.headers.contains_key(it)) =>
            {
                let text = "the body must be the whole value, without a Content-Encoding";
                return Err(Error::new(StatusCode::UNSUPPORTED_MEDIA_TYPE, text));
            }
            Method::PUT => {
                let ttl = query.duration("ttl", LEASE_TTL_S_MIN..=USER_TTL_S_MAX)?;
                let ttl_s = ttl.map(|ttl| ttl.as_secs() + u64::from(ttl.subsec_nanos() > 0));
                Operation::Put { key: query.key()?, ttl_s, condition }
            }
            Method::DELETE => Operation::Delete { key: query.key()?, condition },
            _ => {
                let text = "the method must be GET, HEAD, PUT or DELETE";
                return Err(Error::new(StatusCode::METHOD_NOT_ALLOWED, text));
            }
        };
        match query.0.keys().next() {
            Some(name) => Err(Error::invalid(format!("unexpected parameter {:?}", excerpt(name)))),
            None => Ok(operation),
        }
    }

    fn of_read(query: &mut Query<'_>, condition: Option<Condition>) -> Result<Operation> {
        let prefix = query.0.remove("prefix");
        let after = query.number("after", 0..=REVISION_MAX)?;
        if condition.is_some() && (prefix.is_some() || after.is_some()) {
            return Err(Error::invalid("a condition cannot be combined with prefix or after"));
        }
        if let Some(after) = after {
            let target = match prefix {
                Some(prefix) => Target::Prefix { end: prefix_end(&prefix), prefix },
                None => Target::Key(query.key()?),
            };
            let wait = query.duration("wait", 0..=WAIT_S_MAX)?.unwrap_or(WAIT_DEFAULT);
            return Ok(Operation::Poll(Poll { target, after, wait }));
        }

        let revision = query.number("rev", 1..=REVISION_MAX)?;
        let Some(prefix) = prefix else {
            return Ok(Operation::Get { key: query.key()?, revision, condition });
        };
        let from = query.0.remove("from").unwrap_or_default().max(prefix.clone());
        let limit = query.number("limit", 1..=ROWS_MAX)?.unwrap_or(ROWS_DEFAULT);
        Ok(Operation::List(Page { prefix, from, revision, limit }))
    }
}

impl Condition {
    fn parse(headers: &HeaderMap) -> Result<Option<Condition>> {
        let of =
            |name, must_match| headers.get_all(name).into_iter().map(move |it| (it, must_match));
        let mut all = of(IF_MATCH, true).chain(of(IF_NONE_MATCH, false));
        let Some((tag, must_match)) = all.next() else { return Ok(None) };
        // A proxy that compresses a response makes its tag weak.
        let tag = tag.to_str().unwrap_or_default().trim_start_matches("W/");
        let revision = tag.trim_matches('"').parse().ok();
        if all.next().is_some() || (revision.is_none() && tag != "*") {
            let text = "expected a single If-Match or If-None-Match, with * or one revision";
            return Err(Error::invalid(text));
        }
        Ok(Some(Condition { must_match, revision }))
    }

    /// Whether the condition holds for a key that was written at `found`.
    pub(super) fn holds(self, found: u64) -> bool {
        self.must_match == self.revision.is_none_or(|revision| revision == found)
    }
}

/// The parameters that have not been used yet.
struct Query<'a>(BTreeMap<&'a str, Vec<u8>>);

impl Query<'_> {
    fn parse(text: &str) -> Result<Query<'_>> {
        let mut parameters = BTreeMap::new();
        for pair in text.split('&').filter(|pair| !pair.is_empty()) {
            let (name, value) = pair.split_once('=').unwrap_or((pair, ""));
            let value = percent_decode_str(&value.replace('+', " ")).collect();
            if parameters.insert(name, value).is_some() {
                return Err(Error::invalid(format!("repeated parameter {:?}", excerpt(name))));
            }
        }
        Ok(Query(parameters))
    }

    fn key(&mut self) -> Result<Vec<u8>> {
        let key = self.0.remove("key").filter(|key| !key.is_empty());
        key.ok_or_else(|| Error::invalid("the parameter \"key\" is missing or empty"))
    }

    fn number(&mut self, name: &str, bounds: RangeInclusive<u64>) -> Result<Option<u64>> {
        let Some(value) = self.0.remove(name) else { return Ok(None) };
        let number = String::from_utf8_lossy(&value).parse().ok().filter(|it| bounds.contains(it));
        let (least, most) = bounds.into_inner();
        let invalid = || Error::invalid(format!("{name} must be a number from {least} to {most}"));
        number.map(Some).ok_or_else(invalid)
    }

    fn duration(&mut self, name: &str, seconds: RangeInclusive<u64>) -> Result<Option<Duration>> {
        let Some(value) = self.0.remove(name) else { return Ok(None) };
        let [least, most] = [*seconds.start(), *seconds.end()].map(Duration::from_secs);
        let time = parse_time(&String::from_utf8_lossy(&value));
        time.filter(|time| (least..=most).contains(time)).map(Some).ok_or_else(|| {
            let [least, most] = [least, most].map(humantime::format_duration);
            Error::invalid(format!("{name} must be a duration from {least} to {most}, such as 30s"))
        })
    }
}

/// Encodes the value of a parameter.
pub(super) fn encode(value: &[u8]) -> impl std::fmt::Display {
    const ESCAPED: &AsciiSet =
        &NON_ALPHANUMERIC.remove(b'/').remove(b'-').remove(b'.').remove(b'_');
    percent_encode(value, ESCAPED)
}

const REVISION_MAX: u64 = i64::MAX as u64;
const ROWS_DEFAULT: u64 = 1000;
const ROWS_MAX: u64 = 10_000;
/// Below the idle timeout of common proxies.
const WAIT_DEFAULT: Duration = Duration::from_secs(30);
const WAIT_S_MAX: u64 = 600;

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn parse(method: &str, query: &str) -> Option<Operation> {
        let request = http::Request::builder().method(method).uri(format!("/kv?{query}"));
        Operation::parse(&request.body(()).ok()?.into_parts().0).ok()
    }

    proptest! {
        #[test]
        fn an_encoded_key_is_decoded(key in prop::collection::vec(any::<u8>(), 1..20)) {
            let parsed = parse("DELETE", &format!("key={}", encode(&key)));
            prop_assert_eq!(parsed, Some(Operation::Delete { key, condition: None }));
        }

        #[test]
        fn a_write_accepts_only_its_own_parameters(
            query in "((key|prefix|after|wait|ttl|rev|from|limit)=(%ff|[0-9]{0,21}s?)&){0,3}",
        ) {
            parse("GET", &query);
            let names = Vec::from_iter(query.split_terminator('&').map(|it| &it[..3]));
            prop_assert!(parse("DELETE", &query).is_none() || names == ["key"]);
            let is_put = names.iter().all(|name| ["key", "ttl"].contains(name));
            prop_assert!(parse("PUT", &query).is_none() || is_put);
        }
    }
}

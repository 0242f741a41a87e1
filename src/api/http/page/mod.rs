//! The status page and its read-only JSON API.
//!
//! | path under `/api/v1/` | returns | query parameters |
//! |---|---|---|
//! | `status` | all members, and the health findings | |
//! | `history` | samples and events of the last ten minutes | `since`: Unix milliseconds |
//! | `day` | the same for the last 24 hours, with one sample per three minutes | |
//! | `events` | a stream with the status, once per second | |
//! | `settings` | this node's settings, in the format of `node.toml` | |
//! | `keys` | sorted keys and folders | `prefix`, `from`, `to`, `limit`, `delimiter`, `revision` |
//! | `key` | a key's value and version history | `key`, `revision` |
//! | `watch` | a stream of key changes | `prefix`, `from`, `to`, `from_revision` |
//! | `deleted` | deleted keys by revision, newest first | `prefix`, `from`, `to`, `revision` |
//! | `top` | the load by client and prefix during the next two seconds | `prefix` |
//! | `du` | the keys, bytes and history by prefix | `prefix` |
//! | `leases` | leases with their keys, and the locks that they hold or wait for | `after` |
//! | `clients` | clients, etcd users and join tokens (admin only) | |
//! | `audit` | the newest audit records (admin only) | `action`: a prefix; `search`: base64url |
//! | `access` | what the client may see | |
//!
//! `status_cache` polls the members. `cluster` builds the status from their reports, using
//! `series`. `keys` reads the store, `watch` streams its changes, and
//! `stream` implements server-sent events. Keys and values are encoded as base64url, because they
//! may contain arbitrary bytes.
//!
//! Every request is authorized with the permissions of the client, which `access` authenticates.
//! The page runs only its own scripts, and renders keys and values only as text.

mod admin;
mod cluster;
mod deleted;
mod files;
mod keys;
mod leases;
mod series;
mod status_cache;
mod stream;
mod usage;
mod watch;

use std::sync::Arc;
use std::time::Duration;

use base64::Engine;
use base64::prelude::BASE64_URL_SAFE_NO_PAD;
use bytes::Bytes;
use http::{HeaderMap, Response, StatusCode};
use serde::Serialize;
use tokio::sync::{Semaphore, SemaphorePermit};
use tokio::time::Instant;

use super::query::Query;
use super::response::{Body, json, text};
use crate::auth::{Access, Verb};
use crate::diagnostics::{self, Diagnostics};
use crate::node::ReadView;
use crate::proto::client::Refusal;
use crate::proto::command::Revision;
use crate::proto::range::{KeyRange, prefix_end};
use crate::server::{Caller, Overview, Service, invalid, stream_grant};

pub(super) use files::File;
pub(super) use status_cache::StatusCache;

/// An endpoint under `/api/v1/`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Endpoint {
    Status,
    History,
    Events,
    Settings,
    Keys,
    Key,
    Watch,
    Top,
    Du,
    Day,
    Deleted,
    Leases,
    Clients,
    Audit,
    Access,
}

impl Endpoint {
    pub(super) fn of(name: &str) -> Option<Endpoint> {
        Some(match name {
            "status" => Endpoint::Status,
            "history" => Endpoint::History,
            "events" => Endpoint::Events,
            "settings" => Endpoint::Settings,
            "keys" => Endpoint::Keys,
            "key" => Endpoint::Key,
            "watch" => Endpoint::Watch,
            "top" => Endpoint::Top,
            "du" => Endpoint::Du,
            "day" => Endpoint::Day,
            "deleted" => Endpoint::Deleted,
            "leases" => Endpoint::Leases,
            "clients" => Endpoint::Clients,
            "audit" => Endpoint::Audit,
            "access" => Endpoint::Access,
            _ => return None,
        })
    }
}

/// An authenticated API request, which may read what the caller's permissions allow.
pub(super) struct ApiRequest<'a> {
    pub(super) service: Arc<Service>,
    pub(super) caller: Caller,
    /// The expiry time of the credentials, at which a streaming response also ends.
    pub(super) until: Instant,
    pub(super) query: Query<'a>,
    pub(super) headers: &'a HeaderMap,
}

/// Handles an API request.
///
/// # Errors
/// The reason for rejecting the request; [`error_response`] converts it to a response.
pub(super) async fn respond(
    endpoint: Endpoint,
    request: ApiRequest<'_>,
    cache: &Arc<StatusCache>,
    overview: &Arc<Overview>,
) -> Result<Response<Body>, Refusal> {
    // These endpoints authorize exactly what they read.
    use Endpoint::{Audit, Clients, Deleted, Du, Key, Keys, Leases, Watch};
    if ![Keys, Key, Watch, Deleted, Du, Leases, Clients, Audit, Endpoint::Access]
        .contains(&endpoint)
    {
        request.caller.authorize(&[Access::all(Verb::Monitor)])?;
    }
    match endpoint {
        Endpoint::Keys => list(&request),
        Endpoint::Key => show(&request),
        Endpoint::Watch => watch::respond(request, cache).await,
        Endpoint::Deleted => deleted::respond(&request).await,
        Endpoint::Leases => leases::respond(&request).await,
        Endpoint::Clients => admin::clients(&request).await,
        Endpoint::Audit => admin::audit(&request).await,
        Endpoint::Access => Ok(admin::access(&request.caller)),
        Endpoint::Day => Ok(json(StatusCode::OK, cache.history(&request.service, DAY, 0).await)),
        Endpoint::Top => usage::top(&request).await,
        Endpoint::Du => usage::du(&request).await,
        Endpoint::Status => Ok(json(StatusCode::OK, cache.status(&request.service).await)),
        Endpoint::History => {
            let since_ms = number(request.query, "since")?.unwrap_or(0);
            Ok(json(StatusCode::OK, cache.history(&request.service, HISTORY, since_ms).await))
        }
        Endpoint::Events => status_cache::follow(
            stream_grant(&request.service, &request.caller, request.until),
            request.caller,
            cache,
            overview,
        ),
        Endpoint::Settings => Ok(as_json(&diagnostics::global().map_or("", Diagnostics::config))),
    }
}

fn list(request: &ApiRequest<'_>) -> Result<Response<Body>, Refusal> {
    let prefix = bytes(request.query, "prefix")?.unwrap_or_default();
    let (from, to) = bounds(request.query)?;
    let limit = number(request.query, "limit")?.unwrap_or(keys::ROWS_MAX as u64);
    let limit = limit.clamp(1, keys::ROWS_MAX as u64) as usize;
    let range = KeyRange::between(&from, to.as_deref());
    let view = request.service.read_now(&request.caller, &[Access::range(Verb::Read, range)])?;
    let delimiter = delimiter(request.query)?;
    let wanted = keys::ListOptions {
        prefix: &prefix,
        from: Some(&from),
        to: to.as_deref(),
        limit,
        delimiter,
    };
    let at = view.at(number(request.query, "revision")?)?;
    Ok(as_json(&keys::list(&view.reader, at, wanted)?))
}

fn show(request: &ApiRequest<'_>) -> Result<Response<Body>, Refusal> {
    let key = bytes(request.query, "key")?.ok_or_else(|| invalid("missing parameter: key"))?;
    let view = request.service.read_now(&request.caller, &[Access::key(Verb::Read, &key)])?;
    let at = view.at(number(request.query, "revision")?)?;
    Ok(as_json(&keys::show(&view.reader, &view.metadata.certificates, view.at, at, &key)?))
}

/// The time in Unix milliseconds and the author of a revision, if they are known.
#[derive(Default, Serialize)]
struct Authorship {
    time_ms: Option<u64>,
    author: Option<String>,
}

impl Authorship {
    fn of(view: &ReadView, revision: Revision) -> Authorship {
        let mut stamps = view.reader.stamps([revision]);
        view.metadata.certificates.resolve_common_names(&mut stamps);
        stamps.pop().map_or_else(Authorship::default, |(_, stamp)| Authorship {
            time_ms: stamp.time_ms,
            author: Some(stamp.author.to_string()),
        })
    }
}

/// Limits the requests that search the history or wait for the leader, so that probes still find a
/// connection.
fn query_permit() -> Result<SemaphorePermit<'static>, Refusal> {
    static QUERIES: Semaphore = Semaphore::const_new(8);
    QUERIES.try_acquire().map_err(|_| Refusal::BUSY)
}

fn as_json(value: &impl Serialize) -> Response<Body> {
    json(StatusCode::OK, write(value))
}

fn write(value: &impl Serialize) -> Bytes {
    let written = serde_json::to_vec(value);
    written.expect("cannot serialize a status page response to JSON").into()
}

/// Converts a rejection to a text response, whose status code shows whether a retry may help.
pub(super) fn error_response(refusal: Refusal) -> Response<Body> {
    let (status, reason) = match refusal {
        Refusal::Denied { role } => {
            (StatusCode::FORBIDDEN, format!("permission denied for role {role}"))
        }
        Refusal::Compacted { oldest } => {
            (StatusCode::GONE, format!("revision has been compacted (oldest available: {oldest})"))
        }
        Refusal::Invalid { reason } => (StatusCode::BAD_REQUEST, reason),
        Refusal::TooLarge { limit } => {
            (StatusCode::BAD_REQUEST, format!("keys are limited to {limit} bytes"))
        }
        Refusal::LevelTooLow { needed, .. } => {
            (StatusCode::CONFLICT, format!("feature level {needed} is required: upgrade all nodes"))
        }
        Refusal::Busy { .. } => {
            (StatusCode::SERVICE_UNAVAILABLE, "too many open requests".to_owned())
        }
        _ => {
            let reason = "the node has no leader or is repairing its data";
            (StatusCode::SERVICE_UNAVAILABLE, reason.to_owned())
        }
    };
    text(status, reason + "\n")
}

/// Parses a base64url query parameter.
fn bytes(query: Query<'_>, name: &str) -> Result<Option<Vec<u8>>, Refusal> {
    let decode = |text| {
        from_base64url(text).ok_or_else(|| invalid(format!("{name} is not valid base64url")))
    };
    query.all(name).next().map(decode).transpose()
}

/// The first key and the exclusive end of the keys that match `prefix`, `from` and `to`.
fn bounds(query: Query<'_>) -> Result<(Vec<u8>, Option<Vec<u8>>), Refusal> {
    let prefix = bytes(query, "prefix")?.unwrap_or_default();
    let to = prefix_end(&prefix).into_iter().chain(bytes(query, "to")?).min();
    Ok((prefix.max(bytes(query, "from")?.unwrap_or_default()), to))
}

/// Parses an integer query parameter.
fn number(query: Query<'_>, name: &str) -> Result<Option<u64>, Refusal> {
    let parse =
        |text: &str| text.parse().map_err(|_| invalid(format!("{name} is not a valid number")));
    query.all(name).next().map(parse).transpose()
}

/// Parses the `delimiter` parameter: one byte, which may be percent-encoded (`%2F`).
fn delimiter(query: Query<'_>) -> Result<Option<u8>, Refusal> {
    let Some(text) = query.all("delimiter").next() else { return Ok(None) };
    let escaped = text.strip_prefix('%').and_then(|hex| u8::from_str_radix(hex, 16).ok());
    let byte = escaped.or(text.as_bytes().first().copied().filter(|_| text.len() == 1));
    byte.map(Some).ok_or_else(|| invalid("delimiter must be a single byte"))
}

fn base64url(bytes: &[u8]) -> String {
    BASE64_URL_SAFE_NO_PAD.encode(bytes)
}

fn from_base64url(text: &str) -> Option<Vec<u8>> {
    BASE64_URL_SAFE_NO_PAD.decode(text).ok()
}

const HISTORY: Duration = Duration::from_secs(600);
const DAY: Duration = Duration::from_secs(24 * 3600);

//! The responses and errors of `/kv`.

use bytes::Bytes;
use http::header::{
    ALLOW, CACHE_CONTROL, CONTENT_DISPOSITION, CONTENT_SECURITY_POLICY, CONTENT_TYPE, ETAG,
    WWW_AUTHENTICATE, X_CONTENT_TYPE_OPTIONS,
};
use http::{HeaderName, HeaderValue, Response, StatusCode};
use http_body_util::Full;
use serde::Serialize;
use serde_json::json;
use tonic::body::Body;
use tonic::{Code, Status};

use crate::api::etcd::call::Call;
use crate::api::etcd::endpoint::json::http_status;
use crate::api::etcd::errors;
use crate::proto::command::Revision;
use crate::proto::json::{JsonBytes, JsonRow};
use crate::proto::lease::LeaseId;
use crate::proto::usage::Load;
use crate::store::{Unreadable, Versioned};

pub(super) type Result<T, E = Error> = std::result::Result<T, E>;

/// Why a request was not served.
#[derive(Debug)]
pub(super) struct Error {
    http: StatusCode,
    status: Status,
}

impl Error {
    pub(super) fn new(http: StatusCode, text: impl Into<String>) -> Error {
        Error { http, status: Status::invalid_argument(text) }
    }

    pub(super) fn invalid(text: impl Into<String>) -> Error {
        Error::new(StatusCode::BAD_REQUEST, text)
    }

    pub(super) fn compacted(oldest: Revision) -> Error {
        let text = format!("revision has been compacted (oldest available: {})", oldest.0);
        Error { http: StatusCode::GONE, status: Status::out_of_range(text) }
    }

    /// The code under which the metrics count the request.
    pub(super) fn code(&self) -> Code {
        self.status.code()
    }

    pub(super) fn into_status(self) -> Status {
        self.status
    }
}

impl From<Status> for Error {
    fn from(status: Status) -> Error {
        // etcd's codes do not distinguish these errors from others.
        let specific = [
            (errors::USER_EMPTY, StatusCode::UNAUTHORIZED),
            (errors::AUTH_OLD_REVISION, StatusCode::UNAUTHORIZED),
            (errors::TOO_LARGE, StatusCode::PAYLOAD_TOO_LARGE),
            (errors::NO_SPACE, StatusCode::INSUFFICIENT_STORAGE),
            (errors::UNKNOWN_OUTCOME, StatusCode::GATEWAY_TIMEOUT),
        ];
        let mut specific = specific.into_iter().map(|(error, http)| (Status::from(error), http));
        let found = specific.find(|(error, _)| error.message() == status.message());
        Error { http: found.map_or(http_status(status.code()), |(_, http)| http), status }
    }
}

impl From<errors::Error> for Error {
    fn from(error: errors::Error) -> Error {
        Status::from(error).into()
    }
}

impl From<Unreadable> for Error {
    fn from(error: Unreadable) -> Error {
        Status::from(error).into()
    }
}

/// A response that describes the store at `revision`.
pub(super) fn at(revision: Revision, status: StatusCode, body: Body) -> Response<Body> {
    let mut response = Response::new(body);
    *response.status_mut() = status;
    response.headers_mut().insert(REVISION, revision.0.into());
    response
}

/// Adds the revision that wrote a key as the entity tag.
pub(super) fn with_tag(mut response: Response<Body>, written: Revision) -> Response<Body> {
    let tag = HeaderValue::try_from(format!("\"{}\"", written.0));
    response.headers_mut().insert(ETAG, tag.expect("a quoted number is a valid header"));
    response
}

/// The value of a key at `revision`, or 404 if it has none.
pub(super) fn of_value(
    call: &Call,
    key: &[u8],
    found: Option<Versioned<'_>>,
    revision: Revision,
) -> Result<Response<Body>> {
    let Some(found) = found else { return Ok(not_found(revision)) };
    let body = counted(call, key, found.value.read()?.into_cow().into_owned());
    let mut response = at(revision, StatusCode::OK, Body::new(Full::new(body)));
    let headers = response.headers_mut();
    headers.insert(CONTENT_TYPE, HeaderValue::from_static("application/octet-stream"));
    headers.insert(CONTENT_DISPOSITION, HeaderValue::from_static("attachment"));
    Ok(with_tag(response, found.revision))
}

pub(super) fn not_found(revision: Revision) -> Response<Body> {
    at(revision, StatusCode::NOT_FOUND, error_body("key not found"))
}

pub(super) fn precondition_failed(revision: Revision) -> Response<Body> {
    at(revision, StatusCode::PRECONDITION_FAILED, error_body("the condition was not met"))
}

/// Counts a body, or a part of one, as load on its client and on the prefix of `key`.
pub(super) fn counted(call: &Call, key: &[u8], body: Vec<u8>) -> Bytes {
    call.caller.load.add(Load::response(body.len()));
    call.count_response(key, body.len());
    body.into()
}

/// A row as `scan -o json` prints it.
pub(super) fn json_row<'a>(key: &'a [u8], found: &Versioned<'_>, value: &'a [u8]) -> JsonRow<'a> {
    JsonRow {
        created: found.create_revision.0,
        key: JsonBytes(key),
        lease: LeaseId(found.lease),
        revision: found.revision.0,
        value: Some(JsonBytes(value)),
        version: found.version,
    }
}

pub(super) fn push_json(body: &mut Vec<u8>, json: &impl Serialize) {
    serde_json::to_writer(body, json).expect("the rows must be serializable");
}

fn error_body(text: &str) -> Body {
    Body::new(format!("{}\n", json!({"error": text})))
}

/// Converts an error to its response, and adds the headers of every response.
pub(super) fn finish(served: Result<Response<Body>>) -> Response<Body> {
    let mut response = served.unwrap_or_else(|Error { http, status }| {
        let mut response = Response::new(error_body(status.message()));
        *response.status_mut() = http;
        response
    });
    let required = match response.status() {
        StatusCode::UNAUTHORIZED => Some((WWW_AUTHENTICATE, "Bearer")),
        StatusCode::METHOD_NOT_ALLOWED => Some((ALLOW, "GET, HEAD, PUT, DELETE")),
        _ => None,
    };
    for (name, value) in HEADERS.iter().chain(&required) {
        response.headers_mut().entry(name).or_insert(HeaderValue::from_static(value));
    }
    response
}

const REVISION: HeaderName = HeaderName::from_static("quicraft-revision");
static HEADERS: [(HeaderName, &str); 5] = [
    (CONTENT_TYPE, "application/json"),
    (X_CONTENT_TYPE_OPTIONS, "nosniff"),
    (CONTENT_SECURITY_POLICY, "default-src 'none'; frame-ancestors 'none'; sandbox"),
    (HeaderName::from_static("cross-origin-resource-policy"), "same-origin"),
    (CACHE_CONTROL, "no-store"),
];

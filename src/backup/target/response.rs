//! Validates S3 responses, and decides which failures are retried.
//!
//! The status is not enough: S3 sends some errors with status 200 and some timeouts with status
//! 400, and a proxy may send a page of its own. Such a response must never be taken for an empty
//! listing or for the content of an object.

use std::io;

use http::header::{AUTHORIZATION, CONTENT_RANGE, ETAG, LAST_MODIFIED};
use http::response::Parts;
use http::{Method, Response, StatusCode};
use object_store::client::{HttpError, HttpErrorKind, HttpRequest, HttpResponse};

/// The element of a listing that `object_store` ignores, as an extension of the response.
#[derive(Clone, Copy)]
pub(super) struct IsTruncated(pub(super) bool);

/// Passes a response on to `object_store`, or converts it to an error. Only errors of the kind
/// `Request` are retried, in addition to the statuses 408, 429 and 5xx.
pub(super) fn validate(
    request: &HttpRequest,
    response: Response<Vec<u8>>,
) -> Result<HttpResponse, HttpError> {
    let (mut head, body) = response.into_parts();
    // Some servers, such as rclone, return the requested range with status 200.
    if head.status == StatusCode::OK && head.headers.contains_key(CONTENT_RANGE) {
        head.status = StatusCode::PARTIAL_CONTENT;
    }
    if is_listing(request)
        && let Some(text) = element(&String::from_utf8_lossy(&body), "IsTruncated")
    {
        let is_truncated = matches!(&*text.trim().to_lowercase(), "true" | "1");
        head.extensions.insert(IsTruncated(is_truncated));
    }
    let is_signed = request.headers().contains_key(AUTHORIZATION)
        && request.headers().contains_key("x-amz-date");
    let is_for_s3 = is_signed || is_listing(request);
    if head.status.is_success() && (!is_for_s3 || is_expected(request, &head, &body)) {
        if ignores_encryption(request, &head) {
            return Err(HttpError::new(HttpErrorKind::Unknown, io::Error::other(NOT_ENCRYPTED)));
        }
        return Ok(HttpResponse::from_parts(head, body.into()));
    }
    let document = String::from_utf8_lossy(&body);
    if document.contains("<ListAllMyBucketsResult") {
        return Err(HttpError::new(HttpErrorKind::Unknown, io::Error::other(NO_BUCKET_IN_HOST)));
    }
    let is_code = |it: &&str| it.len() <= 64 && it.chars().all(|c| c.is_alphanumeric() || c == '.');
    let code = element(&document, "Code").filter(is_code);
    // The other elements quote the signed request, including the session token.
    let explanation = match (code, element(&document, "Message").filter(|_| is_for_s3)) {
        (Some(code), Some(message)) => format!("{code}: {}", redact(message, request)),
        (Some(code), None) => code.to_owned(),
        (None, _) if is_for_s3 && head.status.is_success() => "not a valid S3 response".to_owned(),
        (None, _) => String::new(),
    };
    let is_transient = code.is_some_and(|code| TRANSIENT_CODES.contains(&code));
    let kind = match head.status {
        StatusCode::NOT_IMPLEMENTED | StatusCode::INSUFFICIENT_STORAGE => HttpErrorKind::Unknown,
        _ if is_transient => HttpErrorKind::Request,
        status if status.is_success() && code.is_some() => HttpErrorKind::Unknown,
        status if status.is_success() => HttpErrorKind::Request,
        _ => return Ok(HttpResponse::from_parts(head, explanation.into())),
    };
    Err(HttpError::new(kind, io::Error::other(format!("HTTP {}: {explanation}", head.status))))
}

/// Whether a response with a successful status is what the request asks for.
fn is_expected(request: &HttpRequest, head: &Parts, body: &[u8]) -> bool {
    if is_listing(request) {
        return String::from_utf8_lossy(body).contains("<ListBucket");
    }
    match *request.method() {
        _ if head.status == StatusCode::PARTIAL_CONTENT => true,
        Method::GET | Method::HEAD => {
            // No object in a target is an XML or HTML document.
            let text = body.trim_ascii();
            let is_markup = text.starts_with(b"<") && text.ends_with(b">");
            !is_markup && [ETAG, LAST_MODIFIED].iter().any(|name| head.headers.contains_key(name))
        }
        _ => !String::from_utf8_lossy(body).contains("<Error"),
    }
}

/// Whether the server has created an object without confirming the requested encryption.
fn ignores_encryption(request: &HttpRequest, head: &Parts) -> bool {
    let is_unconfirmed =
        |name: &str| request.headers().contains_key(name) && !head.headers.contains_key(name);
    let creates_object = request.method() == Method::PUT && request.uri().query().is_none();
    creates_object && ENCRYPTION_HEADERS.into_iter().any(is_unconfirmed)
}

fn is_listing(request: &HttpRequest) -> bool {
    request.uri().query().is_some_and(|query| query.contains("list-type="))
}

/// The text of the first XML element with this name.
fn element<'a>(document: &'a str, name: &str) -> Option<&'a str> {
    Some(document.split_once(&format!("<{name}>"))?.1.split_once('<')?.0)
}

/// Converts a server's message to one short line without the credentials of the request.
fn redact(message: &str, request: &HttpRequest) -> String {
    let header = |name: &str| request.headers().get(name)?.to_str().ok();
    let field = |name| header("authorization")?.split_once(name)?.1.split(['/', ',']).next();
    let secrets = [
        header("x-amz-security-token"),
        header("x-amz-server-side-encryption-customer-key"),
        field("Credential="),
        field("Signature="),
    ];
    let mut message = message.replace("&#39;", "'").replace("&apos;", "'").replace("&quot;", "\"");
    for secret in secrets.into_iter().flatten() {
        message = message.replace(secret, "[redacted]");
    }
    let line = message.trim_end_matches('.').replace(char::is_control, " ");
    line.chars().take(MESSAGE_CHARS_MAX).collect()
}

/// The error codes that are retried with any status.
const TRANSIENT_CODES: [&str; 9] = [
    "ConditionalRequestConflict",
    "InternalError",
    "OperationAborted",
    "RequestLimitExceeded",
    "RequestTimeout",
    "ServiceUnavailable",
    "SlowDown",
    "Throttling",
    "ThrottlingException",
];
const ENCRYPTION_HEADERS: [&str; 2] =
    ["x-amz-server-side-encryption", "x-amz-server-side-encryption-customer-algorithm"];
const NOT_ENCRYPTED: &str = "the server did not confirm that it encrypted the object; use a server \
    that supports encryption, or unset AWS_SERVER_SIDE_ENCRYPTION";
const NO_BUCKET_IN_HOST: &str = "the endpoint does not identify a bucket; with \
    AWS_VIRTUAL_HOSTED_STYLE_REQUEST, it must have the form https://BUCKET.HOST";
const MESSAGE_CHARS_MAX: usize = 400;

//! The JSON gateway (`POST /v3/...`), for programs without gRPC.
//!
//! The request body is converted to gRPC messages for the same method, and the response messages
//! are converted back to JSON, so the handlers are unaware of the gateway.
//!
//! # Invariants
//!
//! - Fields use their protobuf names. Default values are omitted, 64-bit integers are strings, and
//!   bytes are base64.
//! - A streaming response has one line per message. Its headers are delayed until the first
//!   message, so that an earlier error can set the HTTP status.
//! - A large message is converted in chunks. If it fails, the HTTP response is aborted.
//! - Browser requests are rejected unless `--cors` allows their origin: any web page could
//!   otherwise use a port on its visitor's host.

use std::pin::Pin;
use std::sync::{Arc, LazyLock};
use std::task::{Context, Poll, ready};

use bytes::{Buf, BufMut, Bytes, BytesMut};
use http::header::{AUTHORIZATION, CONTENT_TYPE, ORIGIN, WWW_AUTHENTICATE};
use http::{HeaderMap, HeaderValue, Method as HttpMethod, Request, Response, StatusCode};
use http_body_util::{BodyExt, Full, Limited};
use hyper::body::{Body as HttpBody, Frame};
use prost::Message;
use prost_reflect::{
    DescriptorPool, DeserializeOptions, DynamicMessage, Kind, MessageDescriptor, MethodDescriptor,
};
use serde_json::{Value, json};
use tonic::body::Body;
use tonic::{Code, Status};

use super::grpc::{CallRequest, Method};
use super::routes;
use super::transcoder::Transcoder;
use crate::api::etcd::call::Call;
use crate::api::etcd::errors::{self, Result};
use crate::api::etcd::long_reads;
use crate::api::etcd::wire::open_requests::IsStream;
use crate::server::Service;

static MESSAGES: LazyLock<DescriptorPool> = LazyLock::new(|| {
    let bytes = include_bytes!("../../../proto/etcd/descriptors.bin");
    DescriptorPool::decode(&bytes[..]).expect("the descriptors are generated with the messages")
});

/// Handles a request whose path starts with `/v3`.
pub(crate) async fn respond(mut call: Call, request: Request<Body>) -> Response<Body> {
    let Some(index) = routes::of_json(request.uri().path()) else {
        return error_response(&Status::not_found("Not Found"));
    };
    if request.method() != HttpMethod::POST {
        return error_response(&Status::unimplemented("Method Not Allowed"));
    }
    if request.headers().contains_key(ORIGIN) {
        return error_response(&Status::permission_denied(
            "requests from web pages are not allowed",
        ));
    }
    let method = &routes::ALL[index];
    let descriptor = describe(method);
    let request = match encode(&call, request, &descriptor).await {
        Ok(request) => request,
        Err(status) => return error_response(&status),
    };
    // The request timeout starts now, however slow the upload was.
    call.reset_deadline();
    call.is_json = true;
    let service = Arc::clone(&call.shared.service);
    let response = routes::respond(Box::new(CallRequest { call, request }), index).await;
    if let Some(status) = Status::from_header_map(response.headers()) {
        return error_response(&status);
    }
    let is_stream = method.is_stream();
    let mut lines = Lines {
        service,
        body: response.into_body(),
        message: descriptor.output(),
        is_stream,
        partial: None,
        first: None,
        failed: None,
    };
    let first = lines.frame().await.and_then(Result::ok);
    lines.first = first.and_then(|first| first.into_data().ok());
    let mut response = Response::new(Body::empty());
    if let Some(status) = lines.failed.take() {
        if !is_stream {
            return error_response(&status);
        }
        *response.status_mut() = http_status(status.code());
    }
    response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static("application/json"));
    if is_stream {
        response.extensions_mut().insert(IsStream { of_lines: true });
    }
    response.map(|_| match lines.first {
        // Send a short unary response with a `Content-Length`.
        Some(data) if !is_stream && lines.partial.is_none() => Body::new(Full::new(data)),
        Some(_) => Body::new(lines),
        None => Body::empty(),
    })
}

pub(crate) fn describe(method: &Method) -> MethodDescriptor {
    let service = MESSAGES.get_service_by_name(method.service);
    let found = service.and_then(|it| it.methods().find(|found| found.name() == method.name));
    found.expect("every etcd method must have a protobuf descriptor")
}

/// Converts a JSON request to the equivalent gRPC request.
async fn encode(
    call: &Call,
    request: Request<Body>,
    descriptor: &MethodDescriptor,
) -> Result<Request<Body>> {
    let (parts, body) = request.into_parts();
    // Base64 encodes three bytes as four characters.
    let bytes_max = call.shared.request_bytes_max() / 3 * 4
        + call.service().limits.txn_operations_max * OPERATION_SYNTAX_BYTES;
    let body = Limited::new(body, bytes_max).collect().await;
    // An error that is not a `Status` can only come from the size limit.
    let body = body.map_err(|error| {
        error.downcast::<Status>().map_or_else(|_| errors::TOO_LARGE.into(), |status| *status)
    })?;
    let body = body.to_bytes();
    // Each item takes far more memory once it is parsed. Base64 contains none of these bytes.
    let separators = body.iter().filter(|byte| matches!(byte, b'{' | b'[' | b',')).count();
    if separators > SEPARATORS_PER_ITEM * call.shared.request_items_max() {
        return Err(errors::TOO_MANY_OPERATIONS.into());
    }
    let framed = frames(&body, &descriptor.input())
        .map_err(|error| Status::invalid_argument(errors::excerpt(&error)))?;
    let mut request = Request::new(Body::new(Full::new(framed)));
    copy_headers(&parts.headers, request.headers_mut());
    Ok(request)
}

/// Copies the HTTP headers that the gRPC handler needs, and those prefixed with `Grpc-Metadata-`.
fn copy_headers(from: &HeaderMap, to: &mut HeaderMap) {
    for (name, value) in from {
        let marked = name.as_str().strip_prefix("grpc-metadata-").and_then(|it| it.parse().ok());
        if let Some(name) = marked {
            to.insert::<http::HeaderName>(name, value.clone());
        } else if *name == AUTHORIZATION || name == "grpc-timeout" {
            to.insert(name, value.clone());
        }
    }
}

/// Converts the consecutive JSON messages of a body to gRPC frames. An empty body is treated as one
/// empty message.
pub(crate) fn frames(body: &[u8], input: &MessageDescriptor) -> Result<Bytes, String> {
    let body = if body.trim_ascii().is_empty() { b"{}" } else { body };
    let options = DeserializeOptions::new().deny_unknown_fields(false);
    let mut framed = BytesMut::new();
    let mut left = body;
    while !left.trim_ascii_start().is_empty() {
        let mut parser =
            serde_json::Deserializer::from_slice(left).into_iter::<&serde_json::value::RawValue>();
        let value = parser.next().transpose().map_err(|error| error.to_string())?;
        let Some(value) = value else { break };
        let message = if value.get().contains(r"\n") || value.get().contains(r"\r") {
            let joined = serde_json::from_str(value.get()).map(|value| join_lines(value, input));
            let joined = joined.map_err(|error| error.to_string())?;
            DynamicMessage::deserialize_with_options(input.clone(), joined, &options)
        } else {
            let mut parser = serde_json::Deserializer::from_str(value.get());
            DynamicMessage::deserialize_with_options(input.clone(), &mut parser, &options)
        };
        let message = message.map_err(|error| error.to_string())?;
        framed.put_u8(0);
        framed.put_u32(u32::try_from(message.encoded_len()).map_err(|error| error.to_string())?);
        message.encode(&mut framed).map_err(|error| error.to_string())?;
        left = &left[parser.byte_offset()..];
    }
    Ok(framed.freeze())
}

/// Removes line breaks from the base64 fields of a JSON message. Some encoders insert them, and
/// etcd ignores them.
fn join_lines(mut value: Value, message: &MessageDescriptor) -> Value {
    for (name, value) in value.as_object_mut().into_iter().flatten() {
        let field = message.get_field_by_json_name(name);
        let field = field.or_else(|| message.get_field_by_name(name));
        match (field.map(|field| field.kind()), value) {
            (Some(Kind::Bytes), Value::String(text)) => text.retain(|it| !"\r\n".contains(it)),
            (Some(Kind::Message(inner)), Value::Array(all)) => {
                all.iter_mut().for_each(|one| *one = join_lines(one.take(), &inner));
            }
            (Some(Kind::Message(inner)), one) => *one = join_lines(one.take(), &inner),
            _ => {}
        }
    }
    value
}

/// Converts a gRPC response body to JSON. Each body frame holds one message, a chunk of a large
/// message, or the trailers.
struct Lines {
    service: Arc<Service>,
    body: Body,
    message: MessageDescriptor,
    /// Whether each message becomes a line of the form `{"result": ...}`.
    is_stream: bool,
    /// The message whose next chunk is awaited.
    partial: Option<Transcoder>,
    /// The first line, which is read before the response headers are sent.
    first: Option<Bytes>,
    /// The error status with which the response ended.
    failed: Option<Status>,
}

impl Lines {
    /// Converts a framed protobuf message, or its next chunk, to JSON.
    fn convert(&mut self, mut data: Bytes) -> Result<Bytes> {
        // Base64 needs 1/3 more, and growing the buffer would copy it.
        let mut text = String::with_capacity(data.len() / 2 * 3);
        if self.is_stream && self.partial.is_none() {
            text.push_str("{\"result\":");
        }
        let transcoder = self.partial.get_or_insert_with(|| {
            let (_flag, length) = (data.get_u8(), data.get_u32());
            Transcoder::start(self.message.clone(), length as usize, &mut text)
        });
        let is_long = data.len() >= LONG_BYTES;
        long_reads::run_json(&self.service, is_long, || transcoder.push(&data, &mut text))?;
        if self.partial.take_if(|it| it.is_complete()).is_some() && self.is_stream {
            text.push_str("}\n");
        }
        Ok(text.into())
    }

    /// Returns an error line if the trailers carry an error status.
    fn on_trailers(&mut self, trailers: &HeaderMap) -> Option<Bytes> {
        let failed = Status::from_header_map(trailers).filter(|it| it.code() != Code::Ok)?;
        let line = error_line(&failed).into();
        self.failed = Some(failed);
        Some(line)
    }
}

impl HttpBody for Lines {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>>>> {
        if let Some(first) = self.first.take() {
            return Poll::Ready(Some(Ok(Frame::data(first))));
        }
        let Some(frame) = ready!(Pin::new(&mut self.body).poll_frame(context)) else {
            return Poll::Ready(None);
        };
        let line = match frame?.into_data() {
            Ok(data) => Some(self.convert(data)?),
            Err(_) if self.partial.is_some() => {
                return Poll::Ready(Some(Err(errors::RESPONSE_INTERRUPTED.into())));
            }
            Err(frame) => self.on_trailers(&frame.into_trailers().unwrap_or_default()),
        };
        Poll::Ready(line.map(|line| Ok(Frame::data(line))))
    }
}

/// Builds an error response. Depending on their version, clients read `error` or `message`.
pub(crate) fn error_response(status: &Status) -> Response<Body> {
    let text = status.message();
    let code = status.code() as i32;
    let body = json!({ "error": text, "code": code, "message": text }).to_string();
    let mut response = Response::new(Body::new(body));
    *response.status_mut() = http_status(status.code());
    let headers = response.headers_mut();
    headers.insert(CONTENT_TYPE, HeaderValue::from_static("application/json"));
    if status.code() == Code::Unauthenticated
        && let Ok(text) = HeaderValue::from_str(text)
    {
        headers.insert(WWW_AUTHENTICATE, text);
    }
    response
}

/// Builds the error line of a stream, with the fields that old and new clients expect.
fn error_line(status: &Status) -> Vec<u8> {
    let code = status.code() as i32;
    let http = http_status(status.code());
    let error = json!({
        "code": code,
        "grpc_code": code,
        "http_code": http.as_u16(),
        "http_status": http.canonical_reason().unwrap_or_default(),
        "message": status.message(),
    });
    format!("{}\n", json!({ "error": error })).into()
}

pub(super) fn http_status(code: Code) -> StatusCode {
    let number = match code {
        Code::Ok => 200,
        Code::Cancelled => 499,
        Code::InvalidArgument | Code::FailedPrecondition | Code::OutOfRange => 400,
        Code::Unauthenticated => 401,
        Code::PermissionDenied => 403,
        Code::NotFound => 404,
        Code::AlreadyExists | Code::Aborted => 409,
        Code::ResourceExhausted => 429,
        Code::Unimplemented => 501,
        Code::Unavailable => 503,
        Code::DeadlineExceeded => 504,
        Code::Unknown | Code::Internal | Code::DataLoss => 500,
    };
    StatusCode::from_u16(number).unwrap_or(StatusCode::INTERNAL_SERVER_ERROR)
}

/// The field names and punctuation of one comparison and one operation in each branch.
const OPERATION_SYNTAX_BYTES: usize = 256;
/// The opening brackets and commas that a request may have for each of its list items.
const SEPARATORS_PER_ITEM: usize = 8;
/// A message of this size takes about a millisecond to convert to JSON.
const LONG_BYTES: usize = 64 << 10;

//! Dispatches a gRPC request to its handler and converts the result into an HTTP response.

use std::future::pending;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http::{HeaderMap, Request, Response};
use prost::Message;
use tokio::time::{Instant, sleep_until, timeout_at};
use tonic::body::Body;
use tonic::{Code, Status};

use super::audit::{self, Audited};
use crate::api::etcd::call::Call;
use crate::api::etcd::errors::{self, Result};
use crate::api::etcd::stream_outage;
use crate::api::etcd::wire::framing::{Messages, Requests};
use crate::api::etcd::wire::open_requests::IsStream;
use crate::api::etcd::wire::responses::{Responses, UnaryResponse};
use crate::api::etcd::wire::{framing, responses};
use crate::metrics::Calls;
use crate::proto::usage::Load;
use crate::server::{ClientLoad, count_quorum_waits};
use crate::task::Boxed;

/// An HTTP request with its call context. Passed in a box, so that moving it is cheap.
pub(crate) struct CallRequest {
    pub(crate) call: Call,
    pub(crate) request: Request<Body>,
}

/// A gRPC method of the etcd API.
pub(crate) struct Method {
    /// The fully qualified name of the method's gRPC service.
    pub(crate) service: &'static str,
    pub(crate) name: &'static str,
    /// The RPC type as it appears in metric labels: `unary`, `server_stream` or `bidi_stream`.
    pub(crate) rpc_type: &'static str,
    /// The method's path in the JSON gateway, without `/v3/`; empty if it has none.
    pub(crate) json: &'static str,
    handler: Handler,
}

/// The handler of a gRPC method. Type-erased, so that dispatch is not compiled once per method.
enum Handler {
    /// Takes one request message and returns one framed response message.
    Unary(Box<dyn Fn(Call, Bytes) -> ResponseFuture + Send + Sync>),
    Stream(Box<dyn Fn(Call, Request<Body>, CallRecorder) -> Response<Body> + Send + Sync>),
}

type ResponseFuture = Boxed<'static, Result<UnaryResponse>>;

impl Method {
    /// Whether the method responds with a stream of messages.
    pub(crate) fn is_stream(&self) -> bool {
        self.rpc_type != UNARY
    }

    /// Marks a streaming method as bidirectional.
    pub(crate) fn bidirectional(self) -> Method {
        Method { rpc_type: "bidi_stream", ..self }
    }

    /// Handles a request for this method.
    pub(crate) async fn respond(
        &self,
        inbound: Box<CallRequest>,
        recorder: CallRecorder,
    ) -> Response<Body> {
        let handler = match &self.handler {
            Handler::Stream(handler) => return handler(inbound.call, inbound.request, recorder),
            Handler::Unary(handler) => handler,
        };
        let response = within_limits(inbound, handler).await;
        // A chunked response is counted when it starts.
        if let Ok(UnaryResponse::Whole(message)) = &response {
            recorder.load.add(Load::response(message.len()));
        }
        recorder.finish(response.as_ref().map_or_else(Status::code, |_| Code::Ok));
        response.map_or_else(Status::into_http, responses::unary)
    }
}

/// Defines a unary method.
pub(crate) fn unary<Q, A, F>(
    service: &'static str,
    name: &'static str,
    json: &'static str,
    handler: impl Fn(Call, Q) -> F + Send + Sync + 'static,
) -> Method
where
    Q: Message + Default + Audited + 'static,
    A: Message + 'static,
    F: Future<Output = Result<A>> + Send + 'static,
{
    encoded(service, name, json, move |call, request| {
        let response = handler(call, request);
        async move { responses::frame(&response.await?).map(UnaryResponse::Whole) }
    })
}

/// Defines a unary method whose handler encodes the response itself.
pub(crate) fn encoded<Q, F>(
    service: &'static str,
    name: &'static str,
    json: &'static str,
    handler: impl Fn(Call, Q) -> F + Send + Sync + 'static,
) -> Method
where
    Q: Message + Default + Audited + 'static,
    F: Future<Output = Result<UnaryResponse>> + Send + 'static,
{
    let is_txn = name == "Txn";
    let handler = move |call: Call, message: Bytes| -> ResponseFuture {
        let checked = framing::check_items(&message, is_txn, call.shared.request_items_max());
        let request: Q = match checked.and_then(|()| framing::decode(message)) {
            Ok(request) => request,
            Err(status) => return Box::pin(async { Err(status) }),
        };
        let attempt = request.action(&call).map(|action| call.caller.attempt(action));
        let response: ResponseFuture = Box::pin(handler(call, request));
        match attempt {
            Some(attempt) => audit::observe(attempt, response),
            None => response,
        }
    };
    Method { service, name, rpc_type: UNARY, json, handler: Handler::Unary(Box::new(handler)) }
}

/// Defines a server-streaming method.
pub(crate) fn stream<Q, A, F>(
    service: &'static str,
    name: &'static str,
    json: &'static str,
    handler: impl Fn(Call, Requests<Q>, Responses<A>) -> F + Send + Sync + 'static,
) -> Method
where
    Q: Message + Default,
    A: Message + 'static,
    F: Future<Output = Result<()>> + Send + 'static,
{
    let handler = move |call, request, recorder| streaming(call, request, recorder, &handler);
    Method {
        service,
        name,
        rpc_type: "server_stream",
        json,
        handler: Handler::Stream(Box::new(handler)),
    }
}

/// Records a call's status and duration on drop, so that cancelled calls are counted too.
pub(crate) struct CallRecorder {
    calls: Arc<Calls>,
    load: Arc<ClientLoad>,
    method: usize,
    started: Instant,
    code: Code,
}

impl CallRecorder {
    /// Records the start of a call to the method at this index of the method table.
    pub(crate) fn of(call: &Call, method: usize) -> CallRecorder {
        let calls = Arc::clone(&call.shared.calls);
        calls.methods[method].started.add_shared(1);
        let load = Arc::clone(&call.caller.load);
        load.add(Load::request(false, 0));
        CallRecorder { calls, load, method, started: call.started, code: Code::Cancelled }
    }

    pub(crate) fn finish(mut self, code: Code) {
        self.code = code;
    }
}

impl Drop for CallRecorder {
    fn drop(&mut self) {
        let took_ns = u64::try_from(self.started.elapsed().as_nanos()).unwrap_or(u64::MAX);
        self.calls.methods[self.method].completed(self.code as i32, took_ns);
    }
}

async fn within_limits(
    inbound: Box<CallRequest>,
    handler: impl Fn(Call, Bytes) -> ResponseFuture,
) -> Result<UnaryResponse> {
    let CallRequest { call, request } = &*inbound;
    let deadline = grpc_timeout(request.headers())?.map(|timeout| Instant::now() + timeout);
    check(call, request.headers())?;
    // Pinned, so that the two match arms below share one copy of the future.
    let response = pin!(async move {
        let CallRequest { mut call, request } = *inbound;
        let mut messages = Messages::of(request, call.shared.request_bytes_max());
        let message = messages.only().await?;
        call.caller.load.add(Load { received_bytes: message.len() as u64, ..Load::default() });
        // Count the decompressed size against the memory budget: it can be far larger.
        let inflated = Some(messages.inflated).filter(|&bytes| bytes > 0);
        let _memory_charge =
            inflated.map(|bytes| call.budget.charge_inflated(bytes)).transpose()?;
        drop(messages);
        if deadline.is_some_and(|deadline| Instant::now() >= deadline) {
            return Err(deadline_exceeded());
        }
        // The request timeout starts now, however slow the upload was.
        call.reset_deadline();
        // The user's permissions may have changed while the request body was being received.
        call.recheck_auth()?;
        handler(call, message).await
    });
    match deadline {
        None => response.await,
        Some(deadline) => timeout_at(deadline, response).await.map_err(|_| deadline_exceeded())?,
    }
}

/// Runs a streaming handler and returns the HTTP response that carries its messages.
fn streaming<Q, A, F, V>(
    mut call: Call,
    request: Request<Body>,
    recorder: CallRecorder,
    handler: V,
) -> Response<Body>
where
    Q: Message + Default,
    A: Message + 'static,
    F: Future<Output = Result<()>> + Send + 'static,
    V: FnOnce(Call, Requests<Q>, Responses<A>) -> F,
{
    let headers = request.headers();
    let deadline = match check(&call, headers).and_then(|()| grpc_timeout(headers)) {
        Ok(timeout) => timeout.map(|timeout| Instant::now() + timeout),
        Err(status) => {
            recorder.finish(status.code());
            return status.into_http();
        }
    };
    (call.is_stream, call.requires_leader) = (true, requires_leader(headers));
    let (responses, sent) = responses::channel(Arc::clone(&call.budget.unread));
    let metrics = &recorder.calls.methods[recorder.method];
    let responses =
        responses.counted_in(Arc::clone(&call.caller.load), Arc::clone(&metrics.stream_sent));
    let received = Arc::clone(&metrics.stream_received);
    let requests = Requests::of(request, call.shared.request_bytes_max(), &call.budget, received);
    // Boxed, so that the future below does not contain a second copy of each.
    let outage = Box::pin(stream_outage::of_any_stream(&call));
    let mut work = Box::pin(handler(call, requests, responses));
    let mut response = responses::stream(sent, async move {
        let ended = tokio::select! {
            biased;
            reason = outage => Err(reason.into()),
            ended = count_quorum_waits(&recorder.calls.quorum_waits, work.as_mut()) => ended,
            () = sleep_until_deadline(deadline) => Err(deadline_exceeded()),
        };
        recorder.finish(ended.as_ref().map_or_else(Status::code, |()| Code::Ok));
        ended
    });
    response.extensions_mut().insert(IsStream { of_lines: false });
    response
}

async fn sleep_until_deadline(deadline: Option<Instant>) {
    match deadline {
        Some(deadline) => sleep_until(deadline).await,
        None => pending().await,
    }
}

/// Rejects a request that uses an unsupported compression, or that requires a leader while there is
/// none.
fn check(call: &Call, headers: &HeaderMap) -> Result<()> {
    if requires_leader(headers) && call.service().position().leader.is_none() {
        return Err(errors::NO_LEADER.into());
    }
    framing::check_encoding(headers)
}

pub(super) fn requires_leader(headers: &HeaderMap) -> bool {
    headers.get("hasleader").is_some_and(|value| value == "true")
}

fn deadline_exceeded() -> Status {
    Status::deadline_exceeded("context deadline exceeded")
}

/// Parses the `grpc-timeout` header, such as `100m` for 100 milliseconds.
fn grpc_timeout(headers: &HeaderMap) -> Result<Option<Duration>> {
    let Some(value) = headers.get("grpc-timeout") else { return Ok(None) };
    let parsed = value.to_str().ok().and_then(|text| {
        let (digits, unit) = text.split_at_checked(text.len().checked_sub(1)?)?;
        let is_number =
            (1..=8).contains(&digits.len()) && digits.bytes().all(|b| b.is_ascii_digit());
        let count = digits.parse::<u64>().ok().filter(|_| is_number)?;
        Some(match unit {
            "H" => Duration::from_secs(count * 3600),
            "M" => Duration::from_secs(count * 60),
            "S" => Duration::from_secs(count),
            "m" => Duration::from_millis(count),
            "u" => Duration::from_micros(count),
            "n" => Duration::from_nanos(count),
            _ => return None,
        })
    });
    let bad = || Status::internal("malformed grpc-timeout");
    parsed.map(|timeout| Some(timeout.min(crate::proto::limits::WAIT_MAX))).ok_or_else(bad)
}

const UNARY: &str = "unary";

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn grpc_timeout_is_a_number_with_a_unit() {
        let of = |text: &str| {
            let mut headers = HeaderMap::new();
            headers.insert("grpc-timeout", text.parse().unwrap());
            grpc_timeout(&headers).map_err(|status| status.code())
        };
        assert_eq!(of("4994455u"), Ok(Some(Duration::from_micros(4_994_455))));
        assert_eq!(of("1n"), Ok(Some(Duration::from_nanos(1))));
        assert_eq!(of("99999999H"), Ok(Some(crate::proto::limits::WAIT_MAX)));
        for text in ["", "5", "S", "-5S", "+5S", "123456789S", "5s", "5 S"] {
            assert_eq!(of(text), Err(Code::Internal), "{text:?}");
        }
        assert_eq!(grpc_timeout(&HeaderMap::new()).unwrap(), None);
    }
}

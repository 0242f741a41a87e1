//! Dispatches a gRPC request to its handler and converts the result into an HTTP response.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http::{HeaderMap, Request, Response};
use prost::Message;
use tokio::time::{Instant, timeout_at};
use tonic::body::Body;
use tonic::{Code, Status};

use crate::api::etcd::call::Call;
use crate::api::etcd::errors::{self, Result};
use crate::api::etcd::wire::framing::{Messages, Requests};
use crate::api::etcd::wire::open_requests::{Half, IsStream};
use crate::api::etcd::wire::responses::Answers;
use crate::api::etcd::wire::{answers, framing, responses};
use crate::metrics::Calls;
use crate::task::Boxed;

/// An HTTP request with its call context. Passed in a box, so that moving it is cheap.
pub(crate) struct Asked {
    pub(crate) call: Call,
    pub(crate) request: Request<Body>,
}

/// A gRPC method of the etcd API.
pub(crate) struct Method {
    /// The fully qualified name of the method's gRPC service.
    pub(crate) service: &'static str,
    pub(crate) name: &'static str,
    /// The RPC type as it appears in metric labels: `unary`, `server_stream` or `bidi_stream`.
    pub(crate) form: &'static str,
    /// The method's path in the JSON gateway, without `/v3/`; empty if it has none.
    pub(crate) json: &'static str,
    verb: Verb,
}

/// The handler of a method. Type-erased, so that the surrounding code is compiled only once.
enum Verb {
    /// Takes one request message and returns one framed response message.
    Unary(Box<dyn Fn(Call, Bytes) -> Answering + Send + Sync>),
    Stream(Box<dyn Fn(Call, Request<Body>, Ending) -> Response<Body> + Send + Sync>),
}

type Answering = Boxed<'static, Result<Bytes>>;

impl Method {
    /// Whether the method responds with a stream of messages.
    pub(crate) fn is_stream(&self) -> bool {
        self.form != UNARY
    }

    /// Marks a streaming method as bidirectional.
    pub(crate) fn both_ways(self) -> Method {
        Method { form: "bidi_stream", ..self }
    }

    /// Handles a request for this method.
    pub(crate) async fn answer(&self, asked: Box<Asked>, ending: Ending) -> Response<Body> {
        let verb = match &self.verb {
            Verb::Stream(verb) => return verb(asked.call, asked.request, ending),
            Verb::Unary(verb) => verb,
        };
        let answer = within_limits(asked, verb).await;
        ending.with(answer.as_ref().map_or_else(Status::code, |_| Code::Ok));
        answer.map_or_else(Status::into_http, answers::whole)
    }
}

/// Defines a unary method.
pub(crate) fn unary<Q, A, F>(
    service: &'static str,
    name: &'static str,
    json: &'static str,
    verb: impl Fn(Call, Q) -> F + Send + Sync + 'static,
) -> Method
where
    Q: Message + Default + 'static,
    A: Message + 'static,
    F: Future<Output = Result<A>> + Send + 'static,
{
    encoded(service, name, json, move |call, request| {
        let answer = verb(call, request);
        async move { answers::frame(&answer.await?) }
    })
}

/// Defines a unary method whose handler encodes the response itself.
pub(crate) fn encoded<Q, F>(
    service: &'static str,
    name: &'static str,
    json: &'static str,
    verb: impl Fn(Call, Q) -> F + Send + Sync + 'static,
) -> Method
where
    Q: Message + Default + 'static,
    F: Future<Output = Result<Bytes>> + Send + 'static,
{
    let verb = move |call, message| -> Answering {
        match framing::decode(message) {
            Ok(request) => Box::pin(verb(call, request)),
            Err(status) => Box::pin(async { Err(status) }),
        }
    };
    Method { service, name, form: UNARY, json, verb: Verb::Unary(Box::new(verb)) }
}

/// Defines a server-streaming method.
pub(crate) fn stream<Q, A, F>(
    service: &'static str,
    name: &'static str,
    json: &'static str,
    verb: impl Fn(Call, Requests<Q>, Answers<A>) -> F + Send + Sync + 'static,
) -> Method
where
    Q: Message + Default,
    A: Message + 'static,
    F: Future<Output = Result<()>> + Send + 'static,
{
    let verb = move |call, request, ending| streaming(call, request, ending, &verb);
    Method { service, name, form: "server_stream", json, verb: Verb::Stream(Box::new(verb)) }
}

/// Records a call's status and duration on drop, so that cancelled calls are counted too.
pub(crate) struct Ending {
    calls: Arc<Calls>,
    method: usize,
    begun: Instant,
    code: Code,
}

impl Ending {
    /// Records the start of a call to the method at this index of the method table.
    pub(crate) fn of(call: &Call, method: usize) -> Ending {
        let calls = Arc::clone(&call.shared.calls);
        calls.methods[method].started.add_shared(1);
        Ending { calls, method, begun: call.begun, code: Code::Cancelled }
    }

    pub(crate) fn with(mut self, code: Code) {
        self.code = code;
    }
}

impl Drop for Ending {
    fn drop(&mut self) {
        let took_ns = u64::try_from(self.begun.elapsed().as_nanos()).unwrap_or(u64::MAX);
        self.calls.methods[self.method].ended(self.code as i32, took_ns);
    }
}

async fn within_limits(
    asked: Box<Asked>,
    verb: impl Fn(Call, Bytes) -> Answering,
) -> Result<Bytes> {
    let Asked { call, request } = &*asked;
    let until = patience(request.headers())?.map(|patience| Instant::now() + patience);
    check(call, request.headers())?;
    // Limits how many request bodies are being received at the same time.
    if call.held.halves.is_full() {
        let room = Box::pin(timeout_at(call.until, call.held.halves.wait_for_capacity())).await;
        room.map_err(|_| errors::TOO_MANY_REQUESTS)?;
    }
    // Pinned, so that the two match arms below share one copy of the future.
    let answer = pin!(async move {
        let Asked { mut call, request } = *asked;
        let request = request.map(|body| Half::new(body, &call.held));
        let mut messages = Messages::of(request, call.shared.request_bytes_max());
        let message = messages.only().await?;
        // A small compressed message can expand to a very large one.
        let inflated = Some(messages.inflated).filter(|&bytes| bytes > 0);
        let _weight = inflated.map(|bytes| call.held.weigh(bytes)).transpose()?;
        drop(messages);
        if until.is_some_and(|until| Instant::now() >= until) {
            return Err(late());
        }
        // The request timeout starts now, however slow the upload was.
        call.renew();
        // The permissions were computed before the upload and may have changed.
        call.check_again()?;
        verb(call, message).await
    });
    match until {
        None => answer.await,
        Some(until) => timeout_at(until, answer).await.map_err(|_| late())?,
    }
}

/// Runs a streaming handler and returns the HTTP response that carries its messages.
fn streaming<Q, A, F, V>(
    mut call: Call,
    request: Request<Body>,
    ending: Ending,
    verb: V,
) -> Response<Body>
where
    Q: Message + Default,
    A: Message + 'static,
    F: Future<Output = Result<()>> + Send + 'static,
    V: FnOnce(Call, Requests<Q>, Answers<A>) -> F,
{
    let headers = request.headers();
    let until = match check(&call, headers).and_then(|()| patience(headers)) {
        Ok(patience) => patience.map(|patience| Instant::now() + patience),
        Err(status) => {
            ending.with(status.code());
            return status.into_http();
        }
    };
    (call.is_stream, call.wants_leader) = (true, wants_leader(headers));
    let (answers, sent) = responses::way(Arc::clone(&call.held.events));
    let requests = Requests::of(request, STREAM_REQUEST_BYTES_MAX, &call.held);
    let work = verb(call, requests, answers);
    let mut answer = answers::stream(sent, async move {
        let ended = match until {
            None => work.await,
            Some(until) => timeout_at(until, work).await.unwrap_or_else(|_| Err(late())),
        };
        ending.with(ended.as_ref().map_or_else(Status::code, |()| Code::Ok));
        ended
    });
    answer.extensions_mut().insert(IsStream { of_lines: false });
    answer
}

/// Rejects a request that uses an unsupported compression, or that requires a leader while there is
/// none.
fn check(call: &Call, headers: &HeaderMap) -> Result<()> {
    if wants_leader(headers) && call.service().position().leader.is_none() {
        return Err(errors::NO_LEADER.into());
    }
    framing::check_encoding(headers)
}

fn wants_leader(headers: &HeaderMap) -> bool {
    headers.get("hasleader").is_some_and(|value| value == "true")
}

fn late() -> Status {
    Status::deadline_exceeded("context deadline exceeded")
}

/// Parses the `grpc-timeout` header, such as `100m` for 100 milliseconds.
fn patience(headers: &HeaderMap) -> Result<Option<Duration>> {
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
    parsed.map(|patience| Some(patience.min(crate::proto::limits::WAIT_MAX))).ok_or_else(bad)
}

const UNARY: &str = "unary";
/// The maximum size of a request message on a stream, which holds two keys and a few integers.
const STREAM_REQUEST_BYTES_MAX: usize = 64 << 10;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_time_limit_is_a_number_with_its_unit() {
        let of = |text: &str| {
            let mut headers = HeaderMap::new();
            headers.insert("grpc-timeout", text.parse().unwrap());
            patience(&headers).map_err(|status| status.code())
        };
        assert_eq!(of("4994455u"), Ok(Some(Duration::from_micros(4_994_455))));
        assert_eq!(of("1n"), Ok(Some(Duration::from_nanos(1))));
        assert_eq!(of("99999999H"), Ok(Some(crate::proto::limits::WAIT_MAX)));
        for text in ["", "5", "S", "-5S", "+5S", "123456789S", "5s", "5 S"] {
            assert_eq!(of(text), Err(Code::Internal), "{text:?}");
        }
        assert_eq!(patience(&HeaderMap::new()).unwrap(), None);
    }
}
